"""Files with errors outside their pixels, and files that lost a few bytes."""

import io
import struct
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image, UnidentifiedImageError

from nextscale.infra.image.pixels import DecodeError, decode
from tests.sample_images import encode, png_chunk


@pytest.fixture(scope="module")
def coffee(photos: Path) -> Image.Image:
    return Image.open(io.BytesIO((photos / "coffee.png").read_bytes())).convert("RGB")


def test_a_png_with_huge_or_damaged_metadata_keeps_its_pixels(coffee: Image.Image) -> None:
    """Large texts are written by ComfyUI, and large profiles by scanners."""
    png = encode(coffee, "PNG")
    # This text has 17.6 MB before compression.
    text = zlib.compress(b'{"node": 1}' * 1_600_000)
    noise = zlib.compress(np.random.default_rng(0).bytes(1_100_000))
    # The sequence number 7 is invalid, because the first one must be 0.
    control = struct.pack(">5I2H2B", 7, *coffee.size, 0, 0, 1, 1, 0, 0)
    animation = png_chunk(b"acTL", struct.pack(">2I", 2, 0)) + png_chunk(b"fcTL", control)
    # Each case is an extra chunk and the repairs to be reported. `wrong` corrupts the checksum.
    cases: list[tuple[bytes, tuple[str, ...]]] = [
        (png_chunk(b"zTXt", b"workflow\0\0" + text), ()),
        (png_chunk(b"iTXt", b"workflow\0\1\0\0\0" + text), ()),
        (png_chunk(b"iCCP", b"scanner\0\0" + noise), ("colour_profile",)),
        (png_chunk(b"iCCP", b"bomb\0\0" + text), ("colour_profile",)),
        (animation, ("animation",)),
        (png_chunk(b"tEXt", b"Comment\0hello", wrong=1), ("checksum",)),
        (png_chunk(b"pHYs", bytes(9), wrong=1), ("checksum",)),
        (png_chunk(b"tIME", b"", wrong=9), ("checksum",)),
        (png_chunk(b"gAMA", b"\1"), ("checksum",)),  # This chunk is too short.
    ]
    for extra_chunk, repaired in cases:
        # The chunk is inserted after the header (33 bytes), or before the end chunk (12 bytes).
        for position in (33, len(png) - 12):
            decoded = decode(png[:position] + extra_chunk + png[position:])
            np.testing.assert_array_equal(decoded.rgb, np.asarray(coffee))
            if position == 33:
                assert decoded.repaired == repaired, extra_chunk[:30]


def test_an_avif_whose_orientation_is_not_marked_as_essential_is_repaired(
    coffee: Image.Image,
) -> None:
    """ImageMagick and libvips wrote such files until libheif 1.20 (libheif issue 1496)."""
    exif = Image.Exif()
    # The EXIF tag 0x0112 is the orientation, and the value 6 rotates by 90 degrees.
    exif[0x0112] = 6
    data = encode(coffee, "AVIF", exif=exif)
    # In ISO/IEC 23008-12, the first bit of a link marks an essential property.
    links = data.index(b"ipma") + 15
    # Clear this bit in all links. The byte before the links is their number.
    unmarked = data[:links] + bytes(link & 127 for link in data[links : links + data[links - 1]])
    unmarked += data[len(unmarked) :]
    with pytest.raises(UnidentifiedImageError):
        Image.open(io.BytesIO(unmarked))
    decoded = decode(bytes(unmarked))
    assert (decoded.orientation, decoded.repaired) == (6, ("orientation",))
    np.testing.assert_array_equal(decoded.rgb, decode(data).rgb)


def test_a_wrong_checksum_of_the_header_is_an_error(coffee: Image.Image) -> None:
    png = bytearray(encode(coffee, "PNG"))
    # The bytes 29 to 32 are the checksum of the header.
    png[30] ^= 1
    with pytest.raises(DecodeError):
        decode(bytes(png))


@pytest.mark.parametrize("options", [{}, {"progressive": True}, {"subsampling": 0}])
@pytest.mark.parametrize("mode", ["RGB", "L"])
def test_a_truncated_jpeg_is_repaired_only_if_few_bytes_are_missing(
    coffee: Image.Image, mode: str, options: Any
) -> None:
    data = encode(coffee.convert(mode), "JPEG", quality=90, **options)
    intact_rgb = decode(data).rgb.astype(int)
    # Losing up to 200 bytes changes the pixels by less than half a level on average.
    for num_lost in (1, 2, 3, 50, 200):
        decoded = decode(data[:-num_lost])
        assert decoded.repaired == ("truncated",)
        assert np.abs(decoded.rgb - intact_rgb).mean() < 0.5
        assert decode(data[:-num_lost], 128).repaired == ("truncated",)

    # A file that has lost 5% or more of its bytes is rejected.
    for share in (0.1, 0.5, 0.8, 0.95):
        with pytest.raises(DecodeError) as caught:
            decode(data[: int(share * len(data))])
        assert caught.value.type == "truncated"


@pytest.mark.parametrize("lossless", [False, True])
def test_a_truncated_webp_is_repaired_only_if_few_bytes_are_missing(
    coffee: Image.Image, lossless: bool
) -> None:
    data = encode(coffee, "WEBP", lossless=lossless)
    # Losing up to 200 bytes changes the pixels by less than one level on average.
    for num_lost in (1, 2, 50, 200):
        decoded = decode(data[:-num_lost])
        assert decoded.repaired == ("truncated",)
        assert np.abs(decoded.rgb - decode(data).rgb.astype(int)).mean() < 1

    # A file that has lost a tenth of its bytes is rejected.
    with pytest.raises(DecodeError, match="shorter"):
        decode(data[: len(data) * 9 // 10])


@pytest.mark.parametrize("options", [{}, {"progressive": True}])
def test_a_large_jpeg_without_its_lower_part_fails_even_when_downscaled(
    coffee: Image.Image, options: Any
) -> None:
    data = encode(coffee.resize((1560, 1040)), "JPEG", quality=95, **options)
    # A loss of only 100 bytes is repaired. The second argument downscales to 512 pixels.
    assert decode(data[:-100], 512).repaired == ("truncated",)
    for share in (0.01, 0.1, 0.5, 0.9):
        with pytest.raises(DecodeError):
            decode(data[: int(share * len(data))], 512)
