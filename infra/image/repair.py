"""Repair image files whose pixel data is intact or nearly complete, so that Pillow reads them."""

import io
import re
import struct
import zlib

import numpy as np
from PIL import Image

from nextscale.infra.lazy_modules import cv2

MAX_PNG_TEXT = 16 << 20  # The maximum bytes of a text or profile after decompression.
_MAX_LOST_FRACTION = 0.01  # This fraction of a JPEG's pixels or a WebP's bytes may be missing.
# These optional (ancillary) PNG chunks affect the pixels. All others can be left out.
_PNG_CHUNKS = {b"tRNS", b"cICP", b"iCCP", b"sRGB", b"gAMA", b"cHRM", b"pHYs", b"eXIf"}
_MIN_LENGTH = {b"gAMA": 4, b"cHRM": 32, b"pHYs": 9}
_END_OF_JPEG = b"\xff\xd9"
_START_OF_SCAN = b"\xff\xda"
_PROGRESSIVE_FRAME = b"\xff\xc2"
_ESSENTIAL_FLAG = 0x80
_MAX_AVIF_ITEMS = 1000


def repair(data: bytes) -> tuple[bytes, tuple[str, ...]] | None:
    """Return a readable copy of a file and the names of its defects, or None if there is no fix.

    There are no defects if the file is valid but Pillow refuses it, such as a PNG with a long text.
    """
    if data.startswith(b"\x89PNG\r\n\x1a\n"):
        return _repair_png(data)
    may_be_avif = data[4:8] == b"ftyp" and b"ipma\0\0\0\0" in data[:65536]
    if may_be_avif:
        return _repair_avif(data)
    # In a WebP, bytes 4 to 7 state how many bytes follow them.
    num_missing = 8 + int.from_bytes(data[4:8], "little") - len(data)
    if data[8:12] == b"WEBP" and 0 < num_missing <= _MAX_LOST_FRACTION * len(data):
        return data + bytes(num_missing), ("truncated",)
    if data.startswith(b"\xff\xd8") and _is_nearly_complete(data):
        return data + _END_OF_JPEG, ("truncated",)
    return None


def _repair_avif(data: bytes) -> tuple[bytes, tuple[str, ...]] | None:
    """Flag all properties of an AVIF as essential. The result is as in `repair`.

    Decoders require this flag for the orientation, but libheif before 1.20 did not write it. The
    flags are in the box ``ipma``, which links each image to its properties.
    """
    repaired = bytearray(data)
    position = data.index(b"ipma\0\0\0\0") + 12
    num_items = int.from_bytes(data[position - 4 : position], "big")
    for _ in range(min(_MAX_AVIF_ITEMS, num_items)):
        # An entry has a two-byte id, the number of properties, and one byte per property.
        num_properties = int.from_bytes(data[position + 2 : position + 3], "big")
        start = position + 3
        position = start + num_properties
        repaired[start:position] = [link | _ESSENTIAL_FLAG for link in data[start:position]]
    return None if repaired == data else (bytes(repaired), ("orientation",))


def _repair_png(data: bytes) -> tuple[bytes, tuple[str, ...]] | None:
    """Drop a PNG's texts, animation and damaged optional chunks. The result is as in `repair`."""
    parts = [data[:8]]  # Keep the signature.
    position = 8
    errors = set()
    while position + 8 <= len(data):
        # A chunk has a length, a name, the content and a CRC. All but the content take 4 bytes.
        length, name = struct.unpack_from(">I4s", data, position)
        chunk = data[position : position + 12 + length]
        position += len(chunk)

        is_ancillary = bool(name[0] & 32)  # The name starts with a lowercase letter.
        is_damaged = zlib.crc32(chunk[4:-4]) != int.from_bytes(chunk[-4:], "big")
        if is_ancillary and (is_damaged or length < _MIN_LENGTH.get(name, 0)):
            errors.add("checksum")
        elif name == b"iCCP" and not _is_readable_profile(chunk[8:-4]):
            errors.add("colour_profile")
        elif name == b"acTL":  # This chunk declares an animation.
            errors.add("animation")
        elif not is_ancillary or name in _PNG_CHUNKS:
            parts.append(chunk)

    repaired = b"".join(parts)
    return None if len(repaired) == len(data) else (repaired, tuple(sorted(errors)))


def _is_readable_profile(chunk: bytes) -> bool:
    """Return whether the colour profile in an iCCP chunk decompresses within the size limit."""
    # The chunk has a name, a zero byte, one byte for the compression method, and the profile.
    _, _, compressed = chunk.partition(b"\0")
    decompressor = zlib.decompressobj()
    try:
        decompressor.decompress(compressed[1:], MAX_PNG_TEXT)
    except zlib.error:
        return False
    return not decompressor.unconsumed_tail


def _is_nearly_complete(data: bytes) -> bool:
    """Return whether a truncated JPEG has nearly all of its pixels.

    The file is decoded twice, with different bytes appended. Pixels that differ between the two
    results lie in the missing part.
    """
    if not _has_all_scans(data):
        return False

    images = []
    # The filler replaces the missing data. It avoids the byte 0xFF, which would start a marker.
    filler = bytes(range(1, 251)) * (len(data) // 250 + 400)
    for end in (b"", filler):
        with Image.open(io.BytesIO(data + end + _END_OF_JPEG), formats=["JPEG"]) as image:
            image.draft("L", (1024, 1024))  # Downscale by up to 8 to save memory.
            images.append(np.asarray(image.convert("L")))
    is_lost = cv2.absdiff(images[0], images[1]) > 2
    return float(is_lost.mean()) <= _MAX_LOST_FRACTION


def _has_all_scans(data: bytes) -> bool:
    """Return whether a truncated JPEG reaches the final scan of its luma channel.

    A progressive JPEG refines the image in several scans, and lacks detail without the last one.
    """
    position = 2
    while True:
        marker = data[position : position + 2]
        if marker == _PROGRESSIVE_FRAME:
            break
        if marker == _START_OF_SCAN:
            return True  # This is the only scan of a sequential JPEG.
        if len(marker) < 2 or marker[0] != 0xFF:
            return False
        position += 2 + int.from_bytes(data[position + 2 : position + 4], "big")

    luma_id = data[position + 10 : position + 11]  # The first channel is luma.
    # Find the scans of one channel that end at coefficient 63. Their header contains its length,
    # the channel count, the channel id, the tables, the first and last coefficient, and the
    # precision.
    scans = re.findall(rb"\xff\xda\0\x08\x01(.).[\x01-\x3f]\x3f(.)", data[position:], re.DOTALL)
    # The low four bits of the precision count the bits that later scans still add.
    return any(channel == luma_id and precision[0] & 0x0F == 0 for channel, precision in scans)
