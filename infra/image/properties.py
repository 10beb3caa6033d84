"""Read how an image should be displayed: its colour space, orientation and pixel aspect ratio."""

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

_GREY_MODES = ("1", "L", "LA", "La", "I", "I;16", "I;16B")
_EXIF_SRGB = 1
_ADOBE_RGB_GAMMA = 563 / 256
_EXIF_ERRORS = SyntaxError, ValueError, struct.error  # Pillow raises these for damaged EXIF.
_XMP_ORIENTATION = re.compile(rb"tiff:Orientation\s*(?:=\s*[\"']|>)\s*([1-8])")


def code_points(image: Image.Image, data: bytes) -> tuple[int, int] | None:
    """Return the ITU-T H.273 codes of an image's colour primaries and transfer function.

    ``data`` is the file from which ``image`` was opened. Returns None if it has no such codes.
    """
    if image.format == "HEIF":
        nclx = image.info.get("nclx_profile")
        if nclx:
            return int(nclx["color_primaries"]), int(nclx["transfer_characteristics"])
    if image.format == "AVIF":
        colours = _avif_colours(data)
        if colours:
            return colours
    # In a PNG chunk and in an ICC tag, the two codes follow an 8-byte header.
    if image.format == "PNG":
        chunk_start = data.find(b"\0\0\0\4cICP", 0, data.find(b"IDAT"))
        if chunk_start > 0:
            return data[chunk_start + 8], data[chunk_start + 9]

    # ICC profiles of HDR images contain the codes, because their tables cannot describe HDR.
    profile = image.info.get("icc_profile") or b""
    tag_start = profile.find(b"cicp\0\0\0\0", 128)
    if 0 < tag_start < len(profile) - 9 and profile[tag_start + 9] in (PQ, HLG):
        return profile[tag_start + 8], profile[tag_start + 9]
    return None


def colour_conversion(image: Image.Image, points: tuple[int, int] | None) -> Conversion | None:
    """Return the conversion of an image's RGB pixels to sRGB, or None if they are sRGB.

    ``points`` are the codes (colour primaries, transfer function) from `code_points`, if the file
    has any. Raises `colour_profiles.ProfileError`.
    """
    profile = image.info.get("icc_profile")
    # The HDR transfer functions PQ and HLG always need the codes. Otherwise, PNG prefers the codes
    # to a profile (W3C PNG 3, section 4.3), and HEIF prefers the profile.
    if points and (points[1] in (PQ, HLG) or image.format == "PNG" or not profile):
        primaries, transfer = points
        if is_srgb(primaries, transfer):
            return None
        return partial(to_srgb, primaries=primaries, transfer=transfer)

    if profile:
        return rgb_conversion(profile, image.mode in _GREY_MODES)
    if _is_adobe_rgb(image):
        return gamma_conversion(_ADOBE_RGB_GAMMA, ADOBE_RGB)
    if "gamma" in image.info and "srgb" not in image.info:
        return _png_conversion(image.info["gamma"], image.info.get("chromaticity"))
    return None


def _is_adobe_rgb(image: Image.Image) -> bool:
    """Return whether EXIF declares Adobe RGB. Cameras do this instead of a profile (DCF 2.0)."""
    # The interoperability index "R03" means Adobe RGB. Most files lack it, and need no parsing.
    if b"R03\0" not in (image.info.get("exif") or b""):
        return False
    exif = image.getexif()
    try:
        interoperability_index = exif.get_ifd(ExifTags.IFD.Interop).get(1)
        colour_space = exif.get_ifd(ExifTags.IFD.Exif).get(ExifTags.Base.ColorSpace)
    except _EXIF_ERRORS:
        return False
    return str(interoperability_index).startswith("R03") and colour_space != _EXIF_SRGB


