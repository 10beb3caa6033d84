"""Known changes of a photograph. `benchmarks.quality` measures the accuracy on real edits."""

import cv2
import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.image.pixels import decode, encode_jpeg, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.edits.pair_changes import PairChanges


@pytest.fixture(scope="module")
def china(photos):
    return decode((photos / "china.jpg").read_bytes()).rgb


def compare(before, *outputs, mask=None):
    batch = pa.table(
        {
            "image": to_struct(outputs),
            "input_image": to_struct([before] * len(outputs)),
            "mask_bytes": pa.array([mask] * len(outputs), pa.large_binary()),
            "width": [2 * before.shape[1]] * len(outputs),  # images are decoded at reduced size
            "caption": ["Edit it."] * len(outputs),
            "metadata": pa.nulls(len(outputs), pa.string()),
            "error": pa.nulls(len(outputs), ERROR_TYPE),
        }
    )
    table = PairChanges()(batch)
    assert PairChanges()(batch.slice(0, 0)).schema == table.schema
    return table.select(PairChanges.writes.names).to_pylist()


def test_camera_movements_are_measured_separately_from_edited_regions(china):
    height, width = china.shape[:2]
    edited = china.copy()
    edited[100:200, 100:200] = (200, 0, 0)
    edited[300:350, 400:500] = (0, 0, 200)

    # The edited image is shifted by 3 pixels or zoomed by 2%. The original gets 20 more red.
    shifted = np.pad(edited, ((0, 0), (3, 0), (0, 0)), mode="edge")[:, :width]
    matrix = cv2.getRotationMatrix2D((width / 2, height / 2), 0, 1.02)
    zoomed = cv2.warpAffine(edited, matrix, (width, height), borderMode=cv2.BORDER_REPLICATE)
    warm = np.clip(china + np.array([20, 0, 0]), 0, 255).astype(np.uint8)

    # The first argument is the input, and each further argument is the output of one row.
    unchanged, jpeg, changed, moved, larger, tinted, cropped, failed = compare(
        china, china, decode(encode_jpeg(china, 50)).rgb, edited, shifted, zoomed, warm,
        china[:, 100:], None,
    )  # fmt: skip

    # Compression at JPEG quality 50 is neither a change nor a movement.
    for row in (unchanged, jpeg):
        assert (row["changed_fraction"], row["num_changes"]) == (0, 0)
        assert (row["shift"], row["zoom"]) == pytest.approx((0, 1), abs=0.1)
    # The two edited regions have 100 x 100 and 50 x 100 pixels.
    edited_fraction = 15_000 / china[..., 0].size
    for row in (changed, moved, larger):
        assert row["num_changes"] == 2
        assert row["changed_fraction"] == pytest.approx(edited_fraction, rel=0.2)
        box = {name: round(value, 2) for name, value in row["changes"][0].items()}
        # The first region spans pixels 100 to 200 of the 640 x 427 image.
        assert box == pytest.approx(
            {"left": 0.16, "top": 0.23, "right": 0.32, "bottom": 0.47, "share": 0.04}, abs=0.02
        )
    # The shift of 3 pixels doubles, because `compare` declares twice the decoded width.
    assert [row["shift"] for row in (changed, moved)] == pytest.approx([0, 6], abs=0.2)
    assert larger["zoom"] == pytest.approx(1.02, abs=0.001)

    # A tint is a colour cast and not a changed region. The crop lacks 100 columns.
    assert (tinted["colour_cast"], tinted["changed_fraction"]) == (pytest.approx(20, abs=2), 0)
    assert cropped["aspect_change"] == pytest.approx(width / (width - 100))
    assert set(failed.values()) == {None}


def test_changes_outside_the_mask_of_a_dataset_are_measured(china):
    """The mask is white, or the input image with a white or transparent region."""
    edited = china.copy()
    edited[100:200, 100:200] = edited[300:350, 100:200] = (200, 0, 0)

    # Each of the three masks marks the same 120 x 120 pixels around the first edit.
    white = china // 2
    white[90:210, 90:210] = 255
    transparent = np.dstack([china, np.full(china.shape[:2], 255, np.uint8)])
    transparent[90:210, 90:210, 3] = 0
    for mask in (white, (white == 255).all(axis=2) * np.uint8(255), transparent):
        row, unchanged = compare(china, edited, china, mask=cv2.imencode(".png", mask)[1].tobytes())
        assert row["mask_fraction"] == pytest.approx(120 * 120 / china[..., 0].size, rel=0.05)
        # The mask covers the edit of 100 x 100 pixels, but not the edit of 50 x 100 pixels.
        assert row["outside_fraction"] == pytest.approx(1 / 3, abs=0.03)
        assert unchanged["outside_fraction"] is None

    # An unreadable mask is ignored.
    [row] = compare(china, edited, mask=b"no image")
    assert row["changed_fraction"] > 0
    assert row["mask_fraction"] is None


def test_a_mask_moves_with_its_input(china):
    edited = china.copy()
    edited[100:160, 100:160] = (200, 0, 0)
    mask = (edited != china).any(axis=2) * np.uint8(255)

    # The output lacks 40 rows and 60 columns, so the edit only lies in the mask after alignment.
    [row] = compare(china, edited[40:, 60:], mask=cv2.imencode(".png", mask)[1].tobytes())
    assert row["outside_fraction"] == 0


def test_a_stretched_and_darkened_crop_is_aligned_with_its_input(china):
    """Without its left fifth, x becomes (x - 0.2) / 0.8. Half an image is too little to align."""
    # The left 128 of the 640 columns are removed, and the rest is resized to the full size.
    stretched = cv2.resize(china[:, 128:], china.shape[1::-1]) // 2
    row, half = compare(china, stretched, china[:, 320:])

    # The matrix has the rows x' = 1.25 x - 0.25 and y' = y.
    assert row["alignment"] == pytest.approx([1.25, 0, -0.25, 0, 1, 0], abs=0.001)
    assert (row["stretch"], row["common_fraction"]) == pytest.approx((1.25, 0.8), abs=0.01)
    assert (half["alignment"], half["common_fraction"]) == (None, pytest.approx(0.5, abs=0.01))


def test_an_object_that_moves_on_a_plain_background_is_not_moved_back(china):
    # A patch of 200 x 200 pixels moves 40 pixels to the right on a white background.
    before, after = np.full((2, 512, 512, 3), 255, np.uint8)
    before[150:350, 100:300] = china[150:350, 100:300]
    after[150:350, 140:340] = china[150:350, 100:300]
    [row] = compare(before, after)
    assert row["alignment"] is None

    # The patch covers 15% of the image, and aligning it would hide the change.
    assert row["changed_fraction"] > 0.1


def test_images_without_detail_have_no_alignment(china):
    """Nothing can be tracked on a plain image, and a single pixel is an image, too."""
    plain = np.full_like(china, 128)
    for before, after in ((plain, plain), (china, plain), (plain[:1, :1], plain[:1, :1])):
        [row] = compare(before, after)
        assert (row["shift"], row["zoom"], row["alignment"]) == (None, None, None)
        assert row["matched_fraction"] < 0.1
