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
from nextscale.pipelines.sources.dropped_orientation import _ORIENTATIONS, restore_orientation
from nextscale.pipelines.sources.source import Source


def encode(image, format_, **options):
    buffer = io.BytesIO()
    image.save(buffer, format_, **options)
    return buffer.getvalue()


def metadata(turn):
    return json.dumps({"exif": json.dumps({"Image Make": "x", "Image Orientation": turn})})


@pytest.mark.parametrize(
    ("format_", "options"),
    [("JPEG", {}), ("PNG", {}), ("WEBP", {"lossless": True}), ("WEBP", {"lossless": False})],
)
def test_orientation_is_restored(photos, format_, options):
    image = Image.open(io.BytesIO((photos / "coffee.png").read_bytes())).resize((61, 40))
    plain = encode(image.convert("RGB"), format_, **options)
    for orientation, turn in enumerate(_ORIENTATIONS, 1):
        restored = restore_orientation(plain, metadata(turn))
        assert Image.open(io.BytesIO(restored)).getexif().get(0x0112, 1) == orientation
        expected = ImageOps.exif_transpose(Image.open(io.BytesIO(restored)))
        np.testing.assert_array_equal(decode(restored).rgb, np.asarray(expected))
    if format_ == "JPEG":
        return
    clear = image.convert("RGBA").rotate(30, fillcolor=(0, 0, 0, 0))
    transparent = encode(clear, format_, **options)
    decoded = decode(restore_orientation(transparent, metadata("Rotated 180")))
    np.testing.assert_array_equal(decoded.rgb, decode(transparent).rgb[::-1, ::-1])


def test_other_images_stay_as_they_are(jpegs):
    exif = Image.Exif()
    exif[0x0112] = 6
    with_exif = encode(Image.new("RGB", (9, 9)), "JPEG", exif=exif)
    turned = metadata("Rotated 90 CW")
    assert restore_orientation(with_exif, turned) == with_exif  # would be turned twice
    for text in (
        None,
        "{}",
        '{"exif": null}',
        '{"exif": "{}"}',
        metadata("Horizontal (normal)"),
        json.dumps({"exif": {"Image Orientation": "Rotated 90 CW"}}),  # not from img2dataset
        json.dumps({"note": "Image Orientation"}),
        metadata("unknown"),
    ):
        assert restore_orientation(jpegs[0], text) == jpegs[0]
    assert restore_orientation(b"GIF89a", turned) == b"GIF89a"


def test_tar_of_img2dataset(tmp_path, workspace, jpegs, index, fetched):
    (tmp_path / "source").mkdir()
    with tarfile.open(tmp_path / "source/00000.tar", "w") as tar:
        for suffix, content in (("jpg", jpegs[0]), ("json", metadata("Rotated 90 CW").encode())):
            info = tarfile.TarInfo(f"000000000.{suffix}")
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
    source = Source(name="s", kind="webdataset", path=str(tmp_path / "source"))
    [data] = fetched(source, index(workspace, source)).values()
    assert (decode(data).width, decode(data).height) == (427, 640)


def test_a_huge_file_needs_no_memory(tmp_path):
    """The size is known from the listing, or unknown if a table names the file."""
    with (tmp_path / "huge.jpg").open("wb") as file:
        file.truncate(1 << 30)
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
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert int(done.stdout) < 450_000  # kB
