"""Frames are compared within a scene, across a cut, and during a fade."""

import cv2
import numpy as np
import pytest

from nextscale.infra.image.pixels import Pixels
from nextscale.operators.video.flow.camera_motion import FlowField
from nextscale.operators.video.flow.scene_change import compare_frames, match_points
from tests.motion_cases import make

SIDE = 256


def still(rgb: Pixels) -> FlowField:
    return np.zeros((*rgb.shape[:2], 2), np.float32)


def square(kind: str, seed: int) -> Pixels:
    return np.ascontiguousarray(make("tune", kind, seed).now[:SIDE, :SIDE])


@pytest.fixture(scope="module")
def scene() -> Pixels:
    return square("still", 0)


@pytest.fixture(scope="module")
def other() -> Pixels:
    return square("cut", 2)


def test_a_frame_is_like_itself(scene: Pixels) -> None:
    # `still` is a flow of zeros. `unlike` is the fraction of the detail without a match.
    change = compare_frames(scene, scene, still(scene))
    assert change.unlike == pytest.approx(0, abs=1e-6)
    assert change.contrast == pytest.approx(1)
    assert change.colours == 0

    # More than a fifth of the frame has detail, so the comparison is not trivial.
    assert change.detail > 0.2


def test_two_scenes_are_unlike(scene: Pixels, other: Pixels) -> None:
    for first, second in ((scene, other), (other, scene)):
        change = compare_frames(first, second, still(first))

        # More than 60% of the detail has no match, which is `MotionRule`'s threshold for a cut.
        assert change.unlike > 0.6
        assert change.colours > 0.2


@pytest.mark.parametrize("share", [0.3, 0.5, 0.7])
def test_a_fade_changes_the_contrast_but_not_the_scene(scene: Pixels, share: float) -> None:
    faded = np.rint(scene * share).astype(np.uint8)
    change = compare_frames(scene, faded, still(scene))
    assert change.contrast == pytest.approx(share, abs=0.03)

    # Less than a fifth of the detail is lost, whereas a cut loses more than 60%.
    assert change.unlike < 0.2
    reverse_change = compare_frames(faded, scene, still(scene))
    assert reverse_change.contrast == pytest.approx(1 / share, rel=0.05)


def test_black_and_a_scene_are_unlike(scene: Pixels) -> None:
    black = np.zeros_like(scene)
    assert compare_frames(black, scene, still(scene)).unlike == pytest.approx(1, abs=0.1)

    # The contrast is only measured in matching areas, and there are none.
    assert compare_frames(scene, black, still(scene)).contrast is None
    both_black = compare_frames(black, black, still(black))
    assert (both_black.unlike, both_black.contrast, both_black.colours, both_black.detail) == (
        0,
        None,
        0,
        0,
    )


def test_an_object_that_enters_the_view_does_not_change_the_scene(
    scene: Pixels, other: Pixels
) -> None:
    # The object hides 15% of the frame. A cut would leave over 60% of the detail unmatched.
    covered = scene.copy()
    covered[60:160, 60:160] = other[60:160, 60:160]
    assert compare_frames(scene, covered, still(scene)).unlike < 0.4
    assert compare_frames(covered, scene, still(scene)).unlike < 0.4


def test_a_shifted_view_is_the_same_scene_if_the_flow_explains_the_shift(scene: Pixels) -> None:
    # The content moves 40 pixels to the right. `unlike` is the fraction of unmatched detail.
    first = scene[:, 40:]
    second = scene[:, :-40]
    true_flow = still(first) + np.array([40, 0], np.float32)
    assert compare_frames(first, second, still(first)).unlike > 0.3
    assert compare_frames(first, second, true_flow).unlike == pytest.approx(0, abs=0.01)
    # With zero flow as an alternative, the strip that left the view is compared in place.
    lost_fraction = 40 / first.shape[1]
    assert compare_frames(first, second, still(first), true_flow).unlike == pytest.approx(
        lost_fraction, abs=0.05
    )


def test_keypoints_recover_a_zoom_and_a_rotation(scene: Pixels) -> None:
    # The frame is rotated by 25 degrees and zoomed by 1.4 about its centre.
    matrix = cv2.getRotationMatrix2D((128, 128), 25, 1.4)
    turned = np.asarray(cv2.warpAffine(scene, matrix, (SIDE, SIDE)), np.uint8)
    num_points, flow = match_points(scene, turned)
    assert num_points >= 20
    assert flow is not None

    # The true flow is each pixel's new position minus its old one. It is met within 3 pixels.
    rows, columns = np.mgrid[:SIDE, :SIDE]
    truth = np.stack([columns, rows, np.ones_like(rows)], 2) @ matrix.T
    truth -= np.stack([columns, rows], 2)
    assert np.abs(flow - truth).max() < 3
    assert compare_frames(scene, turned, flow).unlike < 0.2


def test_few_keypoints_of_two_scenes_match(scene: Pixels, other: Pixels) -> None:
    # `match_points` returns the number of matching keypoints, and the flow that they imply.
    assert match_points(scene, other)[0] < 20


@pytest.mark.parametrize("value", [0, 128])
def test_a_plain_frame_has_no_matching_keypoints(scene: Pixels, value: int) -> None:
    flat = np.full_like(scene, value)

    # The result is the number of matching keypoints, and the flow that they imply.
    assert match_points(flat, scene) == (0, None)
    assert match_points(scene, flat) == (0, None)
    assert match_points(flat, flat) == (0, None)
