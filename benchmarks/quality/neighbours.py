"""Count the nearly equal neighbours among the kept frames of the clips in neighbours.csv.

The labels are model-labelled. `views` has a letter for the candidate at each of `times_s`. Two
frames with the same letter are nearly equal, and a frame with another letter is new.

The frames are selected as in the starter, but no rule rejects a clip. The baseline selects them by
motion alone.
"""

from itertools import pairwise
from pathlib import Path

import numpy as np
import pandas as pd

import nextscale
from benchmarks.quality.cameras import ONLY_FRAMES
from benchmarks.quality.events import read_outcomes, write_spans
from benchmarks.quality.results import Result, count

LABELS = Path(__file__).with_suffix(".csv")
LEVEL = 256  # The level at which `min_new_content` was tuned.
MOTION_ALONE = {"frames.min_new_content": 0}


def measure(checkouts: Path, work: Path, split: str) -> list[Result]:
    """Select the frames of a split's clips in the folder ``work``, and compare their labels."""
    labels = pd.read_csv(LABELS, dtype={"commit": str}).query("split == @split")
    videos = work / "neighbours" / "videos"
    source = write_spans(checkouts, videos, labels)

    recipe = work / "neighbours" / "neighbours.yaml"
    recipe.unlink(missing_ok=True)
    nextscale.init("videos", videos, output=recipe, offline=True)

    results = []
    for flow, dis_first in (("DIS", True), ("RAFT", False)):
        changes = {"sources": [source], "frames.dis_first": dis_first, "documents.level": LEVEL}
        clips = labels.join(select_frames(recipe, changes))
        baseline = labels.join(select_frames(recipe, changes | MOTION_ALONE))
        results += compare(flow, clips, baseline)
    return results


def select_frames(recipe: Path, changes: dict[str, object]) -> pd.DataFrame:
    """Run a changed recipe without its rules, and return the times of each clip's frames."""
    dataset = nextscale.open(recipe, ONLY_FRAMES | changes)
    dataset.curate()
    return read_outcomes(dataset)


def compare(flow: str, clips: pd.DataFrame, baseline: pd.DataFrame) -> list[Result]:
    """Return the rows of the table for one method of optical flow."""
    before = [label_kept_frames(clip) for _, clip in baseline.iterrows()]
    after = [label_kept_frames(clip) for _, clip in clips.iterrows()]
    lost = [
        (max(count_new(old) - count_new(new), 0), count_new(old))
        for old, new in zip(before, after, strict=True)
    ]
    has_document = clips.has_document[clips.has_subject == 1]
    return [
        Result(f"{flow}: nearly equal neighbours, motion alone", list(map(count_equal, before))),
        Result(f"{flow}: nearly equal neighbours", list(map(count_equal, after)), "a third"),
        Result(f"{flow}: new frames that are lost", lost, "at most 10%"),
        count(f"{flow}: subjects with a document", has_document, "at least 95%"),
    ]


def label_kept_frames(clip: pd.Series) -> str:
    """Return the letter of the nearest labelled frame for each kept frame of a clip."""
    times_s = np.array(clip.times_s.split(), float)
    kept_s = clip.kept_s if np.ndim(clip.kept_s) else []  # A failed clip may have no frames.
    return "".join(clip.views[np.abs(times_s - time_s).argmin()] for time_s in kept_s)


def count_new(views: str) -> int:
    """Return the number of frames whose letter differs from the previous letter."""
    return sum(first != second for first, second in pairwise(views))


def count_equal(views: str) -> tuple[int, int]:
    """Return the number of nearly equal neighbours, and the number of all neighbours."""
    num_neighbours = max(len(views) - 1, 0)
    return num_neighbours - count_new(views), num_neighbours
