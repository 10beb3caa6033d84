"""`decode` returns the pixels of every valid file, and raises a DecodeError for the others."""

import contextlib
import io
import threading
import warnings
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
from PIL import Image, ImageOps

from nextscale.infra.image import pillow_settings, pixels
from nextscale.infra.image.pillow_settings import FORMATS
from nextscale.infra.image.pixels import DecodeError, decode, encode_jpeg

WRITABLE = [format_ for format_ in FORMATS if format_ != "HEIF"]


def encode(image: Image.Image, format_: str, **options: Any) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, format_, **options)
    return buffer.getvalue()


@pytest.fixture(scope="module")
def astronaut(photos: Path) -> Image.Image:
    return Image.open(photos / "astronaut.png").convert("RGB").resize((320, 200))


def test_every_format_decodes_to_the_same_image(astronaut: Image.Image) -> None:
    for format_ in WRITABLE:
        image = decode(encode(astronaut, format_))
        assert (image.format, image.width, image.height) == (format_, 320, 200)
        error = np.abs(image.rgb.astype(int) - np.asarray(astronaut).astype(int)).mean()
        # The limit allows for GIF, which has only 256 colours.
        assert error < 12, format_


@pytest.mark.parametrize("orientation", range(1, 9))
@pytest.mark.parametrize("format_", ["JPEG", "PNG", "TIFF", "WEBP"])
def test_the_exif_orientation_is_applied(
    astronaut: Image.Image, format_: str, orientation: int
) -> None:
    exif = Image.Exif()
    # The EXIF tag 0x0112 is the orientation.
    exif[0x0112] = orientation
    options = {"lossless": True} if format_ == "WEBP" else {}
    data = encode(astronaut, format_, exif=exif, **options)
    image = decode(data)
    upright = ImageOps.exif_transpose(Image.open(io.BytesIO(data)))
    assert upright is not None
    assert image.orientation == orientation
    assert (image.width, image.height) == upright.size
    np.testing.assert_array_equal(image.rgb, np.asarray(upright))


def test_a_real_rotated_photo_is_decoded_upright(assets: Path) -> None:
    # The files have the EXIF orientations 1 (upright) and 8 (rotated by 90 degrees).
    plain = decode((assets / "images/exif_portrait_1.jpg").read_bytes(), 256)
    turned = decode((assets / "images/exif_portrait_8.jpg").read_bytes(), 256)
    assert (turned.orientation, turned.width, turned.height) == (8, plain.width, plain.height)
    difference = np.abs(plain.rgb.astype(int) - turned.rgb.astype(int))
    # The images are equal except for the number that is printed on each.
    assert difference.mean() < 3


def test_an_invalid_orientation_is_ignored(astronaut: Image.Image) -> None:
    exif = Image.Exif()
    # The EXIF tag 0x0112 is the orientation. Valid values are 1 to 8, and 1 means upright.
    exif[0x0112] = 77
    assert decode(encode(astronaut, "JPEG", exif=exif)).orientation == 1


def test_a_downscaled_image_reports_the_size_of_the_full_image(photos: Path) -> None:
    data = (photos / "retina.jpg").read_bytes()
    full = decode(data)
    small = decode(data, 512)
    assert full.rgb.shape == (1411, 1411, 3)
    assert small.rgb.shape == (512, 512, 3)
    assert (small.width, small.height) == (1411, 1411)

    # Downscaling during decoding gives nearly the same pixels as resizing the full image.
    exact = pixels.resize_crop(full.rgb, 512, 512)[0]
    assert np.abs(exact.astype(int) - small.rgb.astype(int)).mean() < 1.5


def test_a_small_image_is_not_enlarged(astronaut: Image.Image) -> None:
    # The image has 320 x 200 pixels, which is less than the requested short side of 512.
    assert decode(encode(astronaut, "JPEG"), 512).rgb.shape == (200, 320, 3)


@pytest.mark.parametrize("format_", ["JPEG", "PNG"])
@pytest.mark.parametrize("size", [(1367, 1024), (1024, 1365), (513, 2000), (5000, 30), (30, 5000)])
def test_downscaling_limits_both_sides_and_keeps_the_aspect_ratio(
    size: tuple[int, int], format_: str
) -> None:
    image = decode(encode(Image.new("RGB", size, (9, 9, 9)), format_), 512)
    height, width = image.rgb.shape[:2]
    # The long side is limited to `MAX_ASPECT` (8) times the requested short side.
    scale = min(1.0, 512 / min(size), 8 * 512 / max(size))
    assert abs(width - size[0] * scale) <= 1
    assert abs(height - size[1] * scale) <= 1
    assert max(height, width) <= pixels.MAX_ASPECT * 512


