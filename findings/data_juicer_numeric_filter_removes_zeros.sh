#!/usr/bin/env bash
# data-juicer 1.6.1: a filter for values from 0 to 3 removes all rows whose value is 0.
#
# `specified_numeric_field_filter` keeps rows whose field is a number between two limits. For this
# check, 0 counts as an empty field, and not as a number. It is always removed, even by a filter
# from -1 to 1. Many rows have such values: images without faces or text, files without errors, or
# the first of several classes. There is no error or warning. The text "0" is kept.
#
# Observed, for images with 0, 1, 2, 3 and 9 faces:
#   min_value   max_value   kept
#           0           3   1, 2, 3
#          -1           1   1
#           0           0   (none)
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  aiohttp==3.14.5 datasets==5.2.0 jsonargparse==4.55.0 py-data-juicer==1.6.1 ray==2.61.0 torch==2.13.0

"$folder/venv/bin/python" - <<'PYTHON'
import datasets
from data_juicer.core import NestedDataset
from data_juicer.ops.filter import SpecifiedNumericFieldFilter
from loguru import logger

logger.remove()
datasets.disable_progress_bars()

FACES = [0, 1, 2, 3, 9]


def select(values: list, smallest: int, largest: int) -> list:
    images = NestedDataset.from_list([{"text": "photo", "faces": value} for value in values])
    condition = SpecifiedNumericFieldFilter(
        field_key="faces", min_value=smallest, max_value=largest, num_proc=1
    )
    return list(condition.run(images)["faces"])


for smallest, largest, expected in ((0, 3, [1, 2, 3]), (-1, 1, [1]), (0, 0, [])):
    observed = select(FACES, smallest, largest)
    print(f"{smallest} to {largest}: {observed}")
    assert observed == expected, "the behaviour has changed"
assert select([str(value) for value in FACES], 0, 3) == ["0", "1", "2", "3"]
PYTHON
