"""Remove the metadata of JPEG, PNG and WebP files, without changing their compressed pixels.

Only the parts that decoders need are copied, so unknown kinds of metadata are removed too. The
formats are defined in ITU-T T.81 (annex B), W3C PNG 3 (section 5) and RFC 9649 (section 2).
"""

import struct
import zlib
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

# The second byte of JPEG markers identifies a segment.
_FRAMES = (0xC0, 0xC1, 0xC2)  # These frame types use Huffman codes. Not all decoders read others.
_TABLES = (0xC4, 0xDB, 0xDD)  # Huffman codes, quantization and restart interval.
_END = 0xD9
_SCAN = 0xDA
_JFIF = 0xE0
_EXIF = 0xE1
_PROFILE = 0xE2
_ADOBE = 0xEE
_LAST_APPLICATION = 0xEF
_COMMENT = 0xFE

_BLOCK_BYTES = 1 << 16
_WEBP_SIDE_MASK = 0x3FFF  # Width and height have 14 bits each.
_PNG_CHUNKS = (b"IHDR", b"PLTE", b"IDAT", b"IEND", b"sRGB", b"pHYs")


class Stripped(NamedTuple):
    """A file without metadata, and the size of its stored pixels."""

    data: bytes
    width: int
    height: int
    is_plain: bool  # True if nothing in the original could change how its pixels are displayed.


def strip_metadata(data: bytes) -> Stripped | None:
    """Return the file without metadata, thumbnails, further images and data after its end.

    Returns None unless it is a complete JPEG, PNG or WebP of one RGB or grey image with at most
    8 bits. Orientation, transparency and colour profiles may be lost.
    """
    try:
        if data.startswith(b"\xff\xd8"):
            return _strip_jpeg(data)
        if data.startswith(b"\x89PNG"):
            return _strip_png(data)
        return _strip_webp(data) if data[8:12] == b"WEBP" else None
    except ValueError, IndexError, struct.error:
        return None


def _strip_jpeg(data: bytes) -> Stripped | None:
    """Keep only the segments needed to display a JPEG. Unusual kinds of JPEG give None.

    The result's ``is_plain`` is False if the file has EXIF, XMP, a colour profile or non-square
    pixels, any of which may change how it is displayed.
    """
    parts: list[bytes | memoryview] = [data[:2]]
    width = height = 0
    is_plain = True
    for marker, segment in _jpeg_segments(data):
        # After its marker and length, an application segment starts with a name such as "JFIF".
        name = bytes(segment[4:16])
        if marker in _FRAMES:
            bits, height, width, channels = struct.unpack_from(">BHHB", segment, 4)
            if bits != 8 or channels not in (1, 3):
                return None
        elif marker == _JFIF and name.startswith(b"JFIF\0") and len(segment) >= 18:
            is_plain &= segment[12:14] == segment[14:16]  # Equal densities mean square pixels.
            # Rewrite the segment with the length 16 and a thumbnail of 0 x 0 pixels.
            parts += [b"\xff\xe0\0\x10", segment[4:16], b"\0\0"]
            continue
        elif marker == _ADOBE and name.startswith(b"Adobe") and len(segment) >= 16:
            # Keep the 12 standard bytes (length 14), which state whether the channels are RGB.
            parts += [b"\xff\xee\0\x0e", segment[4:16]]
            continue
        elif marker == _PROFILE and name == b"ICC_PROFILE\0":
            is_plain = False
        elif _JFIF <= marker <= _LAST_APPLICATION or marker == _COMMENT:
            # Drop all other metadata. The marker of EXIF is also used for XMP.
            is_plain &= marker != _EXIF
            continue
        elif marker not in (*_TABLES, _SCAN, _END):
            return None
        parts.append(segment)

    is_unchanged = sum(map(len, parts)) == len(data)
    stripped = data if is_unchanged else b"".join(parts)
    return Stripped(stripped, width, height, is_plain) if width and height else None


