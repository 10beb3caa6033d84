"""The cuts of real footage are exact, and a file that cannot be decoded fails its row."""

import shutil

import pytest

from nextscale.operators.video.section_cuts import SectionCuts
from tests.operators.video.video_batches import as_one_section, video_batch

# TransNetV2 finds these cuts in Tears of Steel, except for the one at 48.21 s.
CUTS_S = (
    *(2.17, 5.08, 6.58, 9.21, 12.88, 29.79, 32.83, 36.33, 37.54, 41.12, 46.96, 48.21, 50.12),
    *(51.42, 51.92, 53.5, 56.04, 57.42, 59.58, 61.33, 63.54, 65.46, 67.42, 68.75, 70.38),
)


def hard_cuts(assets, operator):
    location = {"root": str(assets / "videos"), "uri": "tears_of_steel_cuts.webm"}
    [cuts] = operator(as_one_section(video_batch(location)))["cuts"].to_pylist()
    return [cut["start_s"] for cut in cuts if cut["start_s"] == cut["end_s"]]


@pytest.mark.integration
def test_every_cut_of_an_action_scene_is_exact(assets):
    assert hard_cuts(assets, SectionCuts()) == pytest.approx(CUTS_S, abs=0.01)


def test_a_decoding_error_fails_the_row(assets, tmp_path):
    shutil.copy(assets / "videos/sea_1s.mp4", tmp_path)
    batch = as_one_section(video_batch({"root": str(tmp_path), "uri": "sea_1s.mp4"}))

    # The file vanishes after its duration was measured, so that decoding fails.
    (tmp_path / "sea_1s.mp4").unlink()

    [error] = SectionCuts()(batch)["error"].to_pylist()
    assert (error["stage"], error["type"]) == ("shots", "missing")
