"""Flow of images moved by known amounts, and invalid settings."""

import pickle
from collections.abc import Iterator
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch

from nextscale.infra.image.pixels import Pixels, decode
from nextscale.operators.video.flow.optical_flow import Flow, FlowField

SMALL = Flow(short_side=128)


@pytest.fixture(scope="module", autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture(scope="module")
def photo(photos: Path) -> Pixels:
    return decode((photos / "china.jpg").read_bytes(), 400).rgb


def moved(rgb: Pixels, dx: int, dy: int, height: int, width: int) -> tuple[Pixels, Pixels]:
    """Two windows of an image; its points go by (dx, dy) from the first to the second."""
    top, left = (rgb.shape[0] - height) // 2, (rgb.shape[1] - width) // 2
    first = rgb[top : top + height, left : left + width]
    second = rgb[top - dy : top - dy + height, left - dx : left - dx + width]
    return np.ascontiguousarray(first), np.ascontiguousarray(second)


def error(flow: FlowField | None, dx: float, dy: float) -> float:
    """Mean end-point error in pixels, without the border, which may have gone out of sight."""
    assert flow is not None
    inner = flow[16:-16, 16:-16]
    return float(np.hypot(inner[..., 0] - dx, inner[..., 1] - dy).mean())


def test_raft_finds_known_shifts(photo: Pixels) -> None:
    shifts = [(0, 0), (2, 1), (7, -4), (-16, 12)]
    flows = Flow().flow([moved(photo, dx, dy, 256, 320) for dx, dy in shifts])
    for flow, (dx, dy) in zip(flows, shifts, strict=True):
        assert flow is not None
        assert flow.shape == (256, 320, 2)
        assert flow.dtype == np.float32

        # The mean error of the flow is below a quarter of a pixel.
        assert error(flow, dx, dy) < 0.25, (dx, dy)


def test_dis_finds_a_small_shift(photo: Pixels) -> None:
    estimator = Flow(method="dis")
    for dx, dy in ((0, 0), (2, 1), (-2, 2)):
        (flow,) = estimator.flow([moved(photo, dx, dy, 256, 320)])
        assert flow is not None
        # The median is used, because DIS finds no motion in the plain sky.
        assert np.median(np.hypot(flow[..., 0] - dx, flow[..., 1] - dy)) < 0.1


def test_raft_large_from_a_weights_file_is_more_accurate_than_raft_small(
    photo: Pixels, assets: Path
) -> None:
    path = assets / "weights/raft_large_sintel_tv_fp16.safetensors"
    large = Flow(method="raft_large", weights=str(path), short_side=128)

    # The content of a window of 128 x 160 pixels moves by (7, -4). Errors are in pixels.
    pair = moved(photo, 7, -4, 128, 160)
    (flow,) = large.flow([pair])
    (small_flow,) = SMALL.flow([pair])
    assert error(flow, 7, -4) < min(0.1, error(small_flow, 7, -4))


@pytest.mark.integration
def test_a_pair_does_not_depend_on_its_neighbours(photo: Pixels) -> None:
    flow = Flow(short_side=128, batch_pairs=3)

    # The batch mixes missing pairs with pairs of two sizes, 128 x 160 and 168 x 128.
    wide = [moved(photo, dx, 3, 128, 160) for dx in range(5)]
    tall = [moved(photo, dx, 3, 168, 128) for dx in range(2)]
    mixed = [wide[0], None, tall[0], *wide[1:], tall[1], None]
    together = flow.flow(mixed)
    assert [field is None for field in together] == [pair is None for pair in mixed]
    for pair, field in zip(mixed, together, strict=True):
        (alone,) = flow.flow([pair])
        assert alone is None or np.array_equal(alone, field)  # type: ignore[arg-type]


def test_dis_keeps_no_state_between_pairs(photo: Pixels) -> None:
    estimator = Flow(method="dis", short_side=128)
    pairs = [moved(photo, dx, 3, 128, 160) for dx in range(4)]

    # Each pair appears twice, after different predecessors.
    together = estimator.flow([*pairs, *pairs[::-1]])
    for pair, first, second in zip(pairs, together, together[::-1], strict=False):
        (alone,) = estimator.flow([pair])
        assert np.array_equal(alone, first)  # type: ignore[arg-type]
        assert np.array_equal(first, second)  # type: ignore[arg-type]


def test_missing_pairs_have_no_flow() -> None:
    assert Flow().flow([]) == []
    assert Flow().flow([None, None]) == [None, None]


@pytest.mark.parametrize(
    ("given", "working"),
    [
        ((1080, 1920), (256, 456)),
        ((1920, 1080), (456, 256)),
        ((256, 256), (256, 256)),
        ((90, 100), (256, 288)),
        ((100, 101), (256, 256)),
        ((1, 1), (256, 256)),
        ((100, 1000), (256, 1024)),  # The aspect ratio is limited to 4:1.
    ],
)
def test_the_working_size_has_a_short_side_of_256_and_multiples_of_8(
    given: tuple[int, int], working: tuple[int, int]
) -> None:
    flow = Flow()
    assert flow.working_size(*given) == working
    assert flow.working_size(*working) == working
    rgb = np.zeros((*given, 3), np.uint8)
    assert flow.resize(rgb).shape == (*working, 3)


def test_an_image_of_the_working_size_is_not_resized(photo: Pixels) -> None:
    rgb, _ = moved(photo, 0, 0, 256, 320)
    assert Flow().resize(rgb) is rgb


def test_frames_of_two_sizes_do_not_seem_to_move(photo: Pixels) -> None:
    """A partner is decoded smaller than its frame: that alone must not look like motion."""
    large, small = (
        np.asarray(cv2.resize(photo, size, interpolation=cv2.INTER_AREA), np.uint8)
        for size in ((455, 256), (228, 128))
    )
    (flow,) = SMALL.flow([(large, small)])

    # The flow differs from (0, 0) by less than 0.1 pixels on average.
    assert error(flow, 0, 0) < 0.1


def test_black_frames_hardly_move() -> None:
    """RAFT has no detail to track, so its flow is small but not zero."""
    black = np.zeros((128, 128, 3), np.uint8)
    for method in ("raft_small", "dis"):
        (flow,) = Flow(method=method, short_side=128).flow([(black, black)])
        assert flow is not None
        assert np.abs(flow).mean() < 0.5, method


def test_a_flow_is_pickled_without_its_weights() -> None:
    # The settings fit into 1,000 bytes, whereas RAFT's weights take 2 MB.
    assert len(pickle.dumps(SMALL)) < 1000
    assert pickle.loads(pickle.dumps(SMALL)) == SMALL


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"short_side": 250}, "short_side is 250: choose a multiple of 8"),
        ({"short_side": 64}, "short_side is 64"),
        ({"updates": 0}, "updates is 0"),
        ({"batch_pairs": 0}, "batch_pairs is 0"),
        ({"precision": "bf16", "device": "cpu"}, "precision bf16 needs an accelerator"),
        ({"method": "dis", "weights": "w"}, "method dis does not use `weights`"),
        ({"method": "raft_large"}, "method raft_large needs `weights`"),
    ],
)
def test_invalid_settings_are_refused(settings: dict[str, object], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Flow(**settings)  # type: ignore[arg-type]