@pytest.mark.integration
def test_images_with_extreme_aspect_ratios_are_decoded() -> None:
    for width, height in [(1, 1), (65500, 1), (1, 65500), (65500, 512)]:
        for format_ in ("JPEG", "PNG"):
            data = encode(Image.new("RGB", (width, height)), format_)
            assert decode(data).rgb.shape == (height, width, 3)
            # The long side is limited to `MAX_ASPECT` (8) times 512 pixels.
            assert max(decode(data, 512).rgb.shape[:2]) <= 4096


@pytest.mark.parametrize("mode", ["1", "L", "P", "CMYK", "YCbCr"])
def test_every_colour_mode_is_converted_to_rgb(astronaut: Image.Image, mode: str) -> None:
    format_ = {"CMYK": "JPEG", "YCbCr": "TIFF"}.get(mode, "PNG")
    image = decode(encode(astronaut.convert(mode), format_))
    assert image.mode == mode
    expected = np.asarray(astronaut.convert(mode).convert("RGB")).astype(int)
    # The limit, in levels of 255, allows for the lossy JPEG encoding of the CMYK image.
    assert np.abs(image.rgb.astype(int) - expected).mean() < 6


def test_sixteen_bits_are_scaled_not_clipped() -> None:
    ramp = np.linspace(0, 65535, 256 * 64).reshape(64, 256).astype(np.uint16)
    for format_ in ("PNG", "TIFF"):
        image = decode(encode(Image.fromarray(ramp), format_))
        assert image.mode == ("I;16" if format_ == "PNG" else "L")

        # Scaling to 8 bits keeps the upper byte of each value.
        np.testing.assert_array_equal(image.rgb[..., 0], ramp >> 8)


@pytest.mark.parametrize("mode", ["RGB", "L"])
@pytest.mark.parametrize(
    "options", [{"subsampling": 2}, {"progressive": True}, {"quality": 30, "comment": b"metadata"}]
)
def test_jpegs_decode_to_the_same_pixels_as_with_pillow(
    photos: Path, monkeypatch: pytest.MonkeyPatch, mode: str, options: dict[str, Any]
) -> None:
    """Intact JPEGs are decoded without Pillow, and damaged ones with it."""
    data = encode(Image.open(photos / "coffee.png").convert(mode), "JPEG", **options)
    # For this damage, libjpeg only warns, and Pillow accepts the file.
    damaged = data[:-400] + b"\xff\xd9"
    for file in (data, damaged):
        images = [decode(file, short_side).rgb for short_side in (None, 180, 100)]
        # When the other decoders return None, Pillow decodes the file.
        with monkeypatch.context() as patch:
            for name in ("_decode_scaled", "_decode_plain_jpeg"):
                patch.setattr(f"nextscale.infra.image.decoding.{name}", lambda *_, **__: None)
            for image, short_side in zip(images, (None, 180, 100), strict=True):
                assert np.array_equal(image, decode(file, short_side).rgb)


def test_an_animation_decodes_to_its_first_frame() -> None:
    frames = [Image.new("RGB", (16, 16), colour) for colour in ("red", "blue")]
    for format_ in ("GIF", "WEBP", "PNG"):
        data = encode(frames[0], format_, save_all=True, append_images=frames[1:], lossless=True)
        red, _, blue = decode(data).rgb[8, 8].tolist()
        # The centre pixel has the red of the first frame.
        assert (red, blue) == (255, 0), format_


@pytest.mark.parametrize("share", [0.3, 0.6, 0.95])
@pytest.mark.parametrize("format_", ["JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF"])
def test_truncated_files_fail(astronaut: Image.Image, format_: str, share: float) -> None:
    data = encode(astronaut, format_)
    with pytest.raises(DecodeError) as caught:
        decode(data[: int(len(data) * share)], 128)
    assert caught.value.type == "truncated"
    # Pillow's message would mislead, because its number is not the count of missing bytes.
    assert "bytes not processed" not in str(caught.value)


@pytest.mark.parametrize(
    ("data", "type_"),
    [
        (b"", "empty"),
        (b"<!DOCTYPE html><html>404</html>", "unknown_format"),
        (b"\x00" * 1000, "unknown_format"),
        (b"RIFF\x10\x00\x00\x00WAVEfmt only sound", "unknown_format"),
        (b"%PDF-1.7\n", "unknown_format"),
        (b"\x89PNG\r\n\x1a\n" + b"\x00" * 50, "corrupt"),
        (b"\xff\xd8", "corrupt"),
        (b"\xff\xd8\xff\xe0\x00\x10JF", "truncated"),
    ],
)
def test_files_that_are_not_images_fail_with_the_right_error_type(data: bytes, type_: str) -> None:
    with pytest.raises(DecodeError) as caught:
        decode(data)
    assert caught.value.type == type_
    assert "\n" not in str(caught.value)


def test_other_formats_are_not_opened(astronaut: Image.Image) -> None:
    for format_ in ("PPM", "ICO", "TGA", "PCX"):
        with pytest.raises(DecodeError):
            decode(encode(astronaut, format_))


