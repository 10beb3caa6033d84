"""Camera motion is fitted to synthetic flows with known cameras, objects and noise."""

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels
from nextscale.operators.video.flow.camera_motion import FlowField, find_moving, fit_camera, lengths
from nextscale.operators.video.flow.optical_flow import Flow
from tests.motion_cases import make

HEIGHT, WIDTH = 192, 256
ROWS, COLUMNS = np.mgrid[:HEIGHT, :WIDTH].astype(np.float64)
X, Y = COLUMNS - (WIDTH - 1) / 2, ROWS - (HEIGHT - 1) / 2


def field(u: NDArray[np.float64], v: NDArray[np.float64]) -> FlowField:
    return np.stack([u + 0 * X, v + 0 * X], 2).astype(np.float32)


def similarity(dx: float, dy: float, zoom: float, turn: float) -> FlowField:
    return field(dx + zoom * X - turn * Y, dy + zoom * Y + turn * X)


def box(top: int, left: int, height: int, width: int) -> NDArray[np.bool_]:
    mask = np.zeros((HEIGHT, WIDTH), np.bool_)
    mask[top : top + height, left : left + width] = True
    return mask


def shifted(rgb: Pixels, dx: int, dy: int) -> Pixels:
    return np.roll(rgb, (dy, dx), (0, 1))


@settings(max_examples=20, deadline=None)
@given(st.floats(-30, 30), st.floats(-30, 30), st.floats(-0.08, 0.08), st.floats(-0.08, 0.08))
def test_an_exact_similarity_transform_is_recovered(
    dx: float, dy: float, zoom: float, turn: float
) -> None:
    """The shifts `dx` and `dy` are in pixels. The residual is the flow that is left unexplained."""
    flow = similarity(dx, dy, zoom, turn)
    camera = fit_camera(flow)

    # Every pixel follows the camera, whose flow is accurate to a twentieth of a pixel.
    assert camera.inliers == 1
    assert np.abs(camera.flow - flow).max() < 0.05
    np.testing.assert_allclose(camera.flow + camera.residual, flow, atol=1e-4)


@pytest.mark.parametrize("at", [(0, 0), (60, 100), (100, 140)])
def test_an_object_that_covers_a_third_of_the_frame_does_not_bias_the_fit(
    at: tuple[int, int],
) -> None:
    rng = np.random.default_rng(3)

    # The camera shifts by (4, -2) pixels, zooms by 2% and rotates by 0.01 radians.
    truth = similarity(4, -2, 0.02, 0.01)
    flow = truth + rng.normal(0, 0.1, truth.shape).astype(np.float32)

    # An object of 110 x 150 pixels, with its top left corner `at`, moves by another (7, 5).
    object_mask = box(*at, 110, 150)
    flow[object_mask] += np.array([7, 5], np.float32)
    camera = fit_camera(flow)

    # A fit that averaged the object in would be off by several pixels.
    assert np.abs(camera.flow - truth).max() < 0.4
    assert camera.inliers == pytest.approx(1 - object_mask.mean(), abs=0.03)
    assert camera.residual[object_mask].mean(0) == pytest.approx([7, 5], abs=0.4)


def test_noise_alone_is_a_camera_at_rest() -> None:
    flow = np.random.default_rng(0).normal(0, 0.1, (HEIGHT, WIDTH, 2)).astype(np.float32)
    camera = fit_camera(flow)
    # A similarity transform has four parameters: two shifts, zoom and rotation.
    assert len(camera.parameters) == 4

    # The fitted motion stays below the noise of 0.1 pixels, and most pixels agree with it.
    assert np.abs(camera.flow).max() < 0.08
    assert camera.inliers > 0.9


def test_a_tilted_plane_needs_eight_parameters() -> None:
    # The quadratic terms come from perspective, which a similarity transform cannot express.
    flow = field(3 + 0.03 * X + 1e-4 * X * X, 0.01 * Y + 1e-4 * X * Y)
    camera = fit_camera(flow)
    assert len(camera.parameters) == 8
    assert np.abs(camera.residual).max() < 0.1

    # A plain shift and zoom still gets only four parameters.
    assert len(fit_camera(similarity(3, 0, 0.03, 0)).parameters) == 4


def test_the_same_flow_gives_the_same_camera() -> None:
    flow = np.random.default_rng(1).normal(0, 5, (HEIGHT, WIDTH, 2)).astype(np.float32)
    first = fit_camera(flow)
    second = fit_camera(flow.copy())
    assert first.parameters == second.parameters
    assert np.array_equal(first.flow, second.flow)


@pytest.mark.parametrize("shape", [(8, 8), (8, 64), (64, 8), (1, 1)])
def test_a_flow_of_few_pixels_has_a_finite_residual(shape: tuple[int, int]) -> None:
    camera = fit_camera(np.full((*shape, 2), 2, np.float32))
    assert camera.residual.shape == (*shape, 2)
    assert np.isfinite(camera.residual).all()


@pytest.fixture(scope="module")
def photo() -> Pixels:
    return np.ascontiguousarray(make("tune", "still", 0).now[:HEIGHT, :WIDTH])


@pytest.fixture(scope="module")
def thing() -> Pixels:
    return np.ascontiguousarray(make("tune", "still", 1).now[:HEIGHT, :WIDTH])