@lru_cache(maxsize=64)
def _png_conversion(gamma: float, chromaticity: tuple[float, ...] | None) -> Conversion | None:
    """Return the conversion to sRGB for a PNG's gAMA and cHRM chunks, or None to keep its pixels.

    ``chromaticity`` contains x and y of white, red, green and blue.
    """
    primaries = SRGB
    if chromaticity and len(chromaticity) == 8 and min(chromaticity) > 0:
        colours = list(zip(chromaticity[2::2], chromaticity[3::2], strict=True))  # Skip white.
        if np.abs(np.subtract(colours, SRGB)).max() > 0.01:
            primaries = tuple(colours)

    if not 0.2 < gamma < 2:  # Ignore implausible values.
        return None
    if primaries == SRGB and abs(1 / gamma - 2.2) < 0.1:  # This is close enough to sRGB.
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
            value = None  # The EXIF block is damaged, but the pixels may be intact.
        xmp = image.info.get("xmp")
        if value is None and isinstance(xmp, bytes):
            match = _XMP_ORIENTATION.search(xmp)
            if match:
                value = int(match[1])
    return value if isinstance(value, int) and 1 <= value <= 8 else 1


def pixel_ratio(image: Image.Image) -> float:
    """Return the width of a pixel divided by its height, which is 1 in most files."""
    density = image.info.get("aspect") or image.info.get("dpi") or image.info.get("resolution")
    if not density and image.info.get("jfif_unit") == 0:
        density = image.info.get("jfif_density")
    x_density, y_density = [float(value) for value in density or (1, 1)]  # In pixels per length.
    ratio = y_density / x_density if x_density > 0 and y_density > 0 else 1.0
    # Smaller differences are rounding errors (faxes have 1.04), and larger ones are mistakes.
    return ratio if abs(ratio - 1) > 0.03 and 0.25 <= ratio <= 4 else 1.0


def jpeg2000_profile(data: bytes) -> bytes | None:
    """Return the colour profile of a JP2 (ISO/IEC 15444-1, annex I), which Pillow ignores."""
    header = dict(_boxes(data)).get(b"jp2h", b"")
    colour_box = dict(_boxes(header)).get(b"colr", b"")
    has_icc_profile = colour_box[:1] in (b"\2", b"\3")
    return colour_box[3:] if has_icc_profile else None


def _avif_colours(data: bytes) -> tuple[int, int] | None:
    """Return the `code_points` of an AVIF's primary image (ISO/IEC 23008-12, section 9.3).

    The box ``pitm`` names the primary image, ``ipco`` lists the properties of all images, and
    ``ipma`` links each image to its properties.
    """
    meta_box = next((box for name, box in _boxes(data) if name == b"meta"), b"")
    meta = dict(_boxes(meta_box[4:]))  # The first four bytes are the version and flags.
    item_properties = dict(_boxes(meta.get(b"iprp", b"")))
    properties = list(_boxes(item_properties.get(b"ipco", b"")))
    primary = meta.get(b"pitm", b"")
    links = item_properties.get(b"ipma", b"")

    try:
        # A box's version (byte 0) sets the size of ids, and its flags (byte 3) the size of indices.
        [primary_id] = struct.unpack(">I" if primary[0] else ">H", primary[4:])
        id_format = ">I" if links[0] else ">H"
        index_bytes = 2 if links[3] & 1 else 1
        index_mask = (1 << (8 * index_bytes - 1)) - 1  # The top bit flags essential properties.
        num_items = int.from_bytes(links[4:8], "big")
        position = 8
        # Each entry has an image's id, a count, and that many 1-based indices into `properties`.
        for _ in range(num_items):
            [item_id] = struct.unpack_from(id_format, links, position)
            position += struct.calcsize(id_format)
            num_properties = links[position]
            position += 1
            for _ in range(num_properties):
                index = int.from_bytes(links[position : position + index_bytes], "big")
                position += index_bytes
                index &= index_mask
                name, content = properties[index - 1] if index else (b"", b"")
                if item_id == primary_id and name == b"colr" and content.startswith(b"nclx"):
                    primaries, transfer = struct.unpack_from(">HH", content, 4)
                    return primaries, transfer
    except IndexError, struct.error:
        pass  # The file is damaged, which the decoder will report.
    return None


def _boxes(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield type and content of the boxes in ``data`` (ISO/IEC 14496-12, section 4.2)."""
    position = 0
    while position + 8 <= len(data):
        size, name = struct.unpack_from(">I4s", data, position)
        header_bytes = 8
        if size == 1 and position + 16 <= len(data):  # A 64-bit size follows.
            size = int.from_bytes(data[position + 8 : position + 16], "big")
            header_bytes = 16
        size = size or len(data) - position  # A size of 0 extends to the end.
        if size < header_bytes:
            return
        yield name, data[position + header_bytes : position + size]
        position += size
