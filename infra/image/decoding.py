"""Decode image files. `infra.image.pixels` imports this module when the first image is decoded.

JPEGs without metadata take a fast path through simplejpeg. All other files are opened with Pillow,
downscaled, converted to sRGB and turned upright. If that fails, `repair` tries to fix the file for
a second attempt.
"""

import re
import struct
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pyarrow as pa
import simplejpeg
from PIL import Image, UnidentifiedImageError

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.image.arrays import (
    MAX_PIXELS,
    TRANSPOSED_ORIENTATIONS,
    Decoded,
    DecodeError,
    Pixels,
    Unscaled,
    check_size,
    reduced_size,
)
from nextscale.infra.image.colour_profiles import Conversion, ProfileError, convert_image
from nextscale.infra.image.jpeg2000 import restore_highlights
from nextscale.infra.image.layers import contrast, flatten
from nextscale.infra.image.pillow_settings import FORMATS, decoding, open_image
from nextscale.infra.image.properties import (
    code_points,
    colour_conversion,
    jpeg2000_profile,
    orientation,
    pixel_ratio,
)
from nextscale.infra.image.repair import repair
from nextscale.infra.image.tiff_samples import TIFF_SIGNATURES, open_tiff
from nextscale.infra.image.tone_mapping import HLG, PQ
from nextscale.infra.lazy_modules import cv2

_ = cv2.resize  # Import OpenCV now. During decoding, an import error would look like a bad image.

_SIGNATURE = re.compile(
    rb"(?P<JPEG>\xff\xd8)|(?P<PNG>\x89PNG)|(?P<WEBP>RIFF....WEBP)|(?P<GIF>GIF8)|(?P<BMP>BM)|"
    rb"(?P<TIFF>II\*\0|MM\0\*)|(?P<JPEG2000>\0\0\0\x0cjP)|....ftyp(?:(?P<HEIF>hei)|(?P<AVIF>avi[fs]))",
    re.DOTALL,
)
_JFIF_START = b"\xff\xd8\xff\xe0\0\x10JFIF\0"
_JFIF_HEADER_BYTES = 20
_START_OF_SCAN = b"\xff\xda"
_START_OF_FRAME = (b"\xff\xc0", b"\xff\xc2")  # Baseline and progressive JPEG.
# The only other segments of a plain JPEG are quantization, Huffman codes and restart interval.
_JPEG_TABLES = (b"\xff\xdb", b"\xff\xc4", b"\xff\xdd")
_MAX_FRAMES = 100  # At most this many frames of an animation are searched for visible content.
_MIN_VISIBLE_CONTRAST = 64  # In levels from 0 to 255.


def decode_file(
    data: bytes, short_side: int | None, max_pixels: int, *, full_size: bool, exact: bool
) -> Decoded:
    """Decode an image as described in `infra.image.pixels.decode`."""
    if not data:
        raise DecodeError("empty", "the file has no bytes")
    try:
        with decoding:  # This applies our Pillow settings, and hides warnings.
            return _decode_or_repair(data, short_side, max_pixels, full_size=full_size, exact=exact)
    except DecodeError, MemoryError:
        raise
    except Exception as error:  # Decoders may raise any exception for a damaged file.
        raise _to_decode_error(error, data) from error


def read_size(data: bytes) -> tuple[int, int] | None:
    """Return the stored height and width in an image's header, or None if it is unreadable."""
    with decoding, suppress(Exception):  # Parsers may raise any exception for a damaged file.
        width, height = open_image(data).size
        if width and height:
            return height, width
    return None


def _decode_or_repair(
    data: bytes, short_side: int | None, max_pixels: int, *, full_size: bool, exact: bool
) -> Decoded:
    """Decode a file. If that fails, decode a repaired copy, or re-raise if there is no repair."""
    try:
        return _decode(data, short_side, max_pixels, full_size=full_size, exact=exact)
    except OSError, SyntaxError, ValueError:
        repaired = repair(data)
        if repaired is None:
            raise

    content, errors = repaired
    decoded = _decode(content, short_side, max_pixels, full_size=full_size, exact=exact)
    return replace(decoded, repaired=errors + decoded.repaired)


def _repair_sony_colour_range(data: bytes) -> bytes:
    """Set the full-range flag that Sony's cameras omit in HEIF files (libheif issue 1770)."""
    has_sony_brand = b"SHIF" in data[8:64]
    if not has_sony_brand:
        return data
    # The box names the primaries, the transfer function and the matrix. The flag follows them.
    colour_box = b"colrnclx\0\1\0\r\0\5"
    return data.replace(colour_box + b"\0", colour_box + b"\x80")


