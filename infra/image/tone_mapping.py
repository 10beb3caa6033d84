"""Convert HDR and wide-gamut colours to sRGB.

Colours are described by the code points of ITU-T H.273, which AVIF, PNG (cICP) and videos share.
HDR images contain light that is brighter than white paper. ITU-R BT.2408 places this reference
white at 203 cd/m2, which becomes the white of the sRGB image.
"""

from functools import cache

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.lazy_modules import cv2

# The code points of the two HDR transfer functions: perceptual quantizer and hybrid log-gamma.
PQ = 16
HLG = 18
_GAMMA_BY_TRANSFER = {4: 2.2, 5: 2.8, 8: 1.0}  # These transfer functions are plain powers.

_WHITE_NITS = 203.0  # The reference white. One nit is 1 cd/m2.
_HLG_PEAK_NITS = 1000.0  # The peak of the reference display in BT.2100.
_CLIPPED_FRACTION = 0.005  # The brightest pixels, such as reflections, may be clipped.

_BLOCK_PIXELS = 1 << 18  # Images are converted in blocks, because floats need much memory.

Primaries = tuple[tuple[float, float], ...]
"""Chromaticities (x, y) of red, green and blue."""

SRGB: Primaries = (0.640, 0.330), (0.300, 0.600), (0.150, 0.060)
# The wide-gamut primaries by code point. All other primaries are close to sRGB.
_WIDE_GAMUTS: dict[int, Primaries] = {
    9: ((0.708, 0.292), (0.170, 0.797), (0.131, 0.046)),  # BT.2020
    11: ((0.680, 0.320), (0.265, 0.690), (0.150, 0.060)),  # P3
    12: ((0.680, 0.320), (0.265, 0.690), (0.150, 0.060)),  # Display P3
}
_D65 = 0.3127, 0.3290


def is_srgb(primaries: int, transfer: int) -> bool:
    """Return whether pixels with these code points can be used as sRGB without a conversion."""
    has_other_curve = transfer in (PQ, HLG) or transfer in _GAMMA_BY_TRANSFER
    return primaries not in _WIDE_GAMUTS and not has_other_curve


