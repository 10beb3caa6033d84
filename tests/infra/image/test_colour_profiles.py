"""Conversions to sRGB against LittleCMS, with profiles of real files."""

import io
import struct
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image, ImageCms

from nextscale.infra.image.colour_profiles import ProfileError, rgb_conversion
from nextscale.infra.image.pixels import decode
from nextscale.infra.image.tone_mapping import srgb_matrix

SRGB = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB"))
RANDOM = np.random.default_rng(0).integers(0, 256, (64, 64, 3), dtype=np.uint8)


def encode(image: Image.Image, format_: str, **options: Any) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, format_, **options)
    return buffer.getvalue()


def convert(image: Image.Image, profile: bytes) -> np.ndarray:
    """Convert with LittleCMS."""
    source = ImageCms.ImageCmsProfile(io.BytesIO(profile))
    converted = ImageCms.profileToProfile(image, source, SRGB, 1, outputMode="RGB")
    assert converted is not None
    return np.asarray(converted).astype(int)


def read(path: Path) -> Image.Image:
    return Image.open(io.BytesIO(path.read_bytes()))


def profile_of(path: Path) -> bytes:
    return read(path).info["icc_profile"]


@pytest.fixture(scope="module")
def adobe_rgb(photos: Path) -> bytes:
    return profile_of(photos / "rocket.jpg")


def test_matrix_profiles_are_converted_as_by_littlecms(adobe_rgb: bytes) -> None:
    # The second argument is `is_grey`.
    conversion = rgb_conversion(adobe_rgb, False)
    assert conversion is not None

    # `convert` uses LittleCMS. The results for random colours may differ by 1 level of 255.
    difference = np.abs(conversion(RANDOM) - convert(Image.fromarray(RANDOM), adobe_rgb))
    assert difference.max() <= 1
    # The conversion is cached.
    assert rgb_conversion(adobe_rgb, False) is conversion


def test_srgb_needs_no_conversion(photos: Path) -> None:
    # This photo has an embedded sRGB profile. The second argument is `is_grey`.
    assert rgb_conversion(profile_of(photos / "chelsea.png"), False) is None
    assert rgb_conversion(SRGB.tobytes(), False) is None
    assert rgb_conversion(SRGB.tobytes(), True) is None


def test_the_profile_of_a_grey_image_is_applied(photos: Path) -> None:
    """The page of scikit-image has a profile for 20% dot gain."""
    import skimage

    path = Path(skimage.__file__).parent / "data/page.png"
    # `convert` applies the profile with LittleCMS.
    expected = convert(read(path), profile_of(path))
    assert np.abs(decode(path.read_bytes()).rgb - expected).max() <= 1
    # Ignoring the profile would give a clearly different image.
    assert np.abs(np.asarray(read(path))[..., None] - expected).mean() > 5


@pytest.mark.parametrize("format_", ["JPEG", "PNG", "WEBP", "TIFF", "AVIF", "JPEG2000"])
def test_all_formats_keep_the_colours_of_the_original(
    photos: Path, adobe_rgb: bytes, format_: str
) -> None:
    """An image that an editor saves in Adobe RGB looks the same."""
    original = read(photos / "coffee.png").convert("RGB")
    adobe = ImageCms.ImageCmsProfile(io.BytesIO(adobe_rgb))
    # The last argument selects the relative colorimetric rendering intent.
    saved = ImageCms.profileToProfile(original, SRGB, adobe, 1)
    assert saved is not None
    options = {"lossless": True} if format_ == "WEBP" else {"quality": 95, "subsampling": 0}
    options |= {"subsampling": "4:4:4"} if format_ == "AVIF" else {}
    for mode in ("RGB", "RGBA", "P") if format_ == "PNG" else ("RGB",):
        image = saved.quantize() if mode == "P" else saved.convert(mode)
        data = encode(image, format_, icc_profile=adobe_rgb, **options)
        if format_ == "JPEG2000":
            data = with_profile(data, adobe_rgb)
        difference = np.abs(decode(data).rgb.astype(int) - np.asarray(original)).mean()
        # The limits, in levels of 255, allow for a palette of 256 colours or for lossy encoding.
        assert difference < (8 if mode == "P" else 2), mode


