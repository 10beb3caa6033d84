"""A video's span is measured in its file."""

import pytest

from nextscale.operators.video.video_duration import VideoDuration
from tests.clips import write_clip
from tests.operators.video.video_batches import video_batch


@pytest.mark.parametrize(
    ("start_s", "end_s", "expected"),
    [
        (None, None, (0, 4)),
        (1.0, 2.5, (1, 2.5)),
        (1.0, 60.0, (1, 4)),
        (100.0, 104.0, (0, 4)),  # The file was cut to this span during its download.
        (100.0, 160.0, None),
    ],
)
def test_the_requested_span_is_limited_to_the_duration_of_the_file(
    tmp_path, start_s, end_s, expected
):
    # The clip lasts 4 s.
    write_clip(tmp_path / "a.mp4", list(range(0, 4000, 100)))
    location = {"root": str(tmp_path), "uri": "a.mp4", "start_s": start_s, "end_s": end_s}
    [row] = VideoDuration()(video_batch(location)).to_pylist()
    if expected is None:
        assert row["error"]["type"] == "outside"
    else:
        assert tuple(row["span"].values()) == pytest.approx(expected)