def to_srgb(
    rgb: NDArray[np.uint8] | NDArray[np.uint16], primaries: int, transfer: int
) -> NDArray[np.uint8]:
    """Convert HDR or wide-gamut pixels to 8-bit sRGB.

    If the image is not brighter than the reference white, it keeps its brightness. Otherwise,
    highlights are compressed as in ITU-R BT.2390-10, section 5.1.4.

    Args:
        rgb: Full-range pixels [h, w, 3], with 8 or 16 bits per channel.
        primaries: The H.273 code point of the colour primaries.
        transfer: The H.273 code point of the transfer function.
    """
    # A subsample is enough to find the peak brightness.
    step = max(1, round((rgb.shape[0] * rgb.shape[1] / _BLOCK_PIXELS) ** 0.5))
    curve = _highlight_curve(_display_light(rgb[::step, ::step], transfer), transfer)
    matrix = srgb_matrix(_WIDE_GAMUTS.get(primaries, SRGB))

    srgb = np.empty(rgb.shape, np.uint8)
    block_rows = max(1, _BLOCK_PIXELS // rgb.shape[1])
    for top in range(0, len(rgb), block_rows):
        light = _display_light(rgb[top : top + block_rows], transfer)
        if curve is not None:
            light *= np.interp(light.max(axis=-1), *curve).astype(np.float32)[..., None]
        light = np.asarray(cv2.transform(light, matrix), np.float32)
        quantized = (light.clip(0, 1) * 65535 + 0.5).astype(np.uint16)
        srgb[top : top + block_rows] = srgb_values()[quantized]
    return srgb


def _display_light(
    rgb: NDArray[np.uint8] | NDArray[np.uint16], transfer: int
) -> NDArray[np.float32]:
    """Convert pixels [h, w, 3] to the linear light of a display, where reference white is 1."""
    light = _light_table(transfer, np.iinfo(rgb.dtype).max)[rgb]
    if transfer == HLG:  # BT.2100 applies a gamma of 1.2 to the luminance of the scene.
        luminance = light @ np.array([0.2627, 0.6780, 0.0593], np.float32)
        light *= (_HLG_PEAK_NITS / _WHITE_NITS) * luminance[..., None] ** np.float32(0.2)
    return light


def _highlight_curve(
    light: NDArray[np.float32], transfer: int
) -> tuple[NDArray[np.float64], NDArray[np.float64]] | None:
    """Return the tone curve that compresses an HDR image's highlights (ITU-R BT.2390).

    ``light`` is the image's linear light [h, w, 3]. The curve consists of two arrays for
    `np.interp`: the light of a pixel's brightest channel, and the factor for this pixel. Returns
    None if no compression is needed.
    """
    peak = float(np.quantile(light.max(axis=-1), 1 - _CLIPPED_FRACTION))
    if transfer not in (PQ, HLG) or peak <= 1.0:
        return None

    # The curve works on perceptual (PQ) values, which are scaled so that the image's peak is 1.
    peak_pq = _to_pq(np.array(peak * _WHITE_NITS))
    white = _to_pq(np.array(_WHITE_NITS)) / peak_pq
    # Values below the knee stay unchanged. Above it, a Hermite spline maps the peak to white.
    knee = 1.5 * white - 0.5
    values = np.linspace(0, 1, 1024)
    t = ((values - knee) / (1 - knee)).clip(0)
    spline = (
        (2 * t**3 - 3 * t**2 + 1) * knee
        + (t**3 - 2 * t**2 + t) * (1 - knee)
        + (3 * t**2 - 2 * t**3) * white
    )

    before = _from_pq(values * peak_pq)
    after = _from_pq(np.where(values < knee, values, spline) * peak_pq)
    factor = np.divide(after, before, out=np.ones_like(after), where=before > 0)
    return before / _WHITE_NITS, factor


@cache
def _light_table(transfer: int, max_value: int) -> NDArray[np.float32]:
    """Return a lookup table from the pixel values 0 to ``max_value`` to linear light.

    Light is relative to the reference white, except for HLG, where it is the scene's light.
    """
    value = np.arange(max_value + 1) / max_value
    if transfer == PQ:
        light = _from_pq(value) / _WHITE_NITS
    elif transfer == HLG:  # The constants are from BT.2100.
        a = 0.17883277
        b = 0.28466892
        c = 0.55991073
        light = np.where(value <= 0.5, value**2 / 3, (np.exp((value - c) / a) + b) / 12)
    elif transfer in _GAMMA_BY_TRANSFER:
        light = value ** _GAMMA_BY_TRANSFER[transfer]
    else:  # BT.709 and similar curves are treated as sRGB, as in all SDR images.
        light = np.where(value <= 0.04045, value / 12.92, ((value + 0.055) / 1.055) ** 2.4)
    return light.astype(np.float32)


@cache
def srgb_values() -> NDArray[np.uint8]:
    """Return a lookup table from 16-bit linear light to 8-bit sRGB (IEC 61966-2-1)."""
    light = np.arange(65536) / 65535
    value = np.where(light <= 0.0031308, light * 12.92, 1.055 * light ** (1 / 2.4) - 0.055)
    return np.round(value * 255).astype(np.uint8)


# The constants of the PQ curve (SMPTE ST 2084).
_M1 = 2610 / 16384
_M2 = 2523 / 32
_C1 = 3424 / 4096
_C2 = 2413 / 128
_C3 = 2392 / 128


def _from_pq(value: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the light in cd/m2 of PQ values in 0..1 (SMPTE ST 2084)."""
    power = value ** (1 / _M2)
    return 10_000 * (np.maximum(power - _C1, 0) / (_C2 - _C3 * power)) ** (1 / _M1)


def _to_pq(light: NDArray[np.float64]) -> NDArray[np.float64]:
    """Encode light in cd/m2 as PQ values in 0..1 (SMPTE ST 2084)."""
    power = (light / 10_000) ** _M1
    return ((_C1 + _C2 * power) / (1 + _C3 * power)) ** _M2


def srgb_matrix(primaries: Primaries) -> NDArray[np.float64]:
    """Return the matrix [3, 3] from linear RGB with these primaries to linear sRGB."""
    return np.linalg.inv(_to_xyz(SRGB)) @ _to_xyz(primaries)


def _to_xyz(primaries: Primaries) -> NDArray[np.float64]:
    """Return the matrix [3, 3] from linear RGB with white D65 to XYZ."""
    xyz = np.array([(x / y, 1, (1 - x - y) / y) for x, y in (*primaries, _D65)]).T
    colours = xyz[:, :3]
    white = xyz[:, 3]
    return colours * np.linalg.solve(colours, white)  # Scale the primaries to add up to white.
