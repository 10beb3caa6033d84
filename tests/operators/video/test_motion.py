"""The motion score of clips whose motion is known."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import torch

from nextscale.infra.image.pixels import Pixels, decode
from nextscale.infra.schema import ERROR
from nextscale.infra.tables.records import describe
from nextscale.infra.video.frames import Frame
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.operators.video.motion import Motion
from tests.operators.video.video_batches import frames_batch

DIS = Flow(method="dis")


@pytest.fixture(scope="module", autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture(scope="module")
def photo(photos: Path) -> Pixels:
    return decode((photos / "china.jpg").read_bytes(), 400).rgb


def shifting(photo: Pixels, shift: int, gap_s: float, number: int = 3, at: int = 0) -> list[Frame]:
    """Return frames 2 s apart, whose content moves left by ``shift`` pixels in ``gap_s``."""
    frames = []
    for i in range(number):
        left = 20 + 20 * i + at
        first = np.ascontiguousarray(photo[20:276, left : left + 320])
        second = np.ascontiguousarray(photo[20:276, left + shift : left + shift + 320])
        frames.append(Frame(2.0 * i, first, 2.0 * i + gap_s, second))
    return frames


def scores(operator: Motion, batch: pa.Table) -> list[float | None]:
    values: list[float | None] = operator(batch)["motion"].to_pylist()
    return values


def test_speed_is_per_second(photo: Pixels) -> None:
    # `shifting` takes the shift in pixels, and the seconds in which it happens.
    slow = shifting(photo, 4, 0.25)
    fast = shifting(photo, 4, 0.125)
    still = shifting(photo, 0, 0.125)
    slow_speed, fast_speed, still_speed = scores(
        Motion(flow=DIS), frames_batch([slow, fast, still])
    )
    # The slow clip moves 4 pixels in 0.25 s.
    assert slow_speed == pytest.approx(16, rel=0.05)
    assert fast_speed == pytest.approx(2 * slow_speed)  # type: ignore[operator]
    assert still_speed == pytest.approx(0, abs=0.1)


def test_speed_does_not_depend_on_the_size(photo: Pixels) -> None:
    clip = frames_batch([shifting(photo, 6, 0.125)])
    (speed_at_256,) = scores(Motion(flow=DIS), clip)
    (speed_at_512,) = scores(Motion(flow=Flow(method="dis", short_side=512)), clip)
    assert speed_at_256 == pytest.approx(speed_at_512, rel=0.1)
    # The clip moves 6 pixels in 0.125 s.
    assert speed_at_256 == pytest.approx(48, rel=0.1)


def test_raft_measures_the_known_speed(photo: Pixels) -> None:
    clip = frames_batch([shifting(photo, 4, 0.125, number=1)])
    (speed,) = scores(Motion(flow=Flow(updates=6), dis_first=False), clip)
    # The clip moves 4 pixels in 0.125 s.
    assert speed == pytest.approx(32, rel=0.05)


def test_raft_only_measures_what_dis_cannot_align(photo: Pixels) -> None:
    raft = Flow(updates=2, device="cpu")

    # The slow clip moves by 4 pixels, and the fast clip by 150, which is too far for DIS.
    batch = frames_batch([shifting(photo, shift, 0.125, number=1) for shift in (4, 150)])
    slow_by_dis, fast_by_dis = scores(Motion(flow=DIS), batch)
    [fast_by_raft] = scores(Motion(flow=raft, dis_first=False), batch[1:])
    assert fast_by_raft != fast_by_dis

    # By default, DIS runs first, and RAFT only replaces the score of the fast clip.
    assert scores(Motion(flow=raft), batch) == [slow_by_dis, fast_by_raft]


def test_the_score_is_the_mean_over_the_usable_frames_with_a_partner(photo: Pixels) -> None:
    fast = shifting(photo, 4, 0.125, 1)[0]
    still = shifting(photo, 0, 0.125, 1)[0]
    without_partner = Frame(4.0, still.rgb)
    last_frame = Frame(4.0, still.rgb, 4.0, fast.rgb)  # Its partner has the same timestamp.
    black = Frame(4.0, np.zeros((256, 320, 3), np.uint8), 4.125, fast.rgb)
    undecoded = Frame(4.0, None, error={"stage": "probe", "type": "corrupt", "message": ""})
    mixed, fast_only, unusable, empty = scores(
        Motion(flow=DIS),
        frames_batch(
            [
                [fast, still, without_partner, last_frame, black, undecoded],
                [fast],
                [without_partner, last_frame, black, undecoded],
                [],
            ]
        ),
    )
    # Only the fast frame and the still frame count, so the mean is half of the fast speed.
    assert mixed == pytest.approx(fast_only / 2, rel=0.02)  # type: ignore[operator]
    assert unusable is None
    assert empty is None


def test_given_scores_are_taken_and_the_others_computed(photo: Pixels) -> None:
    clip = shifting(photo, 4, 0.125)

    # The first two rows have a numeric score in their metadata, and the others do not.
    metadata = ['{"motion": 7.5}', '{"motion": "9"}', '{"motion": "fast"}', None]
    batch = frames_batch([clip] * 4, metadata)
    motion_scores = scores(Motion(flow=DIS, given="motion"), batch)
    (computed, *_) = scores(Motion(flow=DIS), batch)
    assert motion_scores == [7.5, 9.0, computed, computed]

    # The metadata is only read if `given` names a field.
    assert "metadata" in Motion(given="motion").reads
    assert "metadata" not in Motion().reads


def test_failed_rows_have_no_score(photo: Pixels) -> None:
    failure = {"stage": "probe", "type": "empty", "message": ""}

    # The first row has frames but has failed, and the second row has no frames.
    batch = frames_batch([shifting(photo, 4, 0.125), None])
    batch = batch.set_column(1, ERROR, pa.array([failure, None], ERROR.type))
    assert scores(Motion(flow=DIS), batch) == [None, None]

    # An empty batch still gets the declared column.
    empty_result = Motion(flow=DIS)(batch.slice(0, 0))
    assert empty_result.column_names == ["frames", "error", "motion"]
    assert empty_result.schema.field("motion").equals(
        Motion.writes.field("motion"), check_metadata=True
    )


def test_a_clip_does_not_depend_on_its_neighbours(photo: Pixels) -> None:
    operator = Motion(
        flow=Flow(method="raft_small", short_side=128, updates=2, batch_pairs=2), dis_first=False
    )

    # The clips have 1, 3 and 2 frames, and start at different places in the photo.
    clips = [shifting(photo, 4, 0.125, number, at) for number, at in ((1, 0), (3, 5), (2, 9))]
    together = scores(operator, frames_batch([clips[0], None, *clips[1:]]))
    alone = [scores(operator, frames_batch([clip]))[0] for clip in clips]
    assert together == [alone[0], None, *alone[1:]]


def test_the_description_includes_the_flow_and_an_empty_given_is_refused() -> None:
    assert describe(Motion())["flow"]["identity"]
    assert describe(Motion(flow=DIS)) != describe(Motion())
    with pytest.raises(ValueError, match="`given` is empty"):
        Motion(given="")
