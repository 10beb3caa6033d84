#!/usr/bin/env bash
# datasets 5.2.0: an image folder with two splits cannot be loaded if a column is null in one of
# them, although `features` declares the type of this column.
#
# The loader infers a schema from the first metadata.jsonl of each split, and requires them to be
# equal before it looks at the declared features. Each split alone loads with the same features, and
# so do both if the same rows are in metadata.parquet.
#
# Observed:
#   train alone         loads
#   validation alone    loads
#   both                ValueError: different features
#   both, as Parquet    loads
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile \
  datasets==5.2.0 pillow==13.0.0 pyarrow==26.0.1

HF_HOME="$folder/cache" HF_DATASETS_DISABLE_PROGRESS_BARS=1 \
  "$folder/venv/bin/python" -W ignore - "$folder" <<'PYTHON'
import json
import sys
from pathlib import Path

import datasets
import PIL.Image
import pyarrow as pa
import pyarrow.parquet as pq

FEATURES = datasets.Features({"image": datasets.Image(), "score": datasets.Value("float64")})
SCHEMA = pa.schema([("file_name", pa.string()), ("score", pa.float64())])

for suffix in "jsonl", "parquet":
    for split, score in ("train", 0.5), ("validation", None):
        place = Path(sys.argv[1], suffix, split)
        place.mkdir(parents=True)
        PIL.Image.new("RGB", (8, 8)).save(place / "0.png")
        row = {"file_name": "0.png", "score": score}
        if suffix == "jsonl":
            (place / "metadata.jsonl").write_text(json.dumps(row) + "\n")
        else:
            pq.write_table(pa.Table.from_pylist([row], SCHEMA), place / "metadata.parquet")


def load(suffix: str, *splits: str) -> str:
    files = {split: f"{sys.argv[1]}/{suffix}/{split}/*" for split in splits}
    try:
        datasets.load_dataset("imagefolder", data_files=files, features=FEATURES)
    except ValueError as error:
        assert "have different features" in str(error), error
        return "ValueError: different features"
    return "loads"


results = {
    "train alone": load("jsonl", "train"),
    "validation alone": load("jsonl", "validation"),
    "both": load("jsonl", "train", "validation"),
    "both, as Parquet": load("parquet", "train", "validation"),
}
for name, result in results.items():
    print(f"{name:<19} {result}")
assert [r == "loads" for r in results.values()] == [True, True, False, True], "it has changed"
PYTHON
