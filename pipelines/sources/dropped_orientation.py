"""Restore the orientation of images that img2dataset has resized.

img2dataset 1.47 neither rotates the pixels nor keeps the EXIF block when it resizes an image. The
orientation only survives in the metadata: ``{"exif": "{\\"Image Orientation\\": …}"}``. This module
writes it back into the encoded file, so that the decoder turns the image upright.
"""

import json
import struct
import zlib
from typing import Any

_UPRIGHT = 1
_EXIF_HEADER = b"Exif\0\0"
_JPEG_START = b"\xff\xd8"
_JPEG_APP1_MARKER = b"\xff\xe1"
_JPEG_SEARCH_BYTES = 64 << 10  # An existing EXIF block is expected near the start of the file.
_PNG_HEADER_BYTES = 33  # The signature and the IHDR chunk.
_WEBP_HEADER_BYTES = 30  # The RIFF header and the VP8X chunk.
_WEBP_HAS_EXIF = 0x08
_WEBP_HAS_ALPHA = 0x10
_WEBP_SIZE_MASK = 0x3FFF  # Width and height have 14 bits each.

# The names that the package exifread gives to the EXIF orientations 1 to 8.
_ORIENTATIONS = (
    "Horizontal (normal)",
    "Mirrored horizontal",
    "Rotated 180",
    "Mirrored vertical",
    "Mirrored horizontal then rotated 90 CCW",
    "Rotated 90 CW",
    "Mirrored horizontal then rotated 90 CW",
    "Rotated 90 CCW",
)


def restore_orientation(data: bytes, orientation: int) -> bytes:
    """Insert an EXIF orientation into an image file.

    Args:
        data: An encoded image. It is returned unchanged if it already has an EXIF block, or if it
            is not a JPEG, PNG or WebP.
        orientation: The result of `orientation_in_metadata`.
    """
    if orientation == _UPRIGHT:
        return data
    # Pillow is imported late, because commands that only read tables also import this module.
    from PIL import ExifTags, Image

    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    block = exif.tobytes()
    tiff_data = block.removeprefix(_EXIF_HEADER)

    if data.startswith(_JPEG_START) and _EXIF_HEADER not in data[:_JPEG_SEARCH_BYTES]:
        length = struct.pack(">H", len(block) + 2)  # The length includes its own two bytes.
        return _JPEG_START + _JPEG_APP1_MARKER + length + block + data.removeprefix(_JPEG_START)
    if data.startswith(b"\x89PNG") and b"eXIf" not in data:
        length = struct.pack(">I", len(tiff_data))
        chunk = b"eXIf" + tiff_data
        checksum = struct.pack(">I", zlib.crc32(chunk))
        return data[:_PNG_HEADER_BYTES] + length + chunk + checksum + data[_PNG_HEADER_BYTES:]
    if data.startswith(b"RIFF") and data[8:15] == b"WEBPVP8" and len(data) > _WEBP_HEADER_BYTES:
        return _add_exif_to_webp(data, tiff_data)
    return data


def has_dropped_orientation(metadata: str | None) -> bool:
    """Return whether `restore_orientation` may change the file of a sample with this metadata."""
    return orientation_in_metadata(metadata) != _UPRIGHT


def orientation_in_metadata(metadata: str | None) -> int:
    """Return the EXIF orientation (1 to 8) that img2dataset has recorded, or upright by default."""
    if not metadata or "Image Orientation" not in metadata:
        return _UPRIGHT
    values: Any = json.loads(metadata)
    try:
        exif = json.loads(values["exif"])
        return _ORIENTATIONS.index(exif["Image Orientation"]) + 1
    except KeyError, TypeError, ValueError, RecursionError:
        return _UPRIGHT  # Another tool has written this metadata.


def _add_exif_to_webp(data: bytes, exif: bytes) -> bytes:
    """Append an EXIF chunk to a WebP file, unless it has one (RFC 9649, section 2.7).

    Only the extended format can hold EXIF, so a simple file also gets a VP8X header chunk.
    """
    # The first chunk follows 12 bytes of RIFF header, and its payload starts at byte 20. Each
    # branch finds the VP8X flags, the encoded image size, and the chunks to keep.
    first_chunk_type = data[12:16]
    if first_chunk_type == b"VP8X":
        flags = data[20]
        if flags & _WEBP_HAS_EXIF:
            return data
        size = data[24:_WEBP_HEADER_BYTES]
        chunks = data[_WEBP_HEADER_BYTES:]
    else:
        if first_chunk_type == b"VP8 ":  # The lossy format.
            flags = 0
            width, height = struct.unpack_from("<HH", data, 26)
            width &= _WEBP_SIZE_MASK
            height &= _WEBP_SIZE_MASK
        else:  # The lossless format packs width - 1, height - 1 and an alpha bit into one word.
            [bits] = struct.unpack_from("<I", data, 21)
            has_alpha = (bits >> 28) & 1
            flags = _WEBP_HAS_ALPHA if has_alpha else 0
            width = (bits & _WEBP_SIZE_MASK) + 1
            height = ((bits >> 14) & _WEBP_SIZE_MASK) + 1
        size = (width - 1).to_bytes(3, "little") + (height - 1).to_bytes(3, "little")
        chunks = data[12:]

    header = struct.pack("<I", flags | _WEBP_HAS_EXIF) + size
    body = b"WEBPVP8X" + struct.pack("<I", len(header)) + header + chunks
    padding = b"\0" if len(exif) % 2 else b""  # RIFF chunks have an even length.
    body += b"EXIF" + struct.pack("<I", len(exif)) + exif + padding
    return b"RIFF" + struct.pack("<I", len(body)) + body
