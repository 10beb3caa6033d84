"""What a file states about its pixels: colours, orientation and the shape of a pixel."""

import re
import struct
from collections.abc import Iterator
from functools import lru_cache, partial

import numpy as np
from PIL import ExifTags, Image

from nextscale.infra.image.colour_profiles import (
    ADOBE_RGB,
    Conversion,
    gamma_conversion,
    rgb_conversion,
)
from nextscale.infra.image.tone_mapping import HLG, PQ, SRGB, is_srgb, to_srgb

_GREY = ("1", "L", "LA", "La", "I", "I;16", "I;16B")
_EXIF_SRGB = 1
_EXIF_ERRORS = SyntaxError, ValueError, struct.error  # of damaged blocks
_XMP_ORIENTATION = re.compile(rb"tiff:Orientation\s*(?:=\s*[\"']|>)\s*([1-8])")


def code_points(image: Image.Image, data: bytes) -> tuple[int, int] | None:
    """Return the colour primaries and transfer characteristics (ITU-T H.273), if they are known."""
    if image.format == "HEIF" and (nclx := image.info.get("nclx_profile")):
        return int(nclx["color_primaries"]), int(nclx["transfer_characteristics"])
    if image.format == "AVIF" and (colours := _avif_colours(data)):
        return colours
    if image.format == "PNG":
        chunk = data.find(b"\0\0\0\4cICP", 0, data.find(b"IDAT"))
        if chunk > 0:
            return data[chunk + 8], data[chunk + 9]
    # Profiles of HDR images contain the code points, because tables cannot describe them.
    profile = image.info.get("icc_profile") or b""
    tag = profile.find(b"cicp\0\0\0\0", 128)
    if 0 < tag < len(profile) - 9 and profile[tag + 9] in (PQ, HLG):
        return profile[tag + 8], profile[tag + 9]
    return None


def colour_conversion(image: Image.Image, points: tuple[int, int] | None) -> Conversion | None:
    """Return the conversion of an image's RGB pixels to sRGB, or None if they are sRGB.

    ``points`` are its `code_points`. Raises `colour_profiles.ProfileError`.
    """
    profile = image.info.get("icc_profile")
    # PNG prefers code points to a profile (W3C PNG 3, section 4.3), and HEIF the profile.
    if points and (points[1] in (PQ, HLG) or image.format == "PNG" or not profile):
        primaries, transfer = points
        if is_srgb(primaries, transfer):
            return None
        return partial(to_srgb, primaries=primaries, transfer=transfer)
    if profile:
        return rgb_conversion(profile, image.mode in _GREY)
    if _is_adobe_rgb(image):
        return gamma_conversion(563 / 256, ADOBE_RGB)
    if "gamma" in image.info and "srgb" not in image.info:
        return _png_conversion(image.info["gamma"], image.info.get("chromaticity"))
    return None


def _is_adobe_rgb(image: Image.Image) -> bool:
    """Return whether EXIF names Adobe RGB, as cameras do that write no profile (DCF 2.0)."""
    if b"R03\0" not in (image.info.get("exif") or b""):
        return False
    exif = image.getexif()
    try:
        index = exif.get_ifd(ExifTags.IFD.Interop).get(1)
        space = exif.get_ifd(ExifTags.IFD.Exif).get(ExifTags.Base.ColorSpace)
    except _EXIF_ERRORS:
        return False
    return str(index).startswith("R03") and space != _EXIF_SRGB


@lru_cache(maxsize=64)
def _png_conversion(gamma: float, chromaticity: tuple[float, ...] | None) -> Conversion | None:
    """Return the conversion for the chunks gAMA and cHRM of a PNG."""
    primaries = SRGB
    if chromaticity and len(chromaticity) == 8 and min(chromaticity) > 0:
        _, *colours = zip(chromaticity[::2], chromaticity[1::2], strict=True)
        if np.abs(np.subtract(colours, SRGB)).max() > 0.01:
            primaries = tuple(colours)
    if not 0.2 < gamma < 2 or (primaries == SRGB and abs(1 / gamma - 2.2) < 0.1):
        return None
    return gamma_conversion(1 / gamma, primaries)


