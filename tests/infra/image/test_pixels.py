"""Images in Arrow tables, and their crops."""

import subprocess
import sys

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.image import pixels
from nextscale.infra.schema import ERROR, IMAGE_TYPE


def test_resize_crop_fills_the_target_size_with_the_centre_of_the_image() -> None:
    rgb = np.zeros((100, 300, 3), np.uint8)
    rgb[:, 100:200] = 200
    crop, cropped_share = pixels.resize_crop(rgb, 50, 50)
    assert crop.shape == (50, 50, 3)
    assert crop.min() == 200
    # Only the bright middle third remains, so two thirds are cropped away.
    assert cropped_share == pytest.approx(2 / 3)

    # Nothing is cropped if the aspect ratio already matches.
    assert pixels.resize_crop(rgb, 50, 150)[1] == 0.0

    # Small and extremely thin images are enlarged to the target size.
    assert pixels.resize_crop(rgb, 400, 400)[0].shape == (400, 400, 3)
    assert pixels.resize_crop(np.zeros((1, 9000, 3), np.uint8), 64, 64)[0].shape == (64, 64, 3)


def test_images_are_read_back_from_arrow_without_a_copy() -> None:
    rng = np.random.default_rng(0)
    images = [rng.integers(0, 256, shape, dtype=np.uint8) for shape in [(3, 5, 3), (7, 2, 3)]]
    array = pixels.to_struct([images[0], None, images[1]])
    assert array.type == IMAGE_TYPE
    assert array.is_valid().to_pylist() == [True, False, True]
    first, missing, second = pixels.from_struct(array)
    assert missing is None
    assert first is not None
    assert second is not None
    np.testing.assert_array_equal(first, images[0])
    np.testing.assert_array_equal(second, images[1])

    # The images are views of Arrow's buffer.
    # The third buffer of a binary array contains its bytes.
    buffer = array.field("rgb").buffers()[2]
    addresses = range(buffer.address, buffer.address + buffer.size)
    assert first.__array_interface__["data"][0] in addresses
    # The second image follows the 3 * 5 * 3 bytes of the first, and is read-only (True).
    assert second.__array_interface__["data"] == (buffer.address + 45, True)

    # Chunked, sliced and empty arrays are also read.
    chunked = pa.chunked_array([array, array.slice(2), array.slice(0, 0)])
    restored = pixels.from_struct(chunked)
    assert [image is None for image in restored] == [False, True, False, False]
    assert restored[3] is not None
    np.testing.assert_array_equal(restored[3], images[1])
    assert pixels.from_struct(pixels.to_struct([])) == []
    assert pixels.from_struct(pixels.to_struct([None])) == [None]


def test_a_failed_row_has_no_image() -> None:
    image = pixels.to_struct([np.zeros((2, 2, 3), np.uint8)] * 2)
    errors = pa.array([None, {"stage": "x", "type": "y", "message": "z"}], ERROR.type)
    good, bad = pixels.images_of(pa.table({"image": image, "error": errors}))
    assert good is not None
    assert bad is None


def test_importing_pixels_does_not_import_decoders() -> None:
    code = (
        "import nextscale.infra.image.pixels, sys; assert not {'torch', 'duckdb', 'cv2', 'PIL'} & "
        "set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
