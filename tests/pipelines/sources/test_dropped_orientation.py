"""Images that img2dataset has resized, and files that are too large to read."""

import io
import json
import subprocess
import sys
import tarfile

import numpy as np
import pytest
from PIL import Image, ImageOps

from nextscale.infra.image.pixels import decode
from nextscale.pipelines.sources.dropped_orientation import (
    _ORIENTATIONS,
    orientation_in_metadata,
    restore_orientation,
)
from nextscale.pipelines.sources.source import Source


def encode(image, format_, **options):
    buffer = io.BytesIO()
    image.save(buffer, format_, **options)
    return buffer.getvalue()


def restore(data, metadata):
    return restore_orientation(data, orientation_in_metadata(metadata))


def metadata(turn):
    return json.dumps({"exif": json.dumps({"Image Make": "x", "Image Orientation": turn})})


@pytest.mark.parametrize(
    ("format_", "options"),
    [("JPEG", {}), ("PNG", {}), ("WEBP", {"lossless": True}), ("WEBP", {"lossless": False})],
)
def test_the_orientation_is_restored_from_the_metadata(photos, format_, options):
    image = Image.open(io.BytesIO((photos / "coffee.png").read_bytes())).resize((61, 40))
    plain = encode(image.convert("RGB"), format_, **options)
    for orientation, orientation_name in enumerate(_ORIENTATIONS, 1):
        restored = restore(plain, metadata(orientation_name))
        # 0x0112 is the EXIF tag for the orientation.
        assert Image.open(io.BytesIO(restored)).getexif().get(0x0112, 1) == orientation
        expected = ImageOps.exif_transpose(Image.open(io.BytesIO(restored)))
        np.testing.assert_array_equal(decode(restored).rgb, np.asarray(expected))

    # Formats with an alpha channel are also tested with a transparent image.
    if format_ == "JPEG":
        return
    rgba_image = image.convert("RGBA").rotate(30, fillcolor=(0, 0, 0, 0))
    transparent = encode(rgba_image, format_, **options)
    decoded = decode(restore(transparent, metadata("Rotated 180")))
    np.testing.assert_array_equal(decoded.rgb, decode(transparent).rgb[::-1, ::-1])


def test_images_without_a_dropped_orientation_are_unchanged(jpegs):
    exif = Image.Exif()
    exif[0x0112] = 6  # This EXIF orientation means "Rotated 90 CW".
    with_exif = encode(Image.new("RGB", (9, 9)), "JPEG", exif=exif)
    rotation_metadata = metadata("Rotated 90 CW")
    # An image that has kept its orientation must not be rotated twice.
    assert restore(with_exif, rotation_metadata) == with_exif
    for text in (
        None,
        "{}",
        '{"exif": null}',
        '{"exif": "{}"}',
        metadata("Horizontal (normal)"),
        # img2dataset stores `exif` as a string, so this comes from another tool.
        json.dumps({"exif": {"Image Orientation": "Rotated 90 CW"}}),
        json.dumps({"note": "Image Orientation"}),
        metadata("unknown"),
    ):
        assert restore(jpegs[0], text) == jpegs[0]
    assert restore(b"GIF89a", rotation_metadata) == b"GIF89a"


def test_images_in_a_tar_of_img2dataset_are_rotated(tmp_path, workspace, jpegs, index, fetched):
    (tmp_path / "source").mkdir()
    with tarfile.open(tmp_path / "source/00000.tar", "w") as tar:
        for suffix, content in (("jpg", jpegs[0]), ("json", metadata("Rotated 90 CW").encode())):
            info = tarfile.TarInfo(f"000000000.{suffix}")
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
    source = Source(name="s", kind="webdataset", path=str(tmp_path / "source"))
    [data] = fetched(source, index(workspace, source)).values()
    # The stored image has 640 x 427 pixels.
    assert (decode(data).width, decode(data).height) == (427, 640)


def test_a_huge_file_is_rejected_without_being_loaded(tmp_path):
    """The size is known from the listing, or unknown if a table names the file."""
    with (tmp_path / "huge.jpg").open("wb") as file:
        file.truncate(1 << 30)
    # A new process measures its own peak memory. Each file is (row, name, offset, size).
    code = f"""
from nextscale.infra.networks.memory import peak_memory_bytes
from nextscale.pipelines.sources.media_files import read_files
from nextscale.pipelines.sources.source import Source
data, errors = [None] * 2, [None] * 2
files = [(0, "huge.jpg", 0, 1 << 30), (1, "huge.jpg", 0, None)]
read_files(Source(name="s", kind="folder", path={str(tmp_path)!r}), files, data, errors)
assert data == [None] * 2 and [error["type"] for error in errors] == ["too_large"] * 2, errors
print(peak_memory_bytes() // 1024)
"""
    process = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert int(process.stdout) < 450_000  # The peak, in KiB, is less than half of the 1 GiB file.
