"""Statistics of pairs whose motion is known."""

import numpy as np
import pytest
from numpy.typing import NDArray

from nextscale.infra.image.pixels import Pixels
from nextscale.operators.video.flow.motion_statistics import STATISTICS, Pair, measure
from tests.motion_cases import make


@pytest.fixture(scope="module")
def photo() -> Pixels:
    return np.ascontiguousarray(make("tune", "still", 0).now[:256, :256])


def panned(photo: Pixels, dx: int, baseline_s: float) -> Pair:
    first = photo[:, 30:]
    second = np.roll(photo, dx, 1)[:, 30:]
    flow = np.broadcast_to(np.array([dx, 0], np.float32), (*first.shape[:2], 2))
    return Pair(first, second, np.ascontiguousarray(flow), baseline_s)


def circular_variance(flow: NDArray[np.float32]) -> float:
    """Return 1 - |mean of the unit vectors, weighted by length|, as textbooks define it."""
    lengths = np.hypot(flow[..., 0], flow[..., 1]).ravel()
    angles = np.arctan2(flow[..., 1], flow[..., 0]).ravel()
    return float(1 - abs((lengths * np.exp(1j * angles)).sum()) / lengths.sum())


def test_statistics_have_unique_names_that_start_with_their_pair(photo: Pixels) -> None:
    names = [name for name, *_ in STATISTICS]
    assert len(set(names)) == len(names)
    assert all(name.startswith(("short_", "across_")) for name in names)

    # `measure` returns all names in this order, with or without its two pairs.
    assert list(measure(None, None)) == names
    assert list(measure(panned(photo, 4, 0.125), panned(photo, 9, 2.0))) == names


def test_a_missing_pair_leaves_nulls(photo: Pixels) -> None:
    """`measure` takes the short pair first, and the `across` pair second."""
    assert set(measure(None, None).values()) == {None}
    statistics = measure(panned(photo, 4, 0.125), None)
    assert all(value is None for name, value in statistics.items() if name.startswith("across_"))
    statistics = measure(None, panned(photo, 4, 2.0))
    assert all(value is None for name, value in statistics.items() if name.startswith("short_"))


def test_speeds_are_per_second_and_shifts_are_not(photo: Pixels) -> None:
    # The short pair pans by 4 pixels in 0.16 s, and the `across` pair by 9 pixels in 1.5 s.
    statistics = measure(panned(photo, 4, 0.16), panned(photo, 9, 1.5))
    # Lengths are scaled to a short side of 256, and `panned` crops the width to 226.
    scale = 256 / 226
    assert (statistics["short_s"], statistics["across_s"]) == (0.16, 1.5)
    assert statistics["short_speed"] == pytest.approx(4 / 0.16 * scale)
    assert statistics["short_camera_speed"] == pytest.approx(4 / 0.16 * scale, rel=0.01)
    assert statistics["across_shift"] == pytest.approx(9 * scale)
    assert statistics["across_camera_shift"] == pytest.approx(9 * scale, rel=0.01)

    # The camera explains all motion, so no object is found and no detail is lost.
    assert statistics["short_camera_fraction"] == 1
    assert statistics["short_object_fraction"] == statistics["short_object_speed"] == 0
    assert statistics["across_unlike"] == pytest.approx(0, abs=0.1)

    # Keypoints are only matched if much detail is lost.
    assert statistics["across_points"] is None


@pytest.mark.parametrize("seed", range(3))
def test_the_direction_variance_is_the_circular_variance(photo: Pixels, seed: int) -> None:
    rng = np.random.default_rng(seed)
    flow = rng.normal(rng.uniform(-2, 2, 2), 1, (*photo.shape[:2], 2)).astype(np.float32)
    statistics = measure(Pair(photo, photo, flow, 0.125), None)
    assert statistics["short_direction_variance"] == pytest.approx(
        circular_variance(flow), abs=1e-5
    )


def test_zero_flow_has_zero_direction_variance(photo: Pixels) -> None:
    flow = np.zeros((*photo.shape[:2], 2), np.float32)
    assert measure(Pair(photo, photo, flow, 0.125), None)["short_direction_variance"] == 0


def test_keypoints_are_matched_if_the_flow_misses_the_motion(photo: Pixels) -> None:
    # The view pans by 60 pixels in 2 s, but the flow is replaced by zeros.
    pair = panned(photo, 60, 2.0)
    with_zero_flow = Pair(pair.first, pair.second, np.zeros_like(pair.flow), 2.0)
    statistics = measure(None, with_zero_flow)

    # The keypoints align the frames, so that less than 10% of the detail is unmatched.
    assert (statistics["across_points"] or 0) >= 20
    assert (statistics["across_unlike"] or 0) < 0.1


def test_values_are_plain_numbers(photo: Pixels) -> None:
    statistics = measure(panned(photo, 4, 0.125), panned(photo, 9, 2.0))
    assert {type(value) for value in statistics.values()} <= {float, type(None)}
