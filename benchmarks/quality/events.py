"""Compare the video starter's frames with the main events in events.csv.

Each row is a span of a video. An `event` has two periods: a frame in the first one shows its start,
and a frame in the second one shows its result. The labels `screen` and `score_box` mark faults.
"""

import csv
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import pandas as pd

import nextscale
from benchmarks.quality.checkouts import PublicFile
from benchmarks.quality.results import Result, count

LABELS = Path(__file__).with_suffix(".csv")
FAULTS = ("screen", "score_box")
TOLERANCE_S = 0.125  # The labels come from frames that are twice this far apart.


def measure(checkouts: Path, work: Path, split: str, *, captions: bool | None) -> list[Result]:
    """Curate the spans of a split in the folder ``work``, and compare them with their labels."""
    labels = pd.read_csv(LABELS, dtype={"commit": str}).query("split == @split")
    dataset = curate(checkouts, work / "events", labels, captions=captions)
    clips = labels.join(read_outcomes(dataset))

    events = clips[clips.label == "event"]
    documents = events[events.has_document]
    results = [count("events with a document", events.has_document)]
    for name, choose in FRAME_CHOICES.items():
        outcomes = [shows_event(clip, choose(clip)) for _, clip in documents.iterrows()]
        target = "at least 80%" if name == "by motion" else ""
        results.append(count(f"start and result shown: {name}", outcomes, target))
    fractions = list(zip(documents.kept_s.map(len), documents.candidates_s.map(len), strict=True))
    results.append(Result("candidates that are kept", fractions))

    for fault in FAULTS:
        is_fault = clips.reason == fault
        results.append(count(f"`{fault}` rejected by its rule", is_fault[clips.label == fault]))
        results.append(count(f"events lost as `{fault}`", is_fault[clips.label == "event"]))
    return results


def curate(
    checkouts: Path, folder: Path, labels: pd.DataFrame, *, captions: bool | None
) -> nextscale.Dataset:
    """Run the starter on a table of the labelled spans, each of which becomes one clip."""
    source = write_spans(checkouts, folder / "videos", labels)
    recipe = folder / "events.yaml"
    recipe.unlink(missing_ok=True)
    nextscale.init("videos", folder / "videos", output=recipe, captions=captions)
    dataset = nextscale.open(recipe, {"sources": [source], "clips.shots": None})
    dataset.curate()
    return dataset


def write_spans(checkouts: Path, videos: Path, labels: pd.DataFrame) -> dict[str, str]:
    """Write the labelled videos and a table of their spans to a folder, and return that source."""
    videos.mkdir(parents=True, exist_ok=True)
    with (videos / "spans.csv").open("w", newline="", encoding="utf-8") as file:
        table = csv.writer(file)
        table.writerow(["video", "start", "end", "number"])
        for number, row in labels.iterrows():
            copy = videos / f"{number:03d}{Path(row.path).suffix}"
            if not copy.exists():
                copy.write_bytes(PublicFile(checkouts, row.repository, row.commit, row.path).read())
            table.writerow([copy.name, row.start_s, row.end_s, number])

    source = {"name": "spans", "kind": "csv", "path": str(videos), "video_column": "video"}
    return source | {"start_column": "start", "end_column": "end"}


def read_outcomes(dataset: nextscale.Dataset) -> pd.DataFrame:
    """Return each clip's reason and the times of its frames, indexed like the labels."""
    outcomes = dataset.sql("""
        SELECT (metadata ->> 'number')::INT AS number, reason, doc_id IS NOT NULL AS has_document,
            list(timestamp_s ORDER BY timestamp_s) AS candidates_s,
            list(timestamp_s ORDER BY timestamp_s) FILTER (candidates.kept) AS kept_s
        FROM results LEFT JOIN candidates USING (sample_id) GROUP BY 1, 2, 3
    """)
    return outcomes.set_index("number")


def from_end_to_end(clip: pd.Series) -> Iterable[float]:
    """Return as many times as the clip has kept frames, from its first to its last candidate."""
    return np.linspace(clip.candidates_s[0], clip.candidates_s[-1], len(clip.kept_s))


def at_the_papers_rate(clip: pd.Series) -> Iterable[float]:
    """Return a time every 2 s from the clip's first candidate on, at most five (paper, 5.4)."""
    return np.arange(clip.candidates_s[0], clip.end_s, 2.0)[:5]


FRAME_CHOICES = {
    "by motion": lambda clip: clip.kept_s,
    "as many at equal distances": from_end_to_end,
    "every 2 s": at_the_papers_rate,
}


def shows_event(clip: pd.Series, times_s: Iterable[float]) -> bool:
    """Return whether one of the times shows the event's start, and a later one its result."""
    times = np.array(list(times_s))

    def within(start_s: float, end_s: float) -> np.ndarray:
        return times[(times >= start_s - TOLERANCE_S) & (times <= end_s + TOLERANCE_S)]

    starts = within(clip.before_from_s, clip.before_to_s)
    results = within(clip.result_from_s, clip.result_to_s)
    return bool(len(starts) and len(results) and starts.min() < results.max())
