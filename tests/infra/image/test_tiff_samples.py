"""Kinds of TIFF samples, written by tifffile."""

import io
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
import tifffile
from PIL import Image

from nextscale.infra.image.pixels import DecodeError, decode


@pytest.fixture(scope="module")
def rgb(photos: Path) -> np.ndarray:
    return np.asarray(Image.open(io.BytesIO((photos / "coffee.png").read_bytes())))[::2, ::2]


def write(samples: np.ndarray, **options: Any) -> bytes:
    buffer = io.BytesIO()
    tifffile.imwrite(buffer, samples, **options)
    return buffer.getvalue()


def test_every_type_of_grey_sample_decodes_to_the_same_image(rgb: np.ndarray) -> None:
    grey = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)
    # The factor 257 maps 255 to 65,535. Flipping the top bit converts to a signed type.
    grey_16_bit = grey.astype(np.uint16) * 257
    cases = {
        "8 bits, 0 is white": (255 - grey, "miniswhite"),
        "16 bits": (grey_16_bit, "minisblack"),
        "16 bits, 0 is white": (65535 - grey_16_bit, "miniswhite"),
        "signed 8 bits": ((grey ^ 128).view(np.int8), "minisblack"),
        "signed 16 bits": ((grey_16_bit ^ 32768).view(np.int16), "minisblack"),
        "signed, but positive": ((grey_16_bit >> 1).astype(np.int16), "minisblack"),
        "float": ((grey / 255).astype(np.float32), "minisblack"),
        "half": ((grey / 255).astype(np.float16), "minisblack"),
        "double, 0 is white": (1 - grey / 255, "miniswhite"),
    }
    for name, (samples, photometric) in cases.items():
        for byteorder in "<>":
            data = write(samples, photometric=photometric, byteorder=byteorder)
            difference = np.abs(decode(data).rgb.astype(int) - grey[..., None])
            assert difference.max() <= 1, (name, byteorder)


def test_every_type_and_layout_of_colour_samples_decodes_to_the_same_image(rgb: np.ndarray) -> None:
    # The factor 257 extends 8 bits to 16 bits, and 65,537 extends 16 bits to 32 bits.
    rgb_16_bit = rgb.astype(np.uint16) * 257
    signed = (rgb_16_bit ^ 32768).view(np.int16)
    floats = (rgb / 255).astype(np.float32)
    for samples in (
        rgb,
        rgb_16_bit,
        signed,
        floats,
        floats.astype(np.float16),
        rgb_16_bit * np.uint32(65537),
    ):
        for options in ({}, {"compression": "zlib"}, {"byteorder": ">"}, {"tile": (64, 48)}):
            data = write(samples, photometric="rgb", **options)
            assert np.abs(decode(data).rgb.astype(int) - rgb).max() <= 1, samples.dtype
            options["rowsperstrip"] = None if "tile" in options else 16
            planes = samples.transpose(2, 0, 1)
            data = write(planes, photometric="rgb", planarconfig="separate", **options)
            assert np.abs(decode(data).rgb.astype(int) - rgb).max() <= 1, samples.dtype


@pytest.mark.parametrize("predictor", [1, 2, 3])
def test_a_tiff_is_decoded_exactly_with_each_predictor(rgb: np.ndarray, predictor: int) -> None:
    """Photoshop and GDAL store the differences of neighbours, which compress better."""
    buffer = io.BytesIO()
    image = Image.fromarray((rgb[..., 1] / 255).astype(np.float32))
    # The tag 317 selects the predictor.
    image.save(buffer, "TIFF", compression="tiff_lzw", tiffinfo={317: predictor})
    np.testing.assert_array_equal(decode(buffer.getvalue()).rgb[..., 0], rgb[..., 1])


