"""Read TIFFs whose samples Pillow rejects or misinterprets.

Scanners, microscopes and image editors write signed, floating-point and 12-bit samples, separate
planes, grey with transparency, and 16-bit grey in which 0 is white.

Here, a sample is TIFF's term for one channel value of a pixel. Pillow still decompresses the data:
it gets a new header that describes the raw bytes as an 8-bit grey image. NumPy then interprets
these bytes. tifffile could do both steps, but needs imagecodecs (80 MB) for common compressions
such as LZW.
"""

import io
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import ExifTags, Image, TiffImagePlugin, UnidentifiedImageError

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.image.arrays import DecodeError, check_size

TIFF_SIGNATURES = b"II*\0", b"MM\0*", b"II+\0", b"MM\0+"
_Tag = ExifTags.Base
_Tags = TiffImagePlugin.ImageFileDirectory_v2
# Pillow's mode for each photometric interpretation.
_MODES = {0: "L", 1: "L", 2: "RGB", 5: "CMYK", 8: "LAB"}
_ALPHA = {1: "a", 2: "A"}  # Pillow writes "a" for premultiplied alpha, and "A" for straight alpha.
_SEGMENTS = {_Tag.StripOffsets, _Tag.StripByteCounts, _Tag.TileOffsets, _Tag.TileByteCounts}
_LAYOUT = {_Tag.ImageLength, _Tag.RowsPerStrip, _Tag.TileLength, _Tag.Compression, _Tag.FillOrder}
_INFO = {"icc_profile": _Tag.InterColorProfile, "xmp": _Tag.XMLPacket}
_MAX_THUMBNAILS = 100

# These values are defined by the TIFF format.
_BIGTIFF_VERSION = 43
_WHITE_IS_ZERO = 0
_SEPARATE_PLANES = 2
_HORIZONTAL_PREDICTOR = 2
_FLOAT_PREDICTOR = 3
_UNSIGNED = 1
_FLOAT = 3


def open_tiff(data: bytes, max_pixels: int) -> Image.Image:
    """Open the first page of a TIFF that is not a thumbnail, with at most 8 bits per sample.

    Raises DecodeError if a page that needs conversion has more than ``max_pixels``, or if its
    samples have no defined brightness (see `_to_8_bits`).
    """
    file = io.BytesIO(data)
    header_bytes = 16 if _BIGTIFF_VERSION in data[2:4] else 8
    tags = _Tags(data[:header_bytes])
    page = 0
    while True:
        file.seek(tags.next)
        tags.load(file)
        is_thumbnail = tags.get(_Tag.NewSubfileType, 0) & 1
        if not is_thumbnail or not tags.next or page == _MAX_THUMBNAILS:
            break
        page += 1

    bits = max(_tag_values(tags, _Tag.BitsPerSample))
    sample_format = max(_tag_values(tags, _Tag.SampleFormat))
    if sample_format == _UNSIGNED and bits in (1, 2, 4, 8):  # Pillow reads most such files.
        try:
            plain = Image.open(file, formats=["TIFF"])
            plain.seek(page)
            return plain
        except UnidentifiedImageError:
            if _Tag.ImageWidth not in tags:
                raise

    # Pillow cannot read this page correctly, so build the image from its raw channel values.
    photometric = tags.get(_Tag.PhotometricInterpretation, _WHITE_IS_ZERO)
    mode = _MODES.get(photometric)
    if not mode or sample_format > _FLOAT or (sample_format > _UNSIGNED and mode == "LAB"):
        raise DecodeError("unsupported_mode", f"{bits}-bit samples of this TIFF cannot be read")
    check_size(tags[_Tag.ImageWidth], tags[_Tag.ImageLength], max_pixels)
    if mode in ("L", "RGB"):
        mode += _ALPHA.get(_tag_values(tags, _Tag.ExtraSamples, default=0)[0], "")

    dtype_kind = ("u", "i", "f")[sample_format - 1]
    samples = _read_samples(data, tags, bits, dtype_kind)
    pixels = _to_8_bits(samples[..., : Image.getmodebands(mode)])
    if photometric == _WHITE_IS_ZERO:
        pixels[..., 0] ^= 255

    height, width = pixels.shape[:2]
    image = Image.frombytes(mode, (width, height), pixels.tobytes())
    image.format = "TIFF"
    image.getexif()[_Tag.Orientation] = tags.get(_Tag.Orientation)
    image.info |= {name: tags[tag] for name, tag in _INFO.items() if tag in tags}
    image.info["resolution"] = tags.get(_Tag.XResolution, 1), tags.get(_Tag.YResolution, 1)
    return image


def _tag_values(tags: _Tags, tag: int, default: int = 1) -> tuple[int, ...]:
    """Return the values of a TIFF tag as a tuple, even if there is only one."""
    value = tags.get(tag, default)
    return value if isinstance(value, tuple) else (value,)