def _decode(
    data: bytes, short_side: int | None, max_pixels: int, *, full_size: bool, exact: bool
) -> Decoded:
    """Decode a file to upright sRGB, downscaled to ``short_side``. Raises the decoders' errors."""
    plain = _decode_plain_jpeg(data, short_side, max_pixels, full_size=full_size, exact=exact)
    if plain is not None:
        return plain

    data = _repair_sony_colour_range(data)
    tiff = open_tiff(data, max_pixels) if data.startswith(TIFF_SIGNATURES) else None
    with tiff or open_image(data) as image:
        width, height = image.size
        check_size(width, height, max_pixels)
        # An MPO file is a JPEG with additional preview images.
        format_ = "JPEG" if image.format == "MPO" else str(image.format)
        mode = image.mode

        stored_orientation = orientation(image)
        pending_orientation = stored_orientation
        if format_ in ("TIFF", "HEIF"):  # Pillow turns these formats upright while loading.
            image.load()
            width, height = image.size
            # Pillow removes the tag from a TIFF that it has turned, so read the tag again.
            pending_orientation = orientation(image) if format_ == "TIFF" else 1

        # Make the pixels square by shrinking one side.
        ratio = pixel_ratio(image)
        width = round(width * min(ratio, 1)) or 1
        height = round(height / max(ratio, 1)) or 1
        target_size = reduced_size(width, height, None if full_size else short_side)
        image.draft(None, target_size)  # This lets JPEGs be downscaled while they are decoded.
        if format_ != "JPEG":  # `_to_rgb` decodes JPEGs itself.
            image.load()
        if format_ == "JPEG2000":
            restore_highlights(image, data)  # Pillow may read white as black. Fix it in place.
            profile = jpeg2000_profile(data)
            if profile:
                image.info["icc_profile"] = profile
        # The file may state its colour space as the codes (primaries, transfer function).
        colour_codes = code_points(image, data)
        rgb, convert_to_srgb, tolerated_defects = _to_rgb(image, data, colour_codes, target_size)

    unscaled = Unscaled(rgb, (width, height), convert_to_srgb, pending_orientation)
    if pending_orientation in TRANSPOSED_ORIENTATIONS:
        width, height = height, width
    # PQ and HLG are the HDR transfer functions.
    hdr = colour_codes is not None and colour_codes[1] in (PQ, HLG)
    return Decoded(
        unscaled.downscale(short_side) if exact else unscaled.downscale_if_distorted(short_side),
        width,
        height,
        format_,
        mode,
        stored_orientation,
        hdr,
        tolerated_defects,
        unscaled=unscaled if full_size else None,
    )


