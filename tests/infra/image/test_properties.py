"""Orientation, pixel shape and colours that the headers of files state."""

import io
import struct
import zlib
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
from PIL import Image, ImageOps
from PIL.PngImagePlugin import PngInfo

from nextscale.infra.image.pixels import Pixels, decode
from nextscale.infra.image.tone_mapping import HLG, PQ

XMP = """<x:xmpmeta xmlns:x="adobe:ns:meta/">
<rdf:RDF xmlns:rdf="http://www.w3.org/1999/02/22-rdf-syntax-ns#">
<rdf:Description rdf:about="" xmlns:tiff="http://ns.adobe.com/tiff/1.0/"{}</rdf:Description>
</rdf:RDF></x:xmpmeta>"""


@pytest.fixture(scope="module")
def coffee(photos: Path) -> Image.Image:
    image = Image.open(io.BytesIO((photos / "coffee.png").read_bytes()))
    return image.convert("RGB").resize((192, 128))


def encode(image: Image.Image, format_: str, **options: Any) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, format_, **options)
    return buffer.getvalue()


def difference(rgb: Pixels, image: Image.Image) -> float:
    assert rgb.shape[1::-1] == image.size
    return float(np.abs(rgb.astype(int) - np.asarray(image)).mean())


@pytest.mark.parametrize("format_", ["JPEG", "PNG", "WEBP", "TIFF", "AVIF"])
def test_an_orientation_in_xmp_metadata_is_applied(coffee: Image.Image, format_: str) -> None:
    for notation in (' tiff:Orientation="6">', " tiff:Orientation='6'>"):
        xmp = XMP.format(notation)
        text = PngInfo()
        text.add_itxt("XML:com.adobe.xmp", xmp)
        # TIFF stores XMP in the tag 700.
        options = {"PNG": {"pnginfo": text}, "TIFF": {"tiffinfo": {700: xmp.encode()}}}
        decoded = decode(encode(coffee, format_, **options.get(format_, {"xmp": xmp.encode()})))
        # The orientation 6 rotates the image of 192 x 128 pixels clockwise by 90 degrees.
        assert decoded.orientation == 6
        assert (decoded.width, decoded.height) == (128, 192)

        # The limit on the mean difference, in levels of 255, allows for the lossy formats.
        assert difference(decoded.rgb, coffee.transpose(Image.Transpose.ROTATE_270)) < 8


@pytest.mark.parametrize("orientation", range(1, 9))
def test_the_rotation_and_mirroring_of_an_avif_are_applied(
    coffee: Image.Image, orientation: int
) -> None:
    """Pillow writes them as the properties irot and imir. EXIF has no effect in an AVIF."""
    exif = Image.Exif()
    # The EXIF tag 0x0112 is the orientation, and the value 1 means upright.
    exif[0x0112] = orientation
    data = encode(coffee, "AVIF", exif=exif)
    upright = coffee
    # In ISO/IEC 23008-12, irot rotates counterclockwise, and then imir mirrors.
    if b"irot" in data:
        upright = upright.rotate(90 * data[data.index(b"irot") + 4], expand=True)
    if b"imir" in data:
        axis = data[data.index(b"imir") + 4]
        upright = ImageOps.mirror(upright) if axis else ImageOps.flip(upright)
    assert (orientation > 1) == (b"irot" in data or b"imir" in data)

    # The limit on the mean difference, in levels of 255, allows for the lossy encoding.
    assert difference(decode(data).rgb, upright) < 8


def test_pixels_that_are_not_square_are_made_square(coffee: Image.Image) -> None:
    for format_ in ("JPEG", "PNG", "TIFF"):
        # The image has 192 x 128 pixels, and the side with twice the density is halved.
        for density, size in (((200, 100), (96, 128)), ((100, 200), (192, 64))):
            decoded = decode(encode(coffee, format_, dpi=density))
            assert (decoded.width, decoded.height) == size
            assert difference(decoded.rgb, coffee.resize(size, Image.Resampling.BOX)) < 5
        # Nearly equal densities change nothing, and (1, 300) is ignored as a mistake.
        for density in ((72, 72), (300, 299), (1, 300)):
            assert decode(encode(coffee, format_, dpi=density)).width == 192


@pytest.mark.parametrize("transfer", [PQ, HLG])
def test_hdr_is_detected_in_png_avif_and_jpeg_files(coffee: Image.Image, transfer: int) -> None:
    png = encode(coffee, "PNG")
    # The code 9 means the primaries of BT.2020. The chunk follows the PNG header of 33 bytes.
    chunk = b"cICP" + bytes([9, transfer, 0, 1])
    colours = struct.pack(">I8sI", 4, chunk, zlib.crc32(chunk))
    # In an AVIF, the codes of the primaries and the transfer function follow `colrnclx`.
    avif = encode(coffee, "AVIF", quality=90)
    nclx = avif.index(b"colrnclx") + 8
    hdr_avif = avif[:nclx] + struct.pack(">HH", 9, transfer) + avif[nclx + 4 :]
    hdr_png = decode(png[:33] + colours + png[33:])
    assert hdr_png.hdr
    assert not decode(png).hdr
    assert not decode(avif).hdr

    # The HDR AVIF gives the same pixels as the HDR PNG, apart from its lossy encoding.
    decoded = decode(hdr_avif)
    assert decoded.hdr
    assert np.abs(decoded.rgb.astype(int) - hdr_png.rgb).mean() < 8

    # A JPEG has the same codes in its ICC profile, after a header of 128 bytes.
    profile = bytes(128) + b"cicp\0\0\0\0" + bytes([9, transfer, 0, 1])
    assert decode(encode(coffee, "JPEG", icc_profile=profile)).hdr


def test_hdr_screenshot_looks_like_the_original(coffee: Image.Image) -> None:
    """The white of a page has 203 of 10,000 cd/m2 (ITU-R BT.2408), encoded with SMPTE ST 2084."""
    # Convert sRGB to linear light, and encode the light with the PQ curve of ST 2084.
    value = np.asarray(coffee) / 255
    light = np.where(value <= 0.04045, value / 12.92, ((value + 0.055) / 1.055) ** 2.4)
    power = (light * 203 / 10_000) ** (2610 / 16384)
    pq = ((0.8359375 + 18.8515625 * power) / (1 + 18.6875 * power)) ** 78.84375
    samples = np.round(pq * 65535).astype(np.uint16)
    png = cv2.imencode(".png", samples[..., ::-1])[1].tobytes()
    # This chunk declares BT.709 primaries (1) and PQ. It follows the PNG header of 33 bytes.
    chunk = b"cICP" + bytes([1, PQ, 0, 1])
    colours = struct.pack(">I8sI", 4, chunk, zlib.crc32(chunk))
    assert difference(decode(png[:33] + colours + png[33:]).rgb, coffee) < 1.5
