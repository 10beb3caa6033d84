"""Other programs decode portable files as we decode their originals, and find no metadata."""

import io
import subprocess
import sys
from pathlib import Path

import pytest
from PIL import Image, ImageCms, PngImagePlugin

from nextscale.infra.image import decoding, portable
from nextscale.operators.image.original_image import OriginalImage
from tests.hostile_images import Corpus, write_corpus
from tests.infra.image.plain_loaders import differences_in_trainer
from tests.sample_images import encode, png_chunk

SECRET = b"52.52N 13.40E"
SRGB = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()


@pytest.fixture(scope="module")
def corpus(photos: Path, tmp_path_factory: pytest.TempPathFactory) -> Corpus:
    return write_corpus(photos, tmp_path_factory.mktemp("hostile") / "images")


@pytest.fixture(scope="module")
def coffee(photos):
    return Image.open(io.BytesIO((photos / "coffee.png").read_bytes())).resize((150, 100))


@pytest.mark.integration
def test_pillow_and_opencv_decode_portable_copies_of_unusual_files_as_we_do(corpus, tmp_path):
    names = (name for name in corpus.expected if not name.startswith(("deep", "long", "names")))
    files = ((name.replace("/", "_"), (corpus.folder / name).read_bytes()) for name in names)
    num_decoded, differences = differences_in_trainer(files, tmp_path)
    # This guards against a comparison that passes because few files were decoded.
    assert num_decoded > 200
    assert not differences


def segment(marker, content):
    return bytes([0xFF, marker]) + (len(content) + 2).to_bytes(2, "big") + content


def private_exif():
    exif = Image.Exif()
    exif[274] = 1
    exif.get_ifd(0x8825)[28] = SECRET
    return exif


@pytest.mark.parametrize(
    "options",
    [{}, {"progressive": True}, {"restart_marker_rows": 1}, {"keep_rgb": True}, {"dpi": (9, 9)}],
)
@pytest.mark.parametrize("profile", [None, SRGB], ids=["plain", "srgb"])
def test_jpegs_only_lose_their_metadata(coffee, monkeypatch, options, profile):
    # Any attempt to decode the pixels would call None and fail.
    monkeypatch.setattr(decoding, "decode_file", None)
    monkeypatch.setattr("PIL.ImageFile.ImageFile.load", None)
    options = options | {"icc_profile": profile}
    plain = encode(coffee, "JPEG", **options)
    preview = encode(coffee.resize((8, 8)), "JPEG", comment=SECRET)
    # The marker FF DA starts a scan of pixel data.
    last_scan = plain.rindex(b"\xff\xda")
    # Each variant stores its metadata or a second image in another place of the file.
    for data in (
        plain,
        encode(coffee, "JPEG", exif=private_exif(), xmp=SECRET, comment=SECRET, **options),
        encode(coffee, "MPO", save_all=True, append_images=[coffee], **options),
        plain + preview,
        # The segments are Photoshop data, a JFXX thumbnail, a comment, and an APP11 segment.
        plain[:2] + segment(0xED, b"Photoshop 3.0\0" + SECRET) + plain[2:],
        plain[:2] + segment(0xE0, b"JFXX\0\x10" + preview) + plain[2:],
        plain[:last_scan] + segment(0xFE, preview) + plain[last_scan:],
        plain[:-2] + segment(0xEB, SECRET) + plain[-2:],
    ):
        assert OriginalImage().of_file(data)["image"] == plain


def test_the_thumbnail_of_jfif_is_removed(coffee):
    # The JFIF segment ends at byte 20. Its bytes 18 and 19 are the size of the thumbnail.
    plain = encode(coffee, "JPEG")
    # The new JFIF segment has a thumbnail of 2 x 2 pixels, which needs 12 bytes.
    data = plain[:2] + segment(0xE0, plain[6:18] + b"\2\2" + bytes(12)) + plain[20:]
    assert portable.copy_portable(data).data == plain


@pytest.mark.parametrize("mode", ["RGB", "RGBA", "P", "L"])
def test_pngs_only_lose_their_metadata(coffee, mode):
    texts = PngImagePlugin.PngInfo()
    texts.add_text("parameters", SECRET.decode())
    texts.add_itxt("XML:com.adobe.xmp", SECRET.decode(), zip=True)
    data = encode(coffee.convert(mode), "PNG", pnginfo=texts, exif=private_exif())
    # Add a private chunk before the 12 bytes of the end chunk, and more data after them.
    data = data[:-12] + png_chunk(b"prVt", SECRET) + data[-12:] + SECRET
    assert portable.copy_portable(data).data == encode(coffee.convert(mode), "PNG")


@pytest.mark.parametrize("lossless", [False, True])
def test_webps_only_lose_their_metadata(coffee, lossless):
    data = encode(coffee, "WEBP", lossless=lossless, exif=private_exif(), xmp=SECRET) + SECRET
    # The result contains the file, and the width and height of the `coffee` fixture.
    assert portable.copy_portable(data) == (encode(coffee, "WEBP", lossless=lossless), 150, 100)


@pytest.mark.parametrize(
    ("format_", "options", "expected"),
    [
        *((name, {}, "JPEG") for name in ("JPEG", "WEBP", "AVIF")),
        *((name, {"lossless": True}, "PNG") for name in ("PNG", "WEBP", "TIFF")),
    ],
)
def test_converted_files_have_no_metadata(coffee, format_, options, expected):
    # The EXIF data contain `SECRET` as a GPS location.
    exif = private_exif()
    # This orientation rotates the image of 150 x 100 pixels by 90 degrees.
    exif[274] = 6
    data = OriginalImage().of_file(encode(coffee, format_, exif=exif.tobytes(), **options))["image"]
    image = Image.open(io.BytesIO(data))
    assert (image.format, image.size) == (expected, (100, 150))
    assert SECRET not in data


def test_images_above_the_limit_of_pillow_are_reduced(coffee, monkeypatch):
    code = "from PIL import Image; print(Image.MAX_IMAGE_PIXELS)"
    default_limit = int(subprocess.check_output([sys.executable, "-c", code]))
    assert default_limit >= portable.PILLOW_MAX_PIXELS

    # The image of 150 x 100 pixels has four times this limit, so its sides are halved.
    monkeypatch.setattr(portable, "PILLOW_MAX_PIXELS", 75 * 50)
    image = OriginalImage().of_file(encode(coffee, "JPEG"))
    assert Image.open(io.BytesIO(image["image"])).size == (75, 50)
    # The placement has the original size, the crop box and the new size, with heights first.
    assert image["placement"] == ((100, 150), (0, 0, 100, 150), (50, 75))
