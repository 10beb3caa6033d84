"""HDR and wide-gamut colours against the formulas of the standards."""

import numpy as np
import pytest
from numpy.typing import NDArray

from nextscale.infra.image.tone_mapping import HLG, PQ, is_srgb, to_srgb

# This matrix converts from BT.709 to BT.2020 (ITU-R BT.2087, table 2).
TO_2020 = np.array([[0.6274, 0.3293, 0.0433], [0.0691, 0.9195, 0.0114], [0.0164, 0.0880, 0.8956]])
# The tests use the codes of ITU-T H.273. The primaries 1, 9 and 12 are BT.709, BT.2020 and
# Display P3, the transfer function 13 is sRGB, and 2 means unspecified.

COLOURS = np.array([[(x, y, 255 - x) for x in range(0, 256, 15)] for y in range(0, 256, 15)])


def linear(srgb: NDArray[np.int64]) -> NDArray[np.float64]:
    value = srgb / 255
    return np.where(value <= 0.04045, value / 12.92, ((value + 0.055) / 1.055) ** 2.4)


def encode(light: NDArray[np.float64], transfer: int) -> NDArray[np.uint16]:
    """Encode linear BT.2020 light in cd/m2 with the formulas of BT.2100."""
    if transfer == PQ:
        power = (light / 10_000) ** 0.1593017578125
        value = ((0.8359375 + 18.8515625 * power) / (1 + 18.6875 * power)) ** 78.84375
    else:
        luminance = (light / 1000) @ [0.2627, 0.6780, 0.0593]
        scene = light / 1000 * luminance[..., None].clip(1e-9) ** (1 / 1.2 - 1)
        curve = 0.17883277 * np.log((12 * scene - 0.28466892).clip(1e-9)) + 0.55991073
        value = np.where(scene <= 1 / 12, np.sqrt(3 * scene), curve)
    return np.round(value * 65535).astype(np.uint16)


@pytest.mark.parametrize("transfer", [PQ, HLG])
def test_sdr_content_keeps_its_colours(transfer: int) -> None:
    """ITU-R BT.2408: the white of an SDR image is encoded as 203 cd/m2."""
    hdr = encode((linear(COLOURS) @ TO_2020.T).clip(0) * 203, transfer)
    # The code 9 means BT.2020 primaries. With 16 bits, colours are within 2 levels of 255.
    difference = np.abs(to_srgb(hdr, 9, transfer).astype(int) - COLOURS)
    assert difference.max() <= 2

    # With only 8 bits, rounding causes larger errors.
    coarse = to_srgb((hdr >> 8).astype(np.uint8), 9, transfer)
    assert np.abs(coarse.astype(int) - COLOURS).mean() < 4


@pytest.mark.parametrize("transfer", [PQ, HLG])
def test_highlights_are_compressed_and_not_clipped(transfer: int) -> None:
    # The image is a grey ramp from 1 to 950 cd/m2. The code 9 means BT.2020 primaries.
    light = np.geomspace(1, 950, 256)
    hdr = encode(np.repeat(light[None, :, None], 3, axis=2), transfer)
    rgb = to_srgb(hdr, 9, transfer).astype(int)
    # Grey stays grey, and more light never gives a darker pixel.
    assert np.ptp(rgb, axis=-1).max() <= 1
    assert (np.diff(rgb[0, :, 0]) >= 0).all()
    dark, white, bright = (rgb[0, np.searchsorted(light, x), 0] for x in (50, 203, 900))
    # Dark tones follow the sRGB curve with 203 cd/m2 as white, and brighter ones are compressed.
    assert dark == pytest.approx(255 * (1.055 * (50 / 203) ** (1 / 2.4) - 0.055), abs=3)
    assert 225 <= white <= 240
    assert bright >= 253


def test_wide_gamut_colours_without_hdr_are_converted_to_srgb() -> None:
    # Encode the colours with BT.2020 primaries (code 9) and the sRGB curve (code 13).
    light = linear(COLOURS) @ TO_2020.T
    value = np.where(light <= 0.0031308, light * 12.92, 1.055 * light.clip(0) ** (1 / 2.4) - 0.055)
    rgb = to_srgb(np.round(value * 65535).astype(np.uint16), 9, 13)
    assert np.abs(rgb.astype(int) - COLOURS).max() <= 2
    # These are the values of sRGB's red in Display P3 (CSS Color 4, sample code).
    red = np.round(np.array([[[0.9175, 0.2003, 0.1386]]]) * 65535).astype(np.uint16)
    np.testing.assert_allclose(to_srgb(red, 12, 13)[0, 0], [255, 0, 0], atol=2)
    # The primaries 1 are those of sRGB, 12 is Display P3, and 2 means unspecified.
    assert is_srgb(1, 13)
    assert is_srgb(2, 2)
    assert not is_srgb(12, 13)
    assert not is_srgb(1, HLG)
