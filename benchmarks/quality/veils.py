"""Compare the image starter's decisions with veils.csv: real haze, and scans of old documents.

A `veiled` photograph has lost its contrast everywhere, while a `misty` one has a clear subject. A
`faded` scan has pale writing, and any other `scan` is easy to see.
"""

from pathlib import Path

from benchmarks.quality import images
from benchmarks.quality.results import Result, count

LABELS = Path(__file__).with_suffix(".csv")
TONE_RULES = {"ruined_tones", "veiled"}
THRESHOLDS = (110, 140)  # The starter's limit for `tonal_range`, and a stricter one.


def measure(checkouts: Path, work: Path, split: str) -> list[Result]:
    """Curate the images of a split in the folder ``work``, and count the rejections by label."""
    folder = work / "veils"
    images.copy_labelled(LABELS, checkouts, folder, split)

    dataset = images.create_starter(folder)
    reasons = images.curate(dataset)
    scores = dataset.sql("SELECT key, split_part(key, '-', 1) AS label, tonal_range FROM results")

    results = []
    for label, rows in scores.groupby("label"):
        failed = [reasons[key] for key in rows.key]
        by_tones = [names & TONE_RULES for names in failed]
        results.append(count(f"`{label}` rejected for its tones", by_tones))
        results.append(count(f"`{label}` rejected by any rule", failed))
        for threshold in THRESHOLDS:
            is_below = [value < threshold for value in rows.tonal_range]
            results.append(count(f"`{label}` with `tonal_range` below {threshold}", is_below))
    return results
