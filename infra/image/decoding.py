"""Decode image files. `infra.image.pixels` imports this module when the first image is decoded."""

import re
from dataclasses import replace

import numpy as np
import pyarrow as pa
import simplejpeg
from PIL import Image, UnidentifiedImageError

from nextscale.infra.image.arrays import (
    MAX_ASPECT,
    MAX_PIXELS,
    Decoded,
    DecodeError,
    Pixels,
    check_size,
    resize,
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
from nextscale.infra.image.tiff_samples import SIGNATURES, open_tiff
from nextscale.infra.image.tone_mapping import HLG, PQ
from nextscale.infra.lazy_modules import cv2

_ = cv2.resize  # imports OpenCV: later, an error of the import would look like a bad image

_SIGNATURE = re.compile(
    rb"(?P<JPEG>\xff\xd8)|(?P<PNG>\x89PNG)|(?P<WEBP>RIFF....WEBP)|(?P<GIF>GIF8)|(?P<BMP>BM)|"
    rb"(?P<TIFF>II\*\0|MM\0\*)|(?P<JPEG2000>\0\0\0\x0cjP)|....ftyp(?:(?P<HEIF>hei)|(?P<AVIF>avi[fs]))",
    re.DOTALL,
)
# Quantization, Huffman codes and restart interval: the only segments that plain JPEGs have
_JPEG_TABLES = (b"\xff\xdb", b"\xff\xc4", b"\xff\xdd")
_MAX_FRAMES = 100  # of an animation, that are searched for visible content
_VISIBLE = 64  # levels of contrast; animations often fade in


def decode_file(data: bytes, short_side: int | None, max_pixels: int) -> Decoded:
    """Decode an image as described in `infra.image.pixels.decode`."""
    if not data:
        raise DecodeError("empty", "the file has no bytes")
    try:
        with decoding:
            return _decode_or_repair(data, short_side, max_pixels)
    except (DecodeError, MemoryError):
        raise
    except Exception as error:  # decoders raise any exception for damaged files
        raise _explain(error, data) from error


def _decode_or_repair(data: bytes, short_side: int | None, max_pixels: int) -> Decoded:
    try:
        return _decode(data, short_side, max_pixels)
    except (OSError, SyntaxError, ValueError):
        repaired = repair(data)
        if repaired is None:
            raise
    content, errors = repaired
    decoded = _decode(content, short_side, max_pixels)
    return replace(decoded, repaired=errors + decoded.repaired)


def _decode(data: bytes, short_side: int | None, max_pixels: int) -> Decoded:
    if plain := _decode_plain_jpeg(data, short_side, max_pixels):
        return plain
    if b"SHIF" in data[8:64]:  # Sony's cameras mark the full range as limited (libheif issue 1770)
        data = data.replace(b"colrnclx\0\1\0\r\0\5\0", b"colrnclx\0\1\0\r\0\5\x80")
    tiff = open_tiff(data, max_pixels) if data.startswith(SIGNATURES) else None
    with tiff or open_image(data) as image:
        width, height = image.size
        check_size(width, height, max_pixels)
        format_ = "JPEG" if image.format == "MPO" else str(image.format)  # JPEG plus previews
        mode = image.mode
        stored_turn = turn = orientation(image)
        if format_ in ("TIFF", "HEIF"):  # these are turned while loading
            image.load()
            width, height = image.size
            turn = orientation(image) if format_ == "TIFF" else 1
        ratio = pixel_ratio(image)
        width, height = round(width * min(ratio, 1)) or 1, round(height / max(ratio, 1)) or 1
        target = _reduced(width, height, short_side)
        image.draft(None, target)  # only has an effect for JPEG
        if format_ != "JPEG":
            image.load()
        if format_ == "JPEG2000":
            restore_highlights(image, data)
            if profile := jpeg2000_profile(data):
                image.info["icc_profile"] = profile
        points = code_points(image, data)
        rgb, conversion, errors = _to_rgb(image, data, points, target)
    pixels = resize(rgb, target[1], target[0])
    pixels = _turn(pixels if conversion is None else conversion(pixels), turn)
    if turn >= 5:
        width, height = height, width
    hdr = points is not None and points[1] in (PQ, HLG)
    return Decoded(pixels, width, height, format_, mode, stored_turn, hdr, errors)


def _decode_plain_jpeg(data: bytes, short_side: int | None, max_pixels: int) -> Decoded | None:
    """Return an intact JPEG that has no metadata, such as those of img2dataset, or None.

    Pillow takes a fifth of the decoding time of a small image to open it.
    """
    if data[:11] != b"\xff\xd8\xff\xe0\0\x10JFIF\0" or data[14:16] != data[16:18]:
        return None  # also if pixels may not be square
    position, frame = 20, b""
    while (marker := data[position : position + 2]) != b"\xff\xda":  # start of the scan
        end = position + 2 + int.from_bytes(data[position + 2 : position + 4], "big")
        if marker in (b"\xff\xc0", b"\xff\xc2"):
            frame = data[position + 4 : end]
        elif marker not in _JPEG_TABLES:
            return None
        position = end
    if len(frame) < 6 or frame[0] != 8 or frame[5] not in (1, 3):
        return None
    height, width = int.from_bytes(frame[1:3], "big"), int.from_bytes(frame[3:5], "big")
    if not 0 < width * height <= max_pixels:
        return None
    target = _reduced(width, height, short_side)
    factor = min(width // target[0], height // target[1], 8)
    factor = 1 << factor.bit_length() - 1  # as Pillow chooses it
    rgb = _decode_scaled(data, -(-width // factor), -(-height // factor), target)
    if rgb is None:
        return None
    mode = "RGB" if frame[5] == 3 else "L"
    return Decoded(resize(rgb, *target[::-1]), width, height, "JPEG", mode, 1, False, ())


def _decode_scaled(data: bytes, width: int, height: int, target: tuple[int, int]) -> Pixels | None:
    """Return the pixels of an intact JPEG at a size that its decoder can produce, or None.

    Pillow has the same decoder, but takes 1.3 times as long, because it copies pixels twice.
    """
    if _factors(width, height, target) != (1, 1):
        return None
    try:
        rgb = simplejpeg.decode_jpeg(data, "RGB", min_height=height, min_width=width)
    except ValueError:  # also for warnings: Pillow distinguishes errors that are tolerated
        return None
    return np.asarray(rgb) if rgb.shape[:2] == (height, width) else None


def _to_rgb(
    image: Image.Image, data: bytes, points: tuple[int, int] | None, target: tuple[int, int]
) -> tuple[Pixels, Conversion | None, tuple[str, ...]]:
    """Return the pixels as RGB, the conversion of their colours to sRGB, and tolerated errors.

    The image is reduced by an integer factor, but not below ``target`` (width, height).
    """
    profile = image.info.get("icc_profile")
    conversion: Conversion | None = None
    # Pillow replaces an incomplete profile by None.
    errors = ("colour_profile",) if "icc_profile" in image.info and profile is None else ()
    try:
        if image.mode == "LAB" or (image.mode == "CMYK" and profile):
            return _as_array(convert_image(_shrink(image, target), profile)), None, ()
        if image.mode != "CMYK":
            conversion = colour_conversion(image, points)
    except ProfileError:
        errors = ("colour_profile",)
    is_plain = image.format in ("JPEG", "MPO") and image.mode in ("RGB", "L")
    rgb = _decode_scaled(data, *image.size, target) if is_plain else None
    if rgb is None:
        rgb = _as_array(_shrink(_visible_frame(image), target))
    return rgb, conversion, errors


def _visible_frame(image: Image.Image) -> Image.Image:
    """Return the first frame with visible content, or the one with the highest contrast."""
    best = _flat_rgb(image)
    is_animation = image.format == "GIF" or (
        image.format in ("PNG", "WEBP", "AVIF") and getattr(image, "is_animated", False)
    )
    if not is_animation or contrast(best) >= _VISIBLE:
        return best
    best, size = best.copy(), image.size  # `seek` changes the image
    for number in range(1, min(_MAX_FRAMES, MAX_PIXELS // (size[0] * size[1]))):
        try:
            image.seek(number)
        except EOFError:
            break
        if image.size != size:
            break  # a frame of a GIF may enlarge the image to any size
        frame = _flat_rgb(image)
        if contrast(frame) > contrast(best):
            best = frame.copy()
        if contrast(best) >= _VISIBLE:
            break
    return best


def _flat_rgb(image: Image.Image) -> Image.Image:
    if image.mode.startswith("I;16"):
        # Pillow would clip 16-bit grey at 255 instead of scaling it.
        return Image.fromarray((np.asarray(image) >> 8).astype(np.uint8)).convert("RGB")
    if image.has_transparency_data:
        return flatten(image)
    return image if image.mode == "RGB" else image.convert("RGB")


def _shrink(image: Image.Image, target: tuple[int, int]) -> Image.Image:
    """Reduce an image before it is copied to an array, to save memory."""
    factors = _factors(image.width, image.height, target)
    return image if factors == (1, 1) else image.reduce(factors)


def _factors(width: int, height: int, target: tuple[int, int]) -> tuple[int, int]:
    return max(1, width // target[0]), max(1, height // target[1])


def _reduced(width: int, height: int, short_side: int | None) -> tuple[int, int]:
    """Return width and height after reduction, rounded up like scaled JPEG decoding."""
    short, long = min(width, height), max(width, height)
    if short_side is None or (short <= short_side and long <= MAX_ASPECT * short_side):
        return width, height
    new, old = short_side, short
    if long > MAX_ASPECT * short:
        new, old = MAX_ASPECT * short_side, long
    return -(-width * new // old), -(-height * new // old)


def _turn(rgb: Pixels, orientation: int) -> Pixels:
    """Apply the EXIF orientation (CIPA DC-008, tag 274) to [h, w, 3]."""
    if orientation >= 5:  # rows and columns are swapped
        rgb = rgb.transpose(1, 0, 2)
    if orientation in (2, 3, 6, 7):
        rgb = rgb[:, ::-1]
    if orientation in (3, 4, 7, 8):
        rgb = rgb[::-1]
    return np.ascontiguousarray(rgb)


def _as_array(rgb: Image.Image) -> Pixels:
    """Convert to an array in one pass. Pillow stores RGB in four bytes per pixel and needs two."""
    try:
        stored = pa.array(rgb)
    except ValueError:  # Pillow stores large images in several blocks
        return np.asarray(rgb)
    padded = np.frombuffer(stored.values.buffers()[1], np.uint8)
    padded = padded.reshape(rgb.height, rgb.width, 4)
    return np.asarray(cv2.cvtColor(padded, cv2.COLOR_RGBA2RGB), np.uint8)


def _explain(error: Exception, data: bytes) -> DecodeError:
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
    if "truncated" in message.lower():  # Pillow adds the number of bytes that it has not used
        return DecodeError("truncated", "the file ends before the image is complete")
    return DecodeError("corrupt", message)
