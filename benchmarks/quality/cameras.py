"""Compare frame selection with cameras.csv, in which only the camera or also a subject moves.

    scenery            only the camera moves, apart from distant water, leaves and specks
    subject_resting    a subject moves, and the camera nearly rests
    subject_following  a subject moves, and so does the camera

The frames are selected as in the starter and in the paper's recipe, but no rule rejects a clip.
Each runs with DIS, which is the default on a CPU, and with RAFT, as on a GPU.
"""

from itertools import pairwise
from pathlib import Path

import numpy as np
import pandas as pd
import yaml

import nextscale
from benchmarks.quality.events import write_spans
from benchmarks.quality.results import Result, count
from nextscale.tools.init.starter import PAPER_VIDEOS

LABELS = Path(__file__).with_suffix(".csv")
NEW_VIEW = 128  # A view is new after a mean shift of half the short side, in pixels.
ONLY_FRAMES = {
    "clips.shots": None,
    "scores": [{"name": "heuristics", "operators": ["moving_area"]}],
    "duplicates": None,
    "decide": {"rules": []},
    "transitions": {"operator": {"engine": "none"}},
    "documents.level": 128,
}


def measure(checkouts: Path, work: Path, split: str) -> list[Result]:
    """Select the frames of a split's clips in the folder ``work``, and count their documents."""
    labels = pd.read_csv(LABELS, dtype={"commit": str}).query("split == @split")
    videos = work / "cameras" / "videos"
    source = write_spans(checkouts, videos, labels)

    recipe = work / "cameras" / "cameras.yaml"
    recipe.unlink(missing_ok=True)
    nextscale.init("videos", videos, output=recipe, offline=True)

    results = []
    for name, file in (("starter", recipe), ("paper", PAPER_VIDEOS)):
        frames = yaml.safe_load(file.read_text(encoding="utf-8"))["frames"]
        for flow, dis_first in (("DIS", True), ("RAFT", False)):
            changes = {"sources": [source], "frames": frames | {"dis_first": dis_first}}
            dataset = nextscale.open(recipe, changes | ONLY_FRAMES)
            dataset.curate()
            results += compare(f"{name}, {flow}", labels.join(read_outcomes(dataset)))
    return results


def read_outcomes(dataset: nextscale.Dataset) -> pd.DataFrame:
    """Return whether each clip has a document, and its candidates, indexed like the labels."""
    outcomes = dataset.sql("""
        SELECT (metadata ->> 'number')::INT AS number, doc_id IS NOT NULL AS has_document,
            list(timestamp_s ORDER BY timestamp_s) AS times_s,
            list(coalesce(short_speed, 0) ORDER BY timestamp_s) AS speeds,
            list(candidates.kept ORDER BY timestamp_s) AS is_kept
        FROM results LEFT JOIN candidates USING (sample_id) GROUP BY 1, 2
    """)
    return outcomes.set_index("number")


def compare(name: str, clips: pd.DataFrame) -> list[Result]:
    """Return the rows of the table for one way to select frames."""
    scenery = clips[clips.label == "scenery"]
    subjects = clips[clips.label != "scenery"]
    is_new = [shows_new_views(clip) for _, clip in scenery[scenery.has_document].iterrows()]
    return [
        count(f"{name}: scenery with a document", scenery.has_document, "at most 20%"),
        count(f"{name}: among them, those with only new views", is_new),
        count(f"{name}: subjects with a document", subjects.has_document, "at least 95%"),
    ]


def shows_new_views(clip: pd.Series) -> bool:
    """Return whether the view has moved far between each two kept frames of a clip."""
    speeds = np.asarray(clip.speeds)
    steps = np.diff(clip.times_s) * (speeds[:-1] + speeds[1:]) / 2
    kept = np.flatnonzero(clip.is_kept)
    return all(steps[first:second].sum() >= NEW_VIEW for first, second in pairwise(kept))
