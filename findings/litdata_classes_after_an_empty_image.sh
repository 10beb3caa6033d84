#!/usr/bin/env bash
# LitData 0.2.76 reads the classes of all objects as numbers close to 0, if the first image of the
# data set has no objects.
#
# `np.array([3, 1])` contains integers, but `np.array([])` floating-point numbers. For arrays with
# one dimension, `optimize` stores only the type of the first one, and the bytes of all others. When
# the data set is read, the bytes of the integers are taken for floating-point numbers, without an
# error. Converted to integers, all of them are class 0. An empty image in another place does no
# harm, so that most tests succeed. Scores have the same problem if those of the first image are
# integers, and so have PyTorch's tensors.
#
# Observed:
#   written               read
#   [3, 1], [7], []       [3, 1], [7], []
#   [], [3, 1], [7]       [], [1.5e-323, 5e-324], [3.5e-323]
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  litdata==0.2.76 numpy==2.4.6 torch==2.13.0

# `optimize` starts processes that import this file.
cat >"$folder/images.py" <<'PYTHON'
import sys

import numpy as np
from litdata import StreamingDataset, optimize


def sample(classes: list[int]) -> dict[str, np.ndarray]:
    """Return the sample of an image with objects of these classes."""
    return {"classes": np.array(classes)}


if __name__ == "__main__":
    for name, images, is_correct in (
        ("last", [[3, 1], [7], []], True),
        ("first", [[], [3, 1], [7]], False),
    ):
        path = f"{sys.argv[1]}/{name}"
        optimize(sample, images, path, chunk_size=10, num_workers=1, verbose=False)
        found = [row["classes"].tolist() for row in StreamingDataset(path)]
        print(f"written {images}, read {found}")
        assert len(found) == len(images)
        assert (found == images) == is_correct, "the behaviour has changed"
PYTHON
TMPDIR="$folder" "$folder/venv/bin/python" -W ignore "$folder/images.py" "$folder"
