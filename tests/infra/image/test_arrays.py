"""Images as arrays, and the error of files that are not images."""

import pickle

import numpy as np

from nextscale.infra.image.arrays import DecodeError, resize


def test_an_error_can_be_sent_to_another_process() -> None:
    error = pickle.loads(pickle.dumps(DecodeError("corrupt", "a damaged header")))
    assert (error.type, str(error)) == ("corrupt", "a damaged header")


def test_downscaling_averages_blocks_of_pixels() -> None:
    rgb = np.random.default_rng(0).integers(0, 256, (64, 96, 3), dtype=np.uint8)
    # Reducing 64 x 96 pixels to 16 x 24 averages blocks of 4 x 4 pixels.
    block_means = rgb.reshape(16, 4, 24, 4, 3).mean((1, 3))
    small = resize(rgb, 16, 24)
    # Rounding to integers changes a mean by at most 0.5.
    assert np.abs(small - block_means).max() <= 0.5
