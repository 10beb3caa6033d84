"""The detectors agree on real footage, and TransNetV2's weights come from a file or a folder."""

import pickle
import shutil

import pytest
import torch
from safetensors.torch import load_file

from nextscale.infra.errors import ConfigError
from nextscale.operators.video.section_cuts import SectionCuts
from tests.operators.video.test_shots import as_one_section, videos

# TransNetV2 finds these cuts in Tears of Steel, except for the one at 48.21 s.
CUTS_S = (
    *(2.17, 5.08, 6.58, 9.21, 12.88, 29.79, 32.83, 36.33, 37.54, 41.12, 46.96, 48.21, 50.12),
    *(51.42, 51.92, 53.5, 56.04, 57.42, 59.58, 61.33, 63.54, 65.46, 67.42, 68.75, 70.38),
)


def hard_cuts(assets, operator, **span):
    location = {"root": str(assets / "videos"), "uri": "tears_of_steel_cuts.webm", **span}
    [cuts] = operator(as_one_section(videos(location)))["cuts"].to_pylist()
    return [cut["start_s"] for cut in cuts if cut["start_s"] == cut["end_s"]]


@pytest.mark.integration
def test_every_cut_of_an_action_scene_is_exact(assets):
    assert hard_cuts(assets, SectionCuts()) == pytest.approx(CUTS_S, abs=0.01)


@pytest.mark.integration
def test_transnet_keeps_the_cuts_around_a_short_shot(assets):
    weights = str(assets / "weights/transnetv2_fp16.safetensors")
    operator = SectionCuts(detector="transnetv2", weights=weights)
    cuts = hard_cuts(assets, operator, start_s=50.5, end_s=54.5)
    assert cuts == pytest.approx([51.42, 51.92, 53.5], abs=0.01)


def test_a_decoding_error_reaches_the_gpu_worker(assets, tmp_path):
    shutil.copy(assets / "videos/sea_1s.mp4", tmp_path)
    batch = as_one_section(videos({"root": str(tmp_path), "uri": "sea_1s.mp4"}))

    # The file vanishes after its duration was measured, so that decoding fails.
    (tmp_path / "sea_1s.mp4").unlink()

    # Pickling simulates the transfer from the decoding worker to the GPU worker.
    inputs = pickle.loads(pickle.dumps(list(SectionCuts().preprocess(batch))))
    [error] = SectionCuts().infer(batch.drop_columns("file"), inputs)["error"].to_pylist()
    assert (error["stage"], error["type"]) == ("shots", "missing")


def test_weights_are_identified_by_their_content(assets, tmp_path):
    def identity(weights):
        return SectionCuts(detector="transnetv2", weights=str(weights)).identity

    # The default detector has no weights.
    assert SectionCuts().identity == ""

    # A missing file and an empty folder are refused.
    with pytest.raises(ConfigError, match="cannot be loaded"):
        identity(tmp_path / "missing.pth")
    with pytest.raises(ConfigError, match="exactly one"):
        identity(tmp_path)

    # A folder has the identity of its weights file, and another format has another identity.
    file = assets / "weights/transnetv2_fp16.safetensors"
    torch.save(load_file(file), tmp_path / "weights.pth")
    assert identity(tmp_path) == identity(tmp_path / "weights.pth") != identity(file)

    # If the folder has both formats, the safetensors file is used.
    shutil.copy(file, tmp_path)
    assert identity(tmp_path) == identity(file)