def with_profile(jp2: bytes, profile: bytes) -> bytes:
    """Replace the code of sRGB in a JP2 by a profile, as libraries do for scanned books."""
    colours = struct.pack(">I4s3B", 11 + len(profile), b"colr", 2, 0, 0) + profile
    start, end = jp2.index(b"jp2h") - 4, jp2.index(b"jp2c") - 4
    header = jp2[start + 8 : jp2.index(b"colr") - 4] + colours
    return jp2[:start] + struct.pack(">I4s", 8 + len(header), b"jp2h") + header + jp2[end:]


def test_adobe_rgb_is_recognized_from_the_exif_data_of_a_camera(
    photos: Path, adobe_rgb: bytes
) -> None:
    """In DCF 2.0, the interoperability index R03 means Adobe RGB, without a profile."""
    image = read(photos / "rocket.jpg")
    exif = Image.Exif()
    # The tag 0x8769 is the EXIF directory, and 0xA005 is the interoperability directory.
    exif[0x8769] = {0xA005: {1: "R03"}}
    decoded = decode(encode(image, "PNG", exif=exif, icc_profile=None)).rgb
    # The result is within 3 levels of LittleCMS's conversion with a real Adobe RGB profile.
    assert np.abs(decoded - convert(image, adobe_rgb)).max() <= 3
    # The colour space (0xA001) is 1 after an editor has converted the image to sRGB.
    exif[0x8769] = {0xA001: 1, 0xA005: {1: "R03"}}
    converted = decode(encode(image, "PNG", exif=exif, icc_profile=None)).rgb
    np.testing.assert_array_equal(converted, np.asarray(image))


def test_a_png_is_converted_only_if_it_has_chromaticities_besides_its_gamma(
    photos: Path, adobe_rgb: bytes
) -> None:
    image = read(photos / "rocket.jpg")
    png = encode(image, "PNG", icc_profile=None)
    # These are the white point and the primaries of Adobe RGB.
    chromaticities = np.round(
        np.array([0.3127, 0.329, 0.64, 0.33, 0.21, 0.71, 0.15, 0.06]) * 100_000
    )
    # The gamma is 1 / 2.2, and chunks are inserted after the 33 bytes of the PNG header.
    chunks = png_chunk(b"gAMA", (45455).to_bytes(4, "big"))
    with_gamma_only = decode(png[:33] + chunks + png[33:]).rgb
    np.testing.assert_array_equal(with_gamma_only, np.asarray(image))
    # With chromaticities, the result matches LittleCMS's conversion from Adobe RGB.
    chunks += png_chunk(b"cHRM", chromaticities.astype(">u4").tobytes())
    converted = decode(png[:33] + chunks + png[33:]).rgb
    assert np.abs(converted - convert(image, adobe_rgb)).mean() < 1


def png_chunk(name: bytes, content: bytes) -> bytes:
    import zlib

    crc = zlib.crc32(name + content).to_bytes(4, "big")
    return len(content).to_bytes(4, "big") + name + content + crc


def test_damaged_and_unsuitable_profiles_are_ignored(photos: Path, adobe_rgb: bytes) -> None:
    image = read(photos / "coffee.png").convert("RGB")
    grey = image.convert("L")
    # The profiles are nonsense, truncated, grey in an RGB image, and RGB in a CMYK image.
    cases = [
        (image, b"no profile at all"),
        (image, adobe_rgb[:200]),
        (image, profile_of_grey()),
        (image.convert("CMYK"), adobe_rgb),
    ]
    for source, profile in cases:
        decoded = decode(encode(source, "TIFF", icc_profile=profile))
        assert decoded.repaired == ("colour_profile",)
        np.testing.assert_array_equal(decoded.rgb, np.asarray(source.convert("RGB")))
    # An RGB profile in a grey image is common and unambiguous, so it needs no repair.
    decoded = decode(encode(grey, "PNG", icc_profile=adobe_rgb))
    assert decoded.repaired == ()
    with pytest.raises(ProfileError):
        rgb_conversion(b"", False)


def profile_of_grey() -> bytes:
    import skimage

    return profile_of(Path(skimage.__file__).parent / "data/page.png")


def test_the_matrix_from_display_p3_to_srgb_matches_the_css_standard() -> None:
    """The expected matrix follows from the sample code for conversions in CSS Color 4."""
    # These are the xy chromaticities of red, green and blue in Display P3.
    matrix = srgb_matrix(((0.68, 0.32), (0.265, 0.69), (0.15, 0.06)))
    expected = [[1.2249, -0.2249, 0], [-0.0421, 1.0421, 0], [-0.0196, -0.0786, 1.0983]]
    np.testing.assert_allclose(matrix, expected, atol=2e-4)