def orientation(image: Image.Image) -> int:
    """Return the orientation in the file, as the EXIF value 1 to 8.

    It is in the EXIF block, in XMP, or in the properties of a HEIF or AVIF.
    """
    if image.format == "HEIF":
        value = image.info.get("original_orientation")
    else:
        try:
            value = image.getexif().get(ExifTags.Base.Orientation)
        except _EXIF_ERRORS:
            value = None  # the EXIF block is damaged, but the pixels may be intact
        xmp = image.info.get("xmp")
        if value is None and isinstance(xmp, bytes) and (match := _XMP_ORIENTATION.search(xmp)):
            value = int(match[1])
    return value if isinstance(value, int) and 1 <= value <= 8 else 1


def pixel_ratio(image: Image.Image) -> float:
    """Return the width of a pixel divided by its height. Both are equal in most files."""
    density = image.info.get("aspect") or image.info.get("dpi") or image.info.get("resolution")
    if not density and image.info.get("jfif_unit") == 0:
        density = image.info.get("jfif_density")
    x, y = map(float, density or (1, 1))  # pixels per unit of length
    ratio = y / x if x > 0 and y > 0 else 1.0
    # Smaller differences are rounding errors (faxes have 1.04), and larger ones are mistakes.
    return ratio if abs(ratio - 1) > 0.03 and 0.25 <= ratio <= 4 else 1.0


def jpeg2000_profile(data: bytes) -> bytes | None:
    """Return the colour profile of a JP2 (ISO/IEC 15444-1, annex I), which Pillow ignores."""
    colours = dict(_boxes(dict(_boxes(data)).get(b"jp2h", b""))).get(b"colr", b"")
    return colours[3:] if colours[:1] in (b"\2", b"\3") else None


def _avif_colours(data: bytes) -> tuple[int, int] | None:
    """Return the `code_points` of an AVIF's primary image (ISO/IEC 23008-12, section 9.3)."""
    meta = dict(_boxes(next((box for name, box in _boxes(data) if name == b"meta"), b"")[4:]))
    item_properties = dict(_boxes(meta.get(b"iprp", b"")))
    properties = list(_boxes(item_properties.get(b"ipco", b"")))
    primary, links = meta.get(b"pitm", b""), item_properties.get(b"ipma", b"")
    try:
        [item] = struct.unpack(">I" if primary[0] else ">H", primary[4:])
        id_format, index_bytes = (">I" if links[0] else ">H"), 1 + (links[3] & 1)
        position = 8
        for _ in range(int.from_bytes(links[4:8], "big")):
            [id_] = struct.unpack_from(id_format, links, position)
            position += struct.calcsize(id_format)
            count, position = links[position], position + 1
            for _ in range(count):
                index = int.from_bytes(links[position : position + index_bytes], "big")
                position += index_bytes
                index &= (1 << 8 * index_bytes - 1) - 1  # the first bit marks essential properties
                name, content = properties[index - 1] if index else (b"", b"")
                if id_ == item and name == b"colr" and content.startswith(b"nclx"):
                    primaries, transfer = struct.unpack_from(">HH", content, 4)
                    return primaries, transfer
    except (IndexError, struct.error):
        pass  # damaged: the decoder reports it
    return None


def _boxes(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield type and content of the boxes in ``data`` (ISO/IEC 14496-12, section 4.2)."""
    position = 0
    while position + 8 <= len(data):
        size, name = struct.unpack_from(">I4s", data, position)
        header = 8
        if size == 1 and position + 16 <= len(data):
            size, header = int.from_bytes(data[position + 8 : position + 16], "big"), 16
        size = size or len(data) - position
        if size < header:
            return
        yield name, data[position + header : position + size]
        position += size