Composer = Callable[[int, int], tuple[Pixels, Pixels, FlowField]]


@pytest.fixture(scope="module")
def compose(photo: Pixels, thing: Pixels) -> Composer:
    """A 40 x 40 patch moves by (dx, 2) and the view by (5, 0). Return both frames and the flow."""

    def create_frames(left: int, dx: int) -> tuple[Pixels, Pixels, FlowField]:
        before = box(80, left, 40, 40)
        after = box(82, left + dx, 40, 40)
        first = np.where(before[..., None], thing, photo)
        second = np.where(after[..., None], shifted(thing, dx, 2), shifted(photo, 5, 0))
        flow = np.broadcast_to(np.array([5, 0], np.float32), (HEIGHT, WIDTH, 2)).copy()
        flow[before] = (dx, 2)
        return first, second, flow

    return create_frames


def test_the_area_and_the_speed_of_a_moving_object_are_measured(compose: Composer) -> None:
    # A patch of 40 x 40 pixels at x = 100 moves by (-6, 2), while the view moves by (5, 0).
    first, second, flow = compose(100, -6)
    motion = find_moving(first, second, flow, fit_camera(flow))
    assert motion.fraction == pytest.approx(40 * 40 / (HEIGHT * WIDTH), rel=0.25)
    # Relative to the view, the patch moves by (-6, 2) - (5, 0) = (-11, 2).
    assert motion.length == pytest.approx(np.hypot(11, 2), rel=0.1)


def test_flow_between_identical_images_is_treated_as_noise(photo: Pixels) -> None:
    flow = np.zeros((HEIGHT, WIDTH, 2), np.float32)
    flow[box(50, 50, 40, 40)] = (6, 0)  # The flow reports motion, but nothing moves.
    motion = find_moving(photo, photo, flow, fit_camera(flow))
    assert (motion.fraction, motion.length, motion.changed) == (0, 0, 0)


def test_faint_blocks_that_compression_leaves_in_place_are_not_objects(photo: Pixels) -> None:
    """A block that does not follow the view only counts as an object at full contrast."""
    block = box(80, 100, 40, 40)

    # The view moves 3 pixels to the right, but the block stays in place.
    flow = field(3 + 0 * X, 0 * X)
    flow[block] = 0

    # `share` is the fraction of the frame that is expected to count as an object.
    for contrast, share in ((0.2, 0), (1, block.mean())):
        view = (128 + contrast * (photo - 128.0)).astype(np.uint8)
        second = np.where(block[..., None], view, shifted(view, 3, 0))
        motion = find_moving(view, second, flow, fit_camera(flow))
        assert motion.fraction == pytest.approx(share, rel=0.25)


def test_an_object_that_jumps_too_far_for_the_flow_counts_as_a_change(
    photo: Pixels, thing: Pixels
) -> None:
    # A patch of 40 x 40 pixels, or 3% of the frame, jumps while the flow reports no motion.
    first = np.where(box(40, 30, 40, 40)[..., None], thing, photo)
    second = np.where(box(120, 180, 40, 40)[..., None], thing, photo)
    still = np.zeros((HEIGHT, WIDTH, 2), np.float32)
    motion = find_moving(first, second, still, fit_camera(still))
    assert motion.fraction == 0
    assert motion.changed > 0.02


def test_flicker_and_noise_do_not_count_as_motion(photo: Pixels) -> None:
    rng = np.random.default_rng(0)

    # The second frame is 6% brighter and noisy, and the flow is only noise.
    second = np.clip(photo * 1.06 + rng.normal(0, 6, photo.shape), 0, 255).astype(np.uint8)
    flow = rng.normal(0, 0.2, (HEIGHT, WIDTH, 2)).astype(np.float32)
    motion = find_moving(photo, second, flow, fit_camera(flow))
    assert (motion.fraction, motion.changed) == (0, 0)


def test_content_that_enters_at_the_border_is_not_a_change(photo: Pixels, thing: Pixels) -> None:
    second = shifted(photo, 5, 0)
    second[:, -4:] = 255 - thing[:, -4:]
    second[:, :5] = thing[:, :5]
    flow = field(5 + 0 * X, 0 * X)
    assert find_moving(photo, second, flow, fit_camera(flow)).changed == 0


def test_a_rotation_is_recovered_from_computed_flow() -> None:
    # `make` renders the frames of a rotating camera, from a set of photos and a seed.
    case = make("tune", "rotation", 1)
    (flow,) = Flow(method="dis").flow([(case.now, case.after)])
    assert flow is not None
    camera = fit_camera(flow)
    assert camera.inliers > 0.8
    # A rotation about the centre has almost no shift and no zoom.
    dx, dy, zoom, turn = camera.parameters[:4]
    assert abs(turn) > 10 * max(abs(dx), abs(dy), abs(zoom))


def test_lengths_do_not_depend_on_the_memory_address() -> None:
    for flow in np.random.default_rng(0).normal(size=(20, 9, 25, 2)).astype(np.float32):
        results = [lengths(flow) for _ in range(8)]  # Each result has another address.
        assert len({result.tobytes() for result in results}) == 1
        np.testing.assert_allclose(results[0], np.linalg.norm(flow, axis=2), rtol=1e-6)