def test_straight_and_premultiplied_alpha_are_blended_with_white(rgb: np.ndarray) -> None:
    alpha = np.full((*rgb.shape[:2], 1), 255, np.uint8)
    # The first 40 columns have 40% opacity.
    alpha[:, :40] = 102
    on_white = np.round(255 + (rgb - 255.0) * (alpha / 255))
    premultiplied = np.round(rgb * (alpha / 255)).astype(np.uint8)
    # TIFF calls straight alpha "unassociated", and premultiplied alpha "associated".
    for colours, kind in ((rgb, "unassalpha"), (premultiplied, "assocalpha")):
        for photometric, channels in (("rgb", slice(3)), ("minisblack", slice(1))):
            samples = np.dstack([colours[..., channels], alpha])
            for stored in (samples, samples.astype(np.uint16) * 257, (samples / 255).astype("f4")):
                options = {"photometric": photometric, "extrasamples": [kind]}
                decoded = decode(write(stored, planarconfig="contig", **options)).rgb
                # The limit of 3 levels allows for the rounding of the premultiplied colours.
                assert np.abs(decoded - on_white[..., channels]).max() <= 3, (kind, stored.dtype)


def test_thumbnails_are_skipped(rgb: np.ndarray) -> None:
    for samples in (rgb, rgb.astype(np.float32) / 255):
        buffer = io.BytesIO()
        with tifffile.TiffWriter(buffer) as file:
            # The subfile type 1 marks a thumbnail, so the second page is the first full image.
            for page, kind in ((samples[::4, ::4], 1), (samples, 0), (samples[:9], 0)):
                file.write(page, photometric="rgb", subfiletype=kind)
        np.testing.assert_array_equal(decode(buffer.getvalue()).rgb, rgb)


def test_cmyk_and_lab_samples_are_converted_to_rgb(rgb: np.ndarray) -> None:
    cmyk = np.dstack([255 - rgb, np.zeros_like(rgb[..., 0])])
    np.testing.assert_array_equal(decode(write(cmyk, photometric="separated")).rgb, rgb)
    # The fifth channel is the transparency of a Photoshop layer.
    inks = np.dstack([cmyk, cmyk[..., 3]])
    data = write(inks, photometric="separated", extrasamples=["unassalpha"])
    np.testing.assert_array_equal(decode(data).rgb, rgb)
    # OpenCV uses the white point D65, and its lightness of 0 to 100 is scaled to 0 to 255.
    lab = cv2.cvtColor((rgb / 255).astype(np.float32), cv2.COLOR_RGB2LAB)
    lab = np.round(lab * [2.55, 1, 1]).astype(np.int16).astype(np.uint8)
    for stored in (lab, lab.astype(np.uint16) << 8):
        difference = decode(write(stored, photometric="cielab")).rgb.astype(int) - rgb
        assert np.abs(difference).mean() < 2.5


def test_signed_tiffs_are_rotated_and_unusable_tiffs_are_rejected(rgb: np.ndarray) -> None:
    # The red channel becomes signed 16-bit samples: flip the top bit, and scale by 257.
    samples = (rgb.astype(np.uint16)[..., 0] ^ 128) * 257
    # The tag 274 is the orientation, and the value 6 rotates clockwise by 90 degrees.
    data = write(samples.view(np.int16), extratags=[(274, 3, 1, 6, True)])
    turned = decode(data)
    assert (turned.width, turned.height) == rgb.shape[:2]

    # The top left pixel has moved to the top right.
    assert turned.rgb[0, -1, 0] == rgb[0, 0, 0]

    # Floats above 1 and tiny 32-bit integers are unscaled numbers, not brightness values.
    for undefined_samples in (np.full((9, 9), 7.5), np.full((9, 9), 7, np.int32)):
        with pytest.raises(DecodeError, match="no defined brightness"):
            decode(write(undefined_samples))
    with pytest.raises(DecodeError, match="more than 100"):
        decode(data, max_pixels=100)


def test_faxes_are_decoded_with_square_pixels() -> None:
    """Group 3 faxes have 204 x 98 dots per inch (ITU-T T.4)."""
    fax = np.zeros((100, 400), np.uint8)
    data = write(fax, resolution=(204, 98), resolutionunit=2)
    # The width shrinks to 400 * 98 / 204 pixels.
    assert (decode(data).width, decode(data).height) == (192, 100)
