"""Fit the weights of the score `tiled_watermark` to two folders of images.

    python -m nextscale.operators.weights.make_watermark CLEAN MARKED OUTPUT.safetensors

MARKED should contain watermarked copies of images in CLEAN, so that the subject does not predict
the label. CLEAN needs posters and screenshots, or else all text counts as a watermark.
"""

import argparse
from pathlib import Path

import numpy as np
import pyarrow as pa
from safetensors.numpy import save_file

from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.operators.vectors import Matrix

_PENALTY = 0.2  # Values from 0.1 to 0.4 were about equally good in cross-validation.


def fit_weights(clean: Matrix, marked: Matrix) -> dict[str, Matrix]:
    """Return `weight` [1, d] and `bias` [1] of a ridge regression on two sets of features [n, d].

    The target is 0 for ``clean``, and 1 for ``marked``.
    """
    features = np.concatenate([clean, marked]).astype(np.float64)
    targets = np.repeat([0.0, 1.0], [len(clean), len(marked)])
    mean = features.mean(axis=0)
    centred = features - mean
    scatter = centred.T @ centred + _PENALTY * np.eye(len(mean))
    weight = np.linalg.solve(scatter, centred.T @ targets)
    bias = targets.mean() - mean @ weight
    return {"weight": np.array([weight], np.float32), "bias": np.array([bias], np.float32)}


def _encode_folder(folder: Path) -> Matrix:
    """Return SigLIP 2's features [n, d] of all files in a folder."""
    encoder = ImageFeatures(SIGLIP2, batch_rows=1)
    features = []
    for path in sorted(folder.iterdir()):
        image = to_struct([decode(path.read_bytes(), 512).rgb])
        batch = pa.table({"image": image, "error": pa.nulls(1, ERROR_TYPE)})
        features += encoder(batch)[encoder.column].to_pylist()
    return np.array(features, np.float32)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("clean", "marked", "output"):
        parser.add_argument(name, type=Path)
    arguments = parser.parse_args()
    weights = fit_weights(_encode_folder(arguments.clean), _encode_folder(arguments.marked))
    save_file(weights, arguments.output)


if __name__ == "__main__":
    main()
