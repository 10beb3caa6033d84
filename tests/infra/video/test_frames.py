"""Frames are converted to Arrow and back, even if parts of a clip are missing."""

import numpy as np
import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.schema import ERROR_TYPE, FRAME_TYPE
from nextscale.infra.video.frames import Frame, frames_of, to_frames

DAMAGED = {"stage": "load", "type": "missing", "message": "a.jpg: missing"}


@st.composite
def frames(draw):
    rng = np.random.default_rng(draw(st.integers(0, 99)))
    image = rng.integers(0, 255, (draw(st.integers(1, 4)), draw(st.integers(1, 5)), 3), np.uint8)
    small = image[:1]
    return draw(
        st.sampled_from(
            [
                Frame(1.5, image),
                Frame(2.0, image, 2.125, small),
                Frame(None, image),
                Frame(None, None, error=DAMAGED),
            ]
        )
    )


def same(a, b):
    return (a is None) == (b is None) and (a is None or np.array_equal(a, b))


@given(st.lists(st.none() | st.lists(frames(), max_size=4), max_size=5), st.integers(1, 3))
def test_frames_are_converted_and_restored(clips, cut):
    column = to_frames(clips)
    assert column.type == pa.list_(FRAME_TYPE)
    # A batch is a slice of a table of several chunks.
    chunked = pa.chunked_array([column[:cut], column[cut:]], column.type)
    errors = pa.nulls(len(clips), ERROR_TYPE)
    for restored_clip, clip in zip(
        frames_of(pa.table({"frames": chunked, "error": errors})), clips, strict=True
    ):
        assert (restored_clip is None) == (clip is None)
        for restored, original in zip(restored_clip or (), clip or (), strict=True):
            assert same(restored.rgb, original.rgb)
            assert same(restored.partner, original.partner)
            assert restored.timestamp_s == original.timestamp_s
            assert (restored.partner_s, restored.error) == (original.partner_s, original.error)


def test_a_failed_row_has_no_frames():
    rows = to_frames([[Frame(0.0, np.zeros((2, 2, 3), np.uint8))]] * 2)
    errors = pa.array([None, DAMAGED], ERROR_TYPE)
    clips = frames_of(pa.table({"frames": rows, "error": errors}))
    assert clips[0] is not None
    assert clips[1] is None