def _read_samples(data: bytes, tags: _Tags, bits: int, kind: str) -> NDArray[Any]:
    """Decode a TIFF page to its samples [height, width, channels].

    Args:
        data: The bytes of the file.
        tags: The tags of the page.
        bits: The bits per sample. Unusual depths, such as 12, are reduced to uint8.
        kind: NumPy's letter for the sample type: "u", "i" or "f".
    """
    width, height = tags[_Tag.ImageWidth], tags[_Tag.ImageLength]
    num_channels = tags.get(_Tag.SamplesPerPixel, 1)
    num_planes = num_channels if tags.get(_Tag.PlanarConfiguration) == _SEPARATE_PLANES else 1
    tile_width = tags.get(_Tag.TileWidth, width)  # A strip is like a tile of the full width.
    tiles_per_row = ceil_div(width, tile_width)
    channels_per_plane = num_channels // num_planes
    tile_row_bits = tile_width * channels_per_plane * bits

    stored = _decompress(data, tags, num_planes, tiles_per_row, ceil_div(tile_row_bits, 8))
    shape = (num_planes, height, tiles_per_row)
    stored = stored.reshape(*shape, -1)

    sample_bytes = bits // 8
    if bits not in (8, 16, 32, 64):
        # Samples cross byte boundaries. Their 8 most significant bits are sufficient.
        rows = []
        for row in stored.reshape(-1, stored.shape[3]):
            sample_bits = np.unpackbits(row, count=tile_row_bits).reshape(-1, bits)
            rows.append(np.packbits(sample_bits[:, :8], axis=1))
        samples = np.stack(rows)
    elif tags.get(_Tag.Predictor) == _FLOAT_PREDICTOR:
        # A row stores differences of bytes, which are grouped by their significance.
        values = stored.reshape(*shape, -1, channels_per_plane).cumsum(axis=3, dtype=np.uint8)
        values = np.moveaxis(values.reshape(*shape, sample_bytes, -1), 3, -1)
        samples = np.ascontiguousarray(values).view(f">f{sample_bytes}")
    else:
        byte_order = "<" if tags.prefix == b"II" else ">"
        samples = stored.view(f"{byte_order}u{sample_bytes}").astype(f"u{sample_bytes}")
        if tags.get(_Tag.Predictor) == _HORIZONTAL_PREDICTOR:
            samples = samples.reshape(*shape, tile_width, -1).cumsum(axis=3, dtype=samples.dtype)
        samples = samples.view(f"{kind}{sample_bytes}")

    samples = samples.reshape(num_planes, height, -1, channels_per_plane)
    samples = samples[:, :, :width]  # The last tile of a row is padded.
    return np.moveaxis(samples, 0, 2).reshape(height, width, num_channels)


def _decompress(
    data: bytes, tags: _Tags, num_planes: int, tiles_per_row: int, tile_row_bytes: int
) -> NDArray[Any]:
    """Return the uncompressed bytes of a TIFF page, as [planes, height, bytes per row].

    For each plane, a new header is put in front of the file ``data``. It describes the plane as an
    8-bit grey image with one pixel per byte, which Pillow can read.
    """
    header = _Tags()
    header.update({tag: tags[tag] for tag in tags.keys() & _LAYOUT})
    header.update({_Tag.BitsPerSample: 8, _Tag.PhotometricInterpretation: 1})
    header[_Tag.ImageWidth] = tiles_per_row * tile_row_bytes
    if _Tag.TileWidth in tags:
        header[_Tag.TileWidth] = tile_row_bytes

    planes = []
    for plane in range(num_planes):
        for tag in tags.keys() & _SEGMENTS:
            values = _tag_values(tags, tag)
            per_plane = len(values) // num_planes
            header[tag] = values[plane * per_plane : (plane + 1) * per_plane]

        file = io.BytesIO()
        header.save(file)
        # `save` shifts the offsets of strips past the new header, but not the offsets of tiles.
        if _Tag.TileOffsets in tags:
            starts = _tag_values(header, _Tag.TileOffsets)
            header[_Tag.TileOffsets] = tuple(start + file.tell() for start in starts)
            file.seek(0)
            header.save(file)
        file.write(data)

        with Image.open(file, formats=["TIFF"]) as image:
            planes.append(np.asarray(image))
    return np.stack(planes)


def _to_8_bits(stored: NDArray[Any]) -> NDArray[np.uint8]:
    """Scale TIFF samples of any numeric type to uint8.

    Floats must range from 0 to 1. Signed integers cover the full range of their type if any is
    negative, and otherwise its positive half. Raises DecodeError for values that are not a
    brightness.
    """
    if stored.dtype.kind == "f":
        values = np.nan_to_num(stored.astype(np.float32))
        if values.min() < -0.01 or values.max() > 1.01:
            extent = f"from {values.min():g} to {values.max():g}, expected 0 to 1"
            raise DecodeError("unsupported_mode", f"no defined brightness: samples {extent}")
        return np.round(values.clip(0, 1) * 255).astype(np.uint8)

    bits = 8 * stored.dtype.itemsize
    # If even the maximum would become black, the file stores unscaled numbers.
    if bits > 16 and stored.max() >> (bits - 8) == 0:
        raise DecodeError("unsupported_mode", f"{bits}-bit integers have no defined brightness")
    if stored.dtype.kind == "i":
        if stored.min() < 0:
            # Flipping the sign bit maps the signed range to the unsigned range.
            stored = stored.view(f"u{stored.dtype.itemsize}") ^ (1 << (bits - 1))
        else:
            bits -= 1
    # Keep the top 8 bits. Non-negative int8 values have only 7 bits, and are doubled.
    scaled = stored >> (bits - 8) if bits >= 8 else stored << 1
    return scaled.astype(np.uint8)