def test_large_images_are_rejected_before_decoding() -> None:
    data = bytearray(encode(Image.new("L", (8, 8)), "PNG"))
    # The header of this tiny file claims 3.6 gigapixels, and gets a matching checksum.
    data[16:24] = (60_000).to_bytes(4, "big") * 2
    data[29:33] = zlib.crc32(data[12:29]).to_bytes(4, "big")
    with pytest.raises(DecodeError) as caught:
        decode(bytes(data), 512)
    assert caught.value.type == "too_many_pixels"

    # An image with exactly `max_pixels` pixels is still accepted.
    image = encode(Image.new("RGB", (100, 100)), "JPEG")
    assert decode(image, max_pixels=10_000).width == 100
    for limit in (9_999, 5_001, 100):
        with pytest.raises(DecodeError) as caught:
            decode(image, 8, max_pixels=limit)
        assert caught.value.type == "too_many_pixels"


def test_settings_of_pillow_are_restored(astronaut: Image.Image) -> None:
    before = (Image.MAX_IMAGE_PIXELS, list(warnings.filters))
    decode(encode(astronaut, "JPEG"))
    with pytest.raises(DecodeError):
        decode(b"nothing")
    assert before == (Image.MAX_IMAGE_PIXELS, list(warnings.filters))


def test_damaged_files_raise_only_decode_errors(astronaut: Image.Image) -> None:
    rng = np.random.default_rng(0)
    for format_ in WRITABLE:
        intact = np.frombuffer(encode(astronaut.resize((64, 40)), format_), np.uint8)
        for _ in range(60):
            damaged = intact.copy()
            positions = rng.integers(0, len(damaged), 8)
            damaged[positions] = rng.integers(0, 256, 8)
            with contextlib.suppress(DecodeError):
                assert decode(damaged.tobytes(), 32, max_pixels=1_000_000).rgb.dtype == np.uint8


def test_encoded_jpegs_are_accurate_small_and_reproducible(astronaut: Image.Image) -> None:
    rgb = np.asarray(astronaut)
    data = pixels.encode_jpeg(rgb)
    assert data == pixels.encode_jpeg(rgb.copy())

    # The file has less than a quarter of the raw size, and a mean error below 2 levels of 255.
    assert len(data) < rgb.size / 4
    assert np.abs(decode(data).rgb.astype(int) - rgb).mean() < 2


def test_threads_decode_at_the_same_time_and_restore_pillow() -> None:
    # Image n is 20 + n pixels high, so a result shows which image was decoded.
    images = [encode_jpeg(np.full((20 + n, 30, 3), n, np.uint8)) for n in range(8)]
    pillow_state = Image.MAX_IMAGE_PIXELS, list(warnings.filters)
    barrier = threading.Barrier(8)

    def decode_repeatedly(number: int) -> None:
        barrier.wait()
        for turn in range(200):
            image = images[(number + turn) % 8]
            height = 20 + (number + turn) % 8
            # Every third call has a limit that is one pixel too low, which must not affect others.
            if turn % 3:
                assert decode(image).rgb.shape == (height, 30, 3)
            else:
                with pytest.raises(DecodeError, match="pixels") as caught:
                    decode(image, max_pixels=height * 30 - 1)
                assert caught.value.type == "too_many_pixels"

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(decode_repeatedly, range(8)))
    assert (Image.MAX_IMAGE_PIXELS, list(warnings.filters)) == pillow_state

    # No thread is still registered as a user of our Pillow settings.
    assert pillow_settings.decoding._num_users == 0


@pytest.mark.parametrize("num_channels", [3, 4])
def test_white_stays_white_in_a_16_bit_jpeg_2000(num_channels: int) -> None:
    bgr = np.full((64, 64, num_channels), 65_535, np.uint16)
    # The lower half is orange, with no blue and half of the green.
    bgr[32:, :, :2] = 0, 32_768
    # The value 1000 selects the highest quality.
    _, file = cv2.imencode(".jp2", bgr, [cv2.IMWRITE_JPEG2000_COMPRESSION_X1000, 1000])
    # The first row is white, and the last row is orange.
    assert decode(file.tobytes()).rgb[[0, -1], 0].tolist() == [[255, 255, 255], [255, 128, 0]]


@pytest.mark.parametrize("lossless", [False, True])
def test_the_border_of_a_short_webp_animation_is_transparent(lossless: bool) -> None:
    frames = [Image.new("RGBA", (64, 64)) for _ in range(3)]
    for number, frame in enumerate(frames):
        # Only the rows 14 to 49 are opaque. In the first frame, their colour is (0, 100, 200).
        frame.paste((8 * number, 100, 200, 255), (0, 14, 64, 50))
    data = encode(frames[0], "WEBP", save_all=True, append_images=frames[1:], lossless=lossless)
    rgb = decode(data).rgb
    # The transparent border gets a white background, and the centre keeps its colour.
    assert rgb[5, 5].tolist() == [255, 255, 255]
    assert rgb[32, 32].tolist() == pytest.approx([0, 100, 200], abs=4)
