"""Compare the pair starter's decisions with edits.csv, and measure the alignment of its results.

Each row is a published edit with the label `good` or a fault. Small shifts, stretches and crops are
not faults. The `scope` is `local`, `global` or `view`. The recipe only gets the instruction.

The product tracks corner points and fits a transform. To be independent of it, this benchmark
measures the exported files by the cross-correlation of tiles, with scikit-image and without a fit.
"""

import csv
import itertools
import json
import math
import shutil
from pathlib import Path

import numpy as np
from PIL import Image
from skimage.filters import difference_of_gaussians, window
from skimage.registration import phase_cross_correlation

import nextscale
from benchmarks.quality.checkouts import PublicFile
from benchmarks.quality.results import Result, count

LABELS = Path(__file__).with_suffix(".csv")
FAULTS = ("unchanged", "unrelated", "wrong", "damaged")
MAX_SHIFT = 1.5  # In pixels of the measured output.
TILES_PER_SIDE = 6
MIN_TILES = 4
MIN_CORRELATION = 0.5  # Tiles that are less similar were edited, or have no detail.


def measure(checkouts: Path, work: Path, split: str) -> list[Result]:
    """Curate and export the edits of a split in the folder ``work``."""
    root = work / "edits"
    shutil.rmtree(root, ignore_errors=True)
    folder = root / "pairs"
    folder.mkdir(parents=True)
    edits = copy_edits(checkouts, folder, split)
    dataset = nextscale.init("pairs", str(folder), output=root / "edits.yaml")
    dataset.curate()

    kept = dataset.sql(
        "SELECT sample_id, (metadata->>'number')::INT FROM samples "
        "WHERE sample_id IN (SELECT sample_id FROM results WHERE status = 'kept')"
    )
    kept_edits = {sample_id: edits[row] for sample_id, row in kept.to_numpy()}
    good = [edit for edit in edits if edit["label"] == "good"]
    is_kept = [edit in kept_edits.values() for edit in good]
    results = [count("good edits kept", is_kept, "at least 85%")]
    for scope in ("local", "global", "view"):
        is_kept = [edit in kept_edits.values() for edit in good if edit["scope"] == scope]
        results.append(count(f"good edits kept: {scope}", is_kept))
    is_rejected = [edit not in kept_edits.values() for edit in edits if edit["label"] in FAULTS]
    results.append(count("bad edits rejected", is_rejected, "at least 50%"))
    for fault in (*FAULTS, "swapped"):
        is_rejected = [edit not in kept_edits.values() for edit in edits if edit["label"] == fault]
        results.append(count(f"`{fault}` edits rejected", is_rejected))

    local = {id_: edit for id_, edit in kept_edits.items() if edit["scope"] == "local"}
    local = {id_: edit for id_, edit in local.items() if edit["label"] != "swapped"}
    shifts = [
        measure_shift(folder / edit["input"], folder / edit["output"]) for edit in local.values()
    ]
    results.append(count("kept local edits aligned: sources", np.less_equal(shifts, MAX_SHIFT)))
    export = Path(dataset.export("folder").path)
    shifts = []
    for line in (export / "train.jsonl").read_text(encoding="utf-8").splitlines():
        row = json.loads(line)
        if row["sample_id"] in local:
            shifts.append(measure_shift(export / row["control_path_0"], export / row["image_path"]))
    is_aligned = np.less_equal(shifts, MAX_SHIFT)
    return [*results, count("kept local edits aligned: export", is_aligned)]


def copy_edits(checkouts: Path, folder: Path, split: str) -> list[dict[str, str]]:
    """Write a split's images and their table to a folder. Return its labels with the new paths."""
    rows = csv.DictReader(LABELS.read_text(encoding="utf-8").splitlines())
    edits = [row for row in rows if row["split"] == split]
    edits += swap_instructions([edit for edit in edits if edit["label"] == "good"])
    with (folder / "edits.jsonl").open("w", encoding="utf-8") as table:
        for number, edit in enumerate(edits):
            for side in ("input", "output"):
                source = PublicFile(checkouts, edit["repository"], edit["commit"], edit[side])
                edit[side] = f"{number:04d}_{side}{Path(source.path).suffix}"
                (folder / edit[side]).write_bytes(source.read())
            row = {"input_images": [edit["input"]], "output_image": edit["output"]}
            print(
                json.dumps(row | {"instruction": edit["instruction"], "number": number}), file=table
            )
    return edits


def swap_instructions(edits: list[dict[str, str]]) -> list[dict[str, str]]:
    """Return a copy of every second edit with the instruction of a random other input image."""
    rng = np.random.default_rng(0)
    swapped = []
    for edit in edits[::2]:
        # An equal instruction would give a good edit, and a duplicate of the original.
        others = [
            other
            for other in edits
            if other["input"] != edit["input"] and other["instruction"] != edit["instruction"]
        ]
        instruction = others[rng.integers(len(others))]["instruction"]
        swapped.append(edit | {"instruction": instruction, "label": "swapped"})
    return swapped


def measure_shift(input_file: Path, output_file: Path) -> float:
    """Return the median movement of unedited tiles in output pixels, or infinity if too few are."""
    output = Image.open(output_file).convert("L")
    resized_input = Image.open(input_file).convert("L").resize(output.size)
    before = difference_of_gaussians(np.asarray(resized_input, np.float32), 1, 4)
    after = difference_of_gaussians(np.asarray(output, np.float32), 1, 4)
    height = output.height // TILES_PER_SIDE
    width = output.width // TILES_PER_SIDE
    weights = window("hann", (height, width))

    shifts = []
    for row, column in itertools.product(range(TILES_PER_SIDE), repeat=2):
        tile = np.s_[row * height : (row + 1) * height, column * width : (column + 1) * width]
        first = before[tile] * weights
        second = after[tile] * weights
        if min(first.std(), second.std()) < 0.1:  # A plain tile has no position.
            continue
        shift, error, _ = phase_cross_correlation(
            first, second, upsample_factor=10, normalization=None
        )
        if 1 - error**2 >= MIN_CORRELATION**2:
            shifts.append(math.hypot(*shift))
    return float(np.median(shifts)) if len(shifts) >= MIN_TILES else math.inf
