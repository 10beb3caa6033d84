"""Convert HDR and wide-gamut colours to sRGB.

Colours are described by the code points of ITU-T H.273, which AVIF, PNG (cICP) and videos share.
HDR images contain light that is brighter than white paper. ITU-R BT.2408 places this reference
white at 203 cd/m2, which becomes the white of the sRGB image.
"""

from functools import cache

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.lazy_modules import cv2

PQ, HLG = 16, 18
"""Transfer characteristics of HDR."""

_WHITE = 203.0  # cd/m2
_HLG_PEAK = 1000.0  # cd/m2, of the reference display in BT.2100
_CLIPPED = 0.005  # share of the pixels whose highlights may be lost, such as reflections

_BLOCK = 1 << 18  # pixels

Primaries = tuple[tuple[float, float], ...]
"""Chromaticities (x, y) of red, green and blue."""

SRGB: Primaries = (0.640, 0.330), (0.300, 0.600), (0.150, 0.060)
# All others are close to those of sRGB.
_WIDE: dict[int, Primaries] = {
    9: ((0.708, 0.292), (0.170, 0.797), (0.131, 0.046)),  # BT.2020
    11: ((0.680, 0.320), (0.265, 0.690), (0.150, 0.060)),  # P3
    12: ((0.680, 0.320), (0.265, 0.690), (0.150, 0.060)),  # Display P3
}
_D65 = 0.3127, 0.3290


def is_srgb(primaries: int, transfer: int) -> bool:
    """Return whether pixels with these code points can be used as sRGB without a conversion."""
    return primaries not in _WIDE and transfer not in (PQ, HLG, 4, 5, 8)


def to_srgb(
    rgb: NDArray[np.uint8] | NDArray[np.uint16], primaries: int, transfer: int
) -> NDArray[np.uint8]:
    """Convert [h, w, 3] in full range, 8 or 16 bits per channel, to sRGB.

    Light up to the reference white keeps its brightness if the image is not brighter. Otherwise,
    highlights are compressed as in ITU-R BT.2390-10, section 5.1.4.
    """
    step = max(1, round((rgb.shape[0] * rgb.shape[1] / _BLOCK) ** 0.5))
    curve = _highlight_curve(_display_light(rgb[::step, ::step], transfer), transfer)
    matrix = srgb_matrix(_WIDE.get(primaries, SRGB))
    srgb = np.empty(rgb.shape, np.uint8)
    rows = max(1, _BLOCK // rgb.shape[1])  # at once, because the light needs much memory
    for top in range(0, len(rgb), rows):
        light = _display_light(rgb[top : top + rows], transfer)
        if curve is not None:
            light *= np.interp(light.max(axis=-1), *curve).astype(np.float32)[..., None]
        light = np.asarray(cv2.transform(light, matrix), np.float32)
        steps = (light.clip(0, 1) * 65535 + 0.5).astype(np.uint16)
        srgb[top : top + rows] = srgb_values()[steps]
    return srgb


def _display_light(
    rgb: NDArray[np.uint8] | NDArray[np.uint16], transfer: int
) -> NDArray[np.float32]:
    """Return the linear light of a display [h, w, 3], relative to the reference white."""
    light = _light(transfer, np.iinfo(rgb.dtype).max)[rgb]
    if transfer == HLG:  # BT.2100: a brighter scene has more contrast
        luminance = light @ np.array([0.2627, 0.6780, 0.0593], np.float32)
        light *= (_HLG_PEAK / _WHITE) * luminance[..., None] ** np.float32(0.2)
    return light


def _highlight_curve(
    light: NDArray[np.float32], transfer: int
) -> tuple[NDArray[np.float64], NDArray[np.float64]] | None:
    """Return a factor for each brightness of a pixel's brightest channel, or None for no change."""
    peak = float(np.quantile(light.max(axis=-1), 1 - _CLIPPED))
    if transfer not in (PQ, HLG) or peak <= 1.0:
        return None
    largest = _to_pq(np.array(peak * _WHITE))
    white = _to_pq(np.array(_WHITE)) / largest
    knee = 1.5 * white - 0.5
    values = np.linspace(0, 1, 1024)
    t = ((values - knee) / (1 - knee)).clip(0)
    spline = (
        (2 * t**3 - 3 * t**2 + 1) * knee
        + (t**3 - 2 * t**2 + t) * (1 - knee)
        + (3 * t**2 - 2 * t**3) * white
    )
    before = _from_pq(values * largest)
    after = _from_pq(np.where(values < knee, values, spline) * largest)
    factor = np.divide(after, before, out=np.ones_like(after), where=before > 0)
    return before / _WHITE, factor


@cache
def _light(transfer: int, largest: int) -> NDArray[np.float32]:
    """Return the light of each value from 0 to ``largest``, relative to the reference white."""
    value = np.arange(largest + 1) / largest
    if transfer == PQ:
        light = _from_pq(value) / _WHITE
    elif transfer == HLG:  # BT.2100, light of the scene
        a, b, c = 0.17883277, 0.28466892, 0.55991073
        light = np.where(value <= 0.5, value**2 / 3, (np.exp((value - c) / a) + b) / 12)
    elif transfer in (4, 5, 8):
        light = value ** {4: 2.2, 5: 2.8, 8: 1.0}[transfer]
    else:  # BT.709 and similar curves are used as sRGB, as in all SDR images
        light = np.where(value <= 0.04045, value / 12.92, ((value + 0.055) / 1.055) ** 2.4)
    return light.astype(np.float32)


@cache
def srgb_values() -> NDArray[np.uint8]:
    """Return the sRGB value (IEC 61966-2-1) of light in 65,536 steps."""
    light = np.arange(65536) / 65535
    value = np.where(light <= 0.0031308, light * 12.92, 1.055 * light ** (1 / 2.4) - 0.055)
    return np.round(value * 255).astype(np.uint8)


_M1, _M2 = 2610 / 16384, 2523 / 32
_C1, _C2, _C3 = 3424 / 4096, 2413 / 128, 2392 / 128


def _from_pq(value: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the light in cd/m2 of PQ values in 0..1 (SMPTE ST 2084)."""
    power = value ** (1 / _M2)
    return 10_000 * (np.maximum(power - _C1, 0) / (_C2 - _C3 * power)) ** (1 / _M1)


def _to_pq(light: NDArray[np.float64]) -> NDArray[np.float64]:
    power = (light / 10_000) ** _M1
    return ((_C1 + _C2 * power) / (1 + _C3 * power)) ** _M2


def srgb_matrix(primaries: Primaries) -> NDArray[np.float64]:
    """Return the matrix [3, 3] from linear RGB with these primaries to linear sRGB."""
    return np.linalg.inv(_to_xyz(SRGB)) @ _to_xyz(primaries)


def _to_xyz(primaries: Primaries) -> NDArray[np.float64]:
    """Return the matrix [3, 3] from linear RGB with white D65 to XYZ."""
    xyz = np.array([(x / y, 1, (1 - x - y) / y) for x, y in (*primaries, _D65)]).T
    return xyz[:, :3] * np.linalg.solve(xyz[:, :3], xyz[:, 3])
