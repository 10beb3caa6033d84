"""Facts and pixels of real images, and what becomes of bad rows."""

import hashlib
import io
import pickle
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from PIL import ExifTags, Image, ImageOps

from nextscale.infra.image.arrays import thumbnail
from nextscale.infra.image.pixels import images_of
from nextscale.infra.schema import ERROR
from nextscale.operators.image.probe import Probe


def table(files: list[bytes | None]) -> pa.Table:
    return pa.table(
        {
            "sample_id": [f"{i:02d}" for i in range(len(files))],
            "bytes": pa.array(files, pa.large_binary()),
            "error": pa.nulls(len(files), ERROR.type),
        }
    )


def images(folder: Path) -> list[bytes | None]:
    return [p.read_bytes() for p in sorted(folder.iterdir()) if p.suffix in (".png", ".jpg")]


def test_probing_reports_the_format_size_and_hash_of_real_images(photos: Path) -> None:
    files = images(photos)
    batch = Probe()(table(files))
    # The folder `photos` contains 8 images.
    assert batch.num_rows == 8
    assert batch.column_names == ["sample_id", "bytes", "error", *Probe().writes.names]
    for name in Probe().writes.names:
        assert batch.schema.field(name).equals(Probe().writes.field(name), check_metadata=True)
    assert batch["error"].null_count == 8

    # The last two columns contain pixels, and are left out here.
    row = batch.select(Probe().writes.names[:-2]).to_pylist()[-2]  # retina.jpg
    data = (photos / "retina.jpg").read_bytes()
    assert row == {
        "format": "JPEG",
        "width": 1411,
        "height": 1411,
        "crop": None,
        "aspect": 1.0,
        "file_bytes": len(data),
        "bytes_per_pixel": pytest.approx(len(data) / 1411**2),
        "mode": "RGB",
        "orientation": 1,
        "hdr": False,
        "repaired": [],
        "sha256": hashlib.sha256(data).hexdigest(),
    }
    # The decoded images are downscaled to a short side of at most 512 pixels.
    assert all(p is not None and min(p.shape[:2]) <= 512 for p in images_of(batch))


def test_bad_rows_get_their_error_and_nothing_else(photos: Path) -> None:
    good = (photos / "rocket.jpg").read_bytes()
    batch = table([good, good[:5000], b"", b"<html>", None, good, good])
    failed = {"stage": "fetch", "type": "timeout", "message": "no answer"}
    errors = pa.array([None] * 6 + [failed], ERROR.type)
    batch = Probe()(batch.set_column(2, ERROR, errors))
    row_errors = batch["error"].to_pylist()
    error_types = [error and error["type"] for error in row_errors]
    expected = [None, "truncated", "empty", "unknown_format", "missing_bytes", None, "timeout"]
    assert error_types == expected
    assert [error["stage"] for error in row_errors if error] == ["probe"] * 4 + ["fetch"]
    for name in {*Probe().writes.names} - {"crop"}:
        assert batch[name].is_valid().to_pylist() == [error is None for error in row_errors]
    assert batch["sample_id"].to_pylist() == [f"{i:02d}" for i in range(7)]


@pytest.mark.parametrize("full_size", [False, True])
@pytest.mark.parametrize("format_", ["JPEG", "PNG"])
def test_a_rotated_image_with_bars_is_turned_upright_and_cropped(
    photos: Path, format_: str, full_size: bool
) -> None:
    padded = ImageOps.pad(Image.open(photos / "coffee.png"), (1200, 1200))
    exif = Image.Exif()
    # Orientation 6 means that the image must be turned clockwise by 90 degrees.
    exif[ExifTags.Base.Orientation] = 6
    file = io.BytesIO()
    padded.save(file, format_, exif=exif, quality=95, compress_level=1)

    batch = Probe(short_side=128, crop_bars=True, full_size=full_size)(table([file.getvalue()]))

    [rgb] = images_of(batch)
    assert rgb is not None
    assert rgb.shape[1] == pytest.approx(128, abs=1)
    upright = ImageOps.exif_transpose(Image.open(file))
    expected = ImageOps.fit(upright, (rgb.shape[1], rgb.shape[0]), Image.Resampling.BOX)
    # Different resampling may cause a mean difference of up to 3 of 255 levels.
    assert np.abs(rgb - np.asarray(expected, int)).mean() < 3


def test_an_image_above_the_pixel_limit_fails(photos: Path) -> None:
    batch = Probe(max_pixels=1000)(table([(photos / "rocket.jpg").read_bytes()]))
    assert batch["error"][0].as_py()["type"] == "too_many_pixels"


def test_batches_without_valid_images_get_all_columns() -> None:
    for files in ([], [None, b"x"]):
        batch = Probe()(table(list(files)))
        assert batch.num_rows == len(files)
        assert batch.schema.names[-len(Probe().writes) :] == Probe().writes.names
        assert batch["image"].null_count == len(files)


def test_a_row_does_not_depend_on_its_batch(photos: Path) -> None:
    whole = table(images(photos))
    together = Probe()(whole)
    for i in range(whole.num_rows):
        assert Probe()(whole.slice(i, 1)).equals(together.slice(i, 1))


def test_the_operator_can_be_pickled_and_rejects_invalid_settings() -> None:
    probe = Probe(short_side=64, max_pixels=9)
    assert pickle.loads(pickle.dumps(probe)) == probe
    with pytest.raises(ValueError, match="short_side is 0"):
        Probe(short_side=0)
    with pytest.raises(ValueError, match="max_pixels is 0"):
        Probe(max_pixels=0)


def test_sliced_and_chunked_tables_get_the_hashes_of_their_own_rows(photos: Path) -> None:
    files = [*images(photos)[:2], None, b"", images(photos)[2]]
    hashes = Probe()(table(files))["sha256"].to_pylist()
    # The chunks have the rows 3 to 4, no rows, and the rows 1 to 3.
    chunks = pa.concat_tables(
        [table(files).slice(3), table(files).slice(0, 0), table(files).slice(1, 3)]
    )
    assert Probe()(chunks)["sha256"].to_pylist() == [*hashes[3:], *hashes[1:4]]


@pytest.mark.parametrize("crop_bars", [False, True])
def test_the_thumbnail_shows_the_decoded_image(photos: Path, crop_bars: bool) -> None:
    photo = Image.open(io.BytesIO(images(photos)[0])).convert("RGB")
    files = []
    for side, bar in [(200, 0), (300, 0), (401, 0), (501, 0), (401, 60)]:
        file = io.BytesIO()
        ImageOps.expand(photo.resize((700, side)), (0, bar)).save(file, "BMP")
        files.append(file.getvalue())
    batch = Probe(crop_bars=crop_bars)(table(files))
    assert batch["crop"].is_valid().to_pylist() == [False] * 4 + [crop_bars]
    for rgb, small in zip(images_of(batch), images_of(batch, "thumbnail"), strict=True):
        assert np.array_equal(small, thumbnail(rgb))