def _decode_plain_jpeg(
    data: bytes, short_side: int | None, max_pixels: int, *, full_size: bool, exact: bool
) -> Decoded | None:
    """Decode an intact JPEG without metadata, as img2dataset writes it. Other files give None.

    This bypasses Pillow, which spends a fifth of a small image's decoding time on opening it.
    """
    has_square_pixels = data[14:16] == data[16:18]  # The horizontal and vertical density.
    if not data.startswith(_JFIF_START) or not has_square_pixels:
        return None

    # Walk the segments before the pixel data. Each starts with a two-byte marker and its length.
    # Anything except the frame header and the coding tables may be metadata.
    position = _JFIF_HEADER_BYTES
    frame_header = b""
    while True:
        marker = data[position : position + 2]
        if marker == _START_OF_SCAN:
            break
        end = position + 2 + int.from_bytes(data[position + 2 : position + 4], "big")
        if marker in _START_OF_FRAME:
            frame_header = data[position + 4 : end]
        elif marker not in _JPEG_TABLES:
            return None
        position = end

    if len(frame_header) < 6:
        return None
    bits, height, width, num_channels = struct.unpack_from(">BHHB", frame_header)
    if bits != 8 or num_channels not in (1, 3):
        return None
    if not 0 < width * height <= max_pixels:
        return None

    target = reduced_size(width, height, None if full_size else short_side)
    target_width, target_height = target
    factor = min(width // target_width, height // target_height, 8)
    factor = 1 << (factor.bit_length() - 1)  # Round down to a power of two, as Pillow does.
    rgb = _decode_scaled(data, ceil_div(width, factor), ceil_div(height, factor), target)
    if rgb is None:
        return None
    unscaled = Unscaled(rgb, (width, height))
    mode = "RGB" if num_channels == 3 else "L"
    return Decoded(
        unscaled.downscale(short_side) if exact else unscaled.downscale_if_distorted(short_side),
        width,
        height,
        "JPEG",
        mode,
        orientation=1,
        hdr=False,
        repaired=(),
        unscaled=unscaled if full_size else None,
    )


def _decode_scaled(data: bytes, width: int, height: int, target: tuple[int, int]) -> Pixels | None:
    """Decode a JPEG with simplejpeg at ``width`` x ``height``, or return None to let Pillow do it.

    Pillow has the same decoder, but takes 1.3 times as long, because it copies pixels twice. It is
    still needed if the file is damaged, if the decoder cannot produce this size, or if the size is
    at least twice the final ``target`` (width, height).
    """
    if _shrink_factors(width, height, target) != (1, 1):
        return None
    try:
        rgb = simplejpeg.decode_jpeg(data, "RGB", min_height=height, min_width=width)
    except ValueError:  # This includes warnings. Pillow can tell which defects are tolerable.
        return None
    return np.asarray(rgb) if rgb.shape[:2] == (height, width) else None


def _to_rgb(
    image: Image.Image, data: bytes, colour_codes: tuple[int, int] | None, target: tuple[int, int]
) -> tuple[Pixels, Conversion | None, tuple[str, ...]]:
    """Read the pixels of an open image as RGB, and find out how to convert them to sRGB.

    Args:
        image: The open image.
        data: The bytes of its file.
        colour_codes: The image's `code_points`.
        target: The final (width, height). The image is shrunk by integer factors, but not below
            this size.

    Returns:
        The pixels [h, w, 3], the conversion that the caller must still apply (or None), and the
        names of tolerated defects.
    """
    profile = image.info.get("icc_profile")
    conversion: Conversion | None = None
    # Pillow replaces an incomplete profile by None.
    errors = ("colour_profile",) if "icc_profile" in image.info and profile is None else ()

    try:
        # These modes are converted at once, because a plain conversion to RGB would be wrong.
        if image.mode == "LAB" or (image.mode == "CMYK" and profile):
            return _as_array(convert_image(_shrink(image, target), profile)), None, ()
        if image.mode != "CMYK":
            conversion = colour_conversion(image, colour_codes)
    except ProfileError:
        errors = ("colour_profile",)

    is_plain = image.format in ("JPEG", "MPO") and image.mode in ("RGB", "L")
    rgb = _decode_scaled(data, *image.size, target) if is_plain else None
    if rgb is None:
        rgb = _as_array(_shrink(_visible_frame(image), target))
    return rgb, conversion, errors


def _visible_frame(image: Image.Image) -> Image.Image:
    """Return an image as opaque RGB. For an animation, choose a frame with visible content.

    Animations often fade in. The first frame with enough contrast is used, or else the frame with
    the highest contrast.
    """
    best = _flat_rgb(image)
    is_animation = image.format == "GIF" or (
        image.format in ("PNG", "WEBP", "AVIF") and getattr(image, "is_animated", False)
    )
    if not is_animation or contrast(best) >= _MIN_VISIBLE_CONTRAST:
        return best

    best = best.copy()  # `seek` changes the image in place.
    size = image.size
    max_frames = min(_MAX_FRAMES, MAX_PIXELS // (image.width * image.height))
    for number in range(1, max_frames):
        try:
            image.seek(number)
        except EOFError:
            break
        if image.size != size:
            break  # A GIF frame may enlarge the image to any size.
        frame = _flat_rgb(image)
        if contrast(frame) > contrast(best):
            best = frame.copy()
        if contrast(best) >= _MIN_VISIBLE_CONTRAST:
            break
    return best


def _flat_rgb(image: Image.Image) -> Image.Image:
    """Convert an image to 8-bit RGB, and put transparent areas on a background."""
    if image.mode.startswith("I;16"):
        # Pillow would clip 16-bit grey at 255 instead of scaling it.
        return Image.fromarray((np.asarray(image) >> 8).astype(np.uint8)).convert("RGB")
    if image.has_transparency_data:
        return flatten(image)
    return image if image.mode == "RGB" else image.convert("RGB")


def _shrink(image: Image.Image, target: tuple[int, int]) -> Image.Image:
    """Shrink an image by integer factors towards ``target``, so that its array is smaller."""
    factors = _shrink_factors(image.width, image.height, target)
    return image if factors == (1, 1) else image.reduce(factors)


def _shrink_factors(width: int, height: int, target: tuple[int, int]) -> tuple[int, int]:
    """Return the largest integer factors (x, y) that keep a size at or above ``target``."""
    target_width, target_height = target
    return max(1, width // target_width), max(1, height // target_height)


def _as_array(rgb: Image.Image) -> Pixels:
    """Convert a Pillow RGB image to an array [h, w, 3] with a single copy.

    `np.asarray` would copy twice. Arrow exposes Pillow's own buffer, which has four bytes per
    pixel, and OpenCV drops the fourth.
    """
    try:
        stored = pa.array(rgb)
    except ValueError:  # Pillow stores a large image in several blocks, which it cannot export.
        return np.asarray(rgb)
    values = np.frombuffer(stored.values.buffers()[1], np.uint8)
    padded = values.reshape(rgb.height, rgb.width, 4)
    return np.asarray(cv2.cvtColor(padded, cv2.COLOR_RGBA2RGB), np.uint8)


def _to_decode_error(error: Exception, data: bytes) -> DecodeError:
    """Classify a decoder's exception for the file ``data`` as truncated, corrupt or unknown."""
    signature = _SIGNATURE.match(data)
    name = signature.lastgroup if signature else None
    if name == "WEBP" and len(data) < 8 + int.from_bytes(data[4:8], "little"):
        return DecodeError("truncated", "the file is shorter than the size in its RIFF header")
    if isinstance(error, UnidentifiedImageError):
        if name in FORMATS:
            return DecodeError("corrupt", f"the file is a {name}, but its header is damaged")
        formats = ", ".join(FORMATS)
        return DecodeError("unknown_format", f"not {formats}: the file starts with {data[:16]!r}")

    message = " ".join(str(error).split()) or type(error).__name__
    if "truncated" in message.lower():  # Pillow's own message includes a count of unused bytes.
        return DecodeError("truncated", "the file ends before the image is complete")
    return DecodeError("corrupt", message)