def _jpeg_segments(data: bytes) -> Iterator[tuple[int, memoryview]]:
    """Yield marker and bytes of the segments of the first image. A scan includes its data.

    Raises ValueError or IndexError if the file is damaged or truncated.
    """
    view = memoryview(data)
    position = 2
    marker = 0
    markers = _marker_positions(data)
    while marker != _END:
        if data[position] != 0xFF:
            raise ValueError(f"no marker at byte {position}")
        while data[position + 1] == 0xFF:  # Skip padding.
            position += 1
        marker = data[position + 1]
        length = 0 if marker == _END else data[position + 2] << 8 | data[position + 3]
        end = position + 2 + length
        if marker == _SCAN:  # The compressed data continues up to the next marker.
            end = next((start for start in markers if start >= end), len(data))
        yield marker, view[position:end]
        position = end


def _marker_positions(data: bytes) -> Iterator[int]:
    """Yield the byte position of each JPEG marker that can end the compressed data of a scan.

    A marker is 0xFF followed by a non-zero byte. The restart markers 0xD0 to 0xD7 are skipped,
    because they occur within a scan.
    """
    # NumPy is several times as fast as a regular expression, if a block fits into the cache.
    for start in range(0, len(data), _BLOCK_BYTES):
        block = np.frombuffer(data, np.uint8, offset=start)[: _BLOCK_BYTES + 1]
        is_marker = (block[:-1] == 0xFF) & (block[1:] != 0)
        for index in is_marker.nonzero()[0].tolist():
            if not 0xD0 <= data[start + index + 1] <= 0xD7:
                yield start + index


def _strip_png(data: bytes) -> Stripped | None:
    """Keep only the `_PNG_CHUNKS`. A damaged, animated or 16-bit PNG gives None."""
    width, height, bits = struct.unpack_from(">IIB", data, 16)
    parts = [data[:8]]  # Keep the signature.
    position = 8
    name = b""
    while name != b"IEND":
        # A chunk has a length, a name, the content and a CRC. All but the content take 4 bytes.
        length, name = struct.unpack_from(">I4s", data, position)
        chunk = data[position : position + 12 + length]
        position += 12 + length
        is_damaged = zlib.crc32(chunk[4:-4]) != int.from_bytes(chunk[-4:], "big")
        is_animated = name == b"acTL"
        if is_damaged or bits > 8 or is_animated:
            return None
        if name in _PNG_CHUNKS:
            parts.append(chunk)
    return Stripped(b"".join(parts), width, height, is_plain=False)


def _strip_webp(data: bytes) -> Stripped | None:
    """Rewrite a WebP with only its image chunk. A truncated file gives None.

    An animation has no such chunk at the top level, and raises `struct.error`.
    """
    if len(data) < 8 + int.from_bytes(data[4:8], "little"):
        return None

    end = 12  # The chunks start after the RIFF header.
    name = b""
    chunk = b""
    while name not in (b"VP8 ", b"VP8L"):
        name, length = struct.unpack_from("<4sI", data, end)
        start = end
        end = start + 8 + length + length % 2  # Chunks are padded to an even length.
        chunk = data[start:end]

    # Each side has 14 bits. A lossless image (VP8L) packs both sides, minus 1, into one integer.
    if name == b"VP8L":
        [sizes] = struct.unpack_from("<I", chunk, 9)
        width = (sizes & _WEBP_SIDE_MASK) + 1
        height = ((sizes >> 14) & _WEBP_SIDE_MASK) + 1
    else:
        width, height = struct.unpack_from("<HH", chunk, 14)
        width &= _WEBP_SIDE_MASK
        height &= _WEBP_SIDE_MASK
    header = struct.pack("<4sI4s", b"RIFF", 4 + len(chunk), b"WEBP")
    return Stripped(header + chunk, width, height, is_plain=False)
