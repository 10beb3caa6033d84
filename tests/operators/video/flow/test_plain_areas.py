"""Scenes with a plain wall and the noise of a sensor, whose motion is known."""

import cv2
import numpy as np
import pytest
from skimage import data

from nextscale.operators.video.flow.motion_classes import MotionRule
from nextscale.operators.video.flow.motion_statistics import Pair
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.operators.video.motion import mean_length

HEIGHT, WIDTH, STEP = 256, 320, 3  # pixels; STEP is the motion in 1/8 s
SIDE = 120  # of the square
# What is in front of the wall, the class, and the share of the frame that moves.
SCENES = {
    "nothing": ("static", 0),
    "still ground": ("static", 0),
    "still square": ("static", 0),
    "panned ground": ("camera", 1),
    "moving square": ("object", SIDE**2 / (HEIGHT * WIDTH)),
    "moving photo": ("object", SIDE**2 / (HEIGHT * WIDTH)),
    "still ground, moving square": ("object", SIDE**2 / (HEIGHT * WIDTH)),
}


def film(scene, step, noise=2.5):
    """Return the frame at this multiple of 1/8 s."""
    frame = np.full((HEIGHT, WIDTH, 3), 170.0)
    shift = STEP * step
    if "ground" in scene:
        left = 100 + shift * ("panned" in scene)
        frame[-70:] = data.coffee()[200:270, left : left + WIDTH]
    if "square" in scene or "photo" in scene:
        left = 100 + shift * ("moving" in scene)
        photo = data.coffee()[100 : 100 + SIDE, 200 : 200 + SIDE]
        frame[40 : 40 + SIDE, left : left + SIDE] = photo if "photo" in scene else (150, 60, 60)
    grain = np.random.default_rng([0, step + 16]).normal(0, noise, (HEIGHT, WIDTH, 1))
    _, file = cv2.imencode(".jpg", (frame + grain).clip(0, 255).astype(np.uint8))
    return cv2.imdecode(file, cv2.IMREAD_COLOR)


@pytest.mark.parametrize("scene", SCENES)
@pytest.mark.parametrize(
    "method",
    [
        "dis",
        pytest.param("raft_small", marks=pytest.mark.integration),
    ],
)
def test_only_real_motion_counts(scene, method):
    # A step is 1/8 s, so step -16 is two seconds earlier.
    before, now, after = (film(scene, step) for step in (-16, 0, 1))
    short, across = Flow(method=method).flow([(now, after), (before, now)])

    # The fraction `share` of the frame moves by `STEP` pixels, and the rest is at rest.
    class_, share = SCENES[scene]
    assert mean_length(short) == pytest.approx(STEP * share, rel=0.4, abs=0.05)
    verdict = MotionRule().classify(Pair(now, after, short, 0.125), Pair(before, now, across, 2))
    assert verdict.class_ == class_, verdict.evidence
    if class_ == "static":  # Frames are selected by this distance.
        assert mean_length(across) < 0.05


@pytest.mark.parametrize("noise", [0.5, 1, 5, 8])
def test_sensor_noise_of_any_level_is_not_motion(noise):
    (flow,) = Flow(method="dis").flow([tuple(film("still ground", i, noise) for i in (0, 1))])
    # The frames are 1/8 s apart, so this is the speed in pixels per second.
    assert 8 * mean_length(flow) < 1
