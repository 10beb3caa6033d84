"""Sections of a long video give the cuts of the whole video, and are only decoded once."""

from fractions import Fraction

import av
import numpy as np
import pytest

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.store.storage import Storage
from nextscale.operators.video.section_cuts import SectionCuts
from nextscale.operators.video.shots import Shots
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources.source import Source
from tests.pipelines.conftest import this_process
from tests.pipelines.stages.split_into_clips.clip_phases import make_clip_samples
from tests.synthetic_videos import PAN_FPS, PAN_PHOTOS, blend, pan


@pytest.fixture(scope="module")
def source(photos, tmp_path_factory):
    """A video of 34 s with a cut at 4 s, a dissolve from 7 to 8 s, a flash and a pause of 15 s."""
    first, second, third, fourth, fifth = (pan(photos / name, 100) for name in PAN_PHOTOS)
    fourth[25] = 255
    pieces = [first, second[:75], blend(second[75:], third[:25]), third[25:], fourth, fifth]
    folder = tmp_path_factory.mktemp("videos")
    with av.open(str(folder / "a.mkv"), "w") as container:
        stream = container.add_stream("h264", rate=PAN_FPS, width=96, height=54)
        stream.codec_context.time_base = Fraction(1, PAN_FPS)
        for number, rgb in enumerate(np.concatenate(pieces).astype(np.uint8)):
            frame = av.VideoFrame.from_ndarray(rgb, format="rgb24")
            frame.pts = number if number < 15 * PAN_FPS else number + 15 * PAN_FPS
            container.mux(stream.encode(frame))
        container.mux(stream.encode(None))
    return Source(name="s", kind="folder", path=str(folder), media="video")


def clips(folder, source, run=materialize, **settings):
    samples = make_clip_samples(Storage(str(folder)), source, Shots(**settings), run).to_pylist()
    return sorted(row["error"] or (row["start_s"], row["end_s"]) for row in samples)


@pytest.fixture(scope="module")
def unsplit_clips(source, tmp_path_factory):
    """The clips that this process finds if the whole video is one section."""
    with this_process():
        return clips(tmp_path_factory.mktemp("whole"), source)


@pytest.mark.parametrize("section_s", [1.0, 3.7, 7.5])
def test_sections_do_not_change_the_clips(source, unsplit_clips, tmp_path, section_s):
    # The video has cuts at 4 and 11 s, a dissolve from 7 to 8 s, and a pause from 15 to 30 s. The
    # tolerance allows for the gradual ends of the dissolve.
    np.testing.assert_allclose(
        unsplit_clips, [(0, 4), (4, 7), (8, 11), (11, 15), (30, 34)], atol=0.25
    )
    assert clips(tmp_path, source, section_s=section_s) == unsplit_clips


def test_ray_workers_that_share_a_video_find_the_same_clips(
    source, unsplit_clips, tmp_path, ray_session
):
    assert clips(tmp_path, source, section_s=7.5) == unsplit_clips


def test_retries_and_new_lengths_decode_no_section_again(source, tmp_path, monkeypatch):
    decoded_starts_s = []
    decode = SectionCuts._decode

    def time_out_once(self, row):
        decoded_starts_s.append(row["section"]["start_s"])
        if len(decoded_starts_s) == 2:
            raise DecodeError("timeout", "not finished")
        return decode(self, row)

    def retry(storage, table):
        return materialize(storage, table, retry=Retry())

    monkeypatch.setattr(SectionCuts, "_decode", time_out_once)
    # The video of 34 s has four sections. The second one times out, which fails the video.
    [error] = clips(tmp_path, source, section_s=10)
    assert error["type"] == "timeout"
    # The retry finds all five clips.
    assert len(clips(tmp_path, source, retry, section_s=10)) == 5
    # Three of the five clips last 4 s, and the others 3 s.
    assert len(clips(tmp_path, source, section_s=10, min_clip_s=3.5)) == 3
    # Only the section that timed out was decoded twice.
    assert decoded_starts_s == [0, 10, 20, 30, 10]
