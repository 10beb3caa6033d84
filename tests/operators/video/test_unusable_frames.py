"""Fades and frames of one colour are found, but dark scenes and small subjects are usable."""

from pathlib import Path

import numpy as np
import pytest

from nextscale.infra.image.pixels import Pixels, decode
from nextscale.infra.video.frames import Frame
from nextscale.operators.video.unusable_frames import find_unusable


@pytest.fixture(scope="module")
def photo(photos: Path) -> Pixels:
    return decode((photos / "china.jpg").read_bytes(), 256).rgb


def pan(photo: Pixels, opacity: float, change_per_s: float = 0.0, background: int = 0) -> Frame:
    """Return a frame of a pan that is blended with a plain background."""
    contrast = photo.astype(float) - background
    rgb = background + opacity * contrast[:, :-4]
    partner = background + (opacity + change_per_s / 8) * contrast[:, 4:]
    return Frame(0.0, rgb.astype(np.uint8), 0.125, partner.astype(np.uint8))


@pytest.mark.parametrize("background", [0, 255])
@pytest.mark.parametrize("change_per_s", [1.0, 0.3, -0.3])
def test_fades_are_found(photo: Pixels, background: int, change_per_s: float) -> None:
    # Frame 0 is fully opaque. Frame 1 is half blended with the background, and still changing.
    frames = [pan(photo, 1.0), pan(photo, 0.5, change_per_s, background)]
    assert find_unusable(frames) == {1: "the frame is part of a fade"}


def test_a_dark_scene_and_the_end_of_a_fade_are_usable(photo: Pixels) -> None:
    # The frames have full opacity, a constant 15%, and 90% that rises by 0.5 per second.
    assert not find_unusable([pan(photo, 1.0), pan(photo, 0.15), pan(photo, 0.9, 0.5)])


def test_a_noisy_sky_has_one_colour_unless_it_shows_a_small_subject() -> None:
    sky = np.random.default_rng(0).normal((90, 140, 220), 4, (384, 680, 3)).astype(np.uint8)
    with_bird = sky.copy()
    with_bird[100:106, 200:210] = 30

    # Frame 0 was not decoded. The result maps the index of each unusable frame to the reason.
    frames = [Frame(None, None), Frame(2.0, sky), Frame(4.0, with_bird)]
    assert find_unusable(frames) == {1: "the frame has one colour"}
