"""The video starter's rules against copies, overlays, blur and small clips, on encoded files."""

import shutil
from pathlib import Path

import av
import pytest
from PIL import ImageFilter, ImageOps

import nextscale
from nextscale.tools.commands.cli import main
from tests.operators.video.camera_shots import add_logo, add_text, open_scene, pan

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def write_clip(name, images, crf=20):
    with av.open(f"data/{name}.mp4", "w") as video:
        stream = video.add_stream("libx264", 8, {"crf": str(crf), "preset": "veryfast"})
        stream.codec_context.width, stream.codec_context.height = images[0].size
        for image in images:
            video.mux(stream.encode(av.VideoFrame.from_image(image)))
        video.mux(stream.encode())


@pytest.mark.nightly
def test_the_largest_clean_copy_is_kept_even_after_clips_are_added(photos, curate_here):
    def curate():
        starter = Path("videos.yaml").read_text(encoding="utf-8")
        # The test uses a fast method for the optical flow.
        fast_starter = starter.replace(" motion]", " {use: motion, flow: {method: dis}}]")
        Path("fast.yaml").write_text(fast_starter, encoding="utf-8")
        # The frames are selected after the decisions, so two candidates of each clip suffice.
        changes = {"frames.flow.method": "dis", "frames.every_s": 5}
        recipe = nextscale.load_recipe("fast.yaml", changes)
        curate_here(recipe)
        query = (
            "SELECT parse_filename(uri, true), reason FROM decisions JOIN samples USING (sample_id)"
        )
        return dict(nextscale.connect(recipe).sql(query).fetchall())

    clip = pan(open_scene(photos / "chelsea.png"), step=3, count=40)
    write_clip("original", clip)
    write_clip("reversed", clip[::-1])  # It has the same mean frame.
    # A higher `crf` compresses more. The default of this helper is 20.
    write_clip("compressed", clip, crf=30)
    write_clip("grey", [image.convert("L").convert("RGB") for image in clip])
    write_clip("bars", [ImageOps.expand(image.resize((480, 270)), (0, 44)) for image in clip])
    write_clip("logo", [add_logo(image).resize((640, 360)) for image in clip])
    write_clip("subtitles", [add_text(image, "Where have you been?") for image in clip])
    write_clip("blurred", [image.filter(ImageFilter.GaussianBlur(3)) for image in clip])
    write_clip("small", [image.reduce(2) for image in clip])
    assert main(["init", "videos", "data", "--offline"]) == 0

    # None means that a clip is kept. The last four clips are named after their rule.
    expected = {"original": None, "reversed": None}
    expected |= dict.fromkeys(["compressed", "grey", "bars"], "duplicate")
    expected |= {rule: rule for rule in ("logo", "subtitles", "blurred", "small")}
    assert curate() == expected

    # A larger copy replaces the original, which has 512 x 288 pixels.
    shutil.copy("data/reversed.mp4", "data/equal.mp4")
    larger = [image.resize((576, 324)) for image in clip]
    write_clip("larger", larger, crf=26)
    assert curate() == expected | {"equal": "duplicate", "larger": None, "original": "duplicate"}

    # At equal size, the less compressed copy is kept.
    write_clip("better", larger)
    assert {name for name, reason in curate().items() if reason is None} == {"better", "reversed"}
