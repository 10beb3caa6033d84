"""The generated clips are complete and reproducible, and move as their descriptions state."""

import hashlib
import io
import itertools
import json
from collections import Counter
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest
from av.error import FFmpegError
from numpy.typing import NDArray
from PIL import Image

from nextscale.examples.demo import clips
from nextscale.examples.demo.clips import (
    FPS,
    camera,
    encode_clip,
    glide,
    slides,
)
from nextscale.examples.demo.folders import DemoFile, write_folder
from nextscale.infra.errors import ConfigError

pytestmark = pytest.mark.nightly

UNUSABLE = {"bigbuckbunny_truncated.mp4", "empty.mp4", "download_error.mp4", "sound_only.mp4"}


@pytest.fixture(scope="module")
def folder(demo_clips: dict[str, DemoFile], tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("demo") / "clips"
    write_folder(folder, "", demo_clips.values())
    return folder


def contents(folder: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in folder.iterdir()}


def read_sidecar(folder: Path, name: str) -> Any:
    """Return the metadata in the JSON file next to a clip."""
    return json.loads((folder / name).with_suffix(".json").read_bytes())


def read(data: bytes | Path) -> tuple[list[float], list[NDArray[np.uint8]]]:
    """Return the times in seconds and the grey frames of a clip."""
    source: Any = io.BytesIO(data) if isinstance(data, bytes) else str(data)
    with av.open(source) as container:
        frames = list(container.decode(video=0))
    return [float(f.time or 0) for f in frames], [f.to_ndarray(format="gray") for f in frames]


def shift(a: NDArray[np.uint8], b: NDArray[np.uint8]) -> tuple[float, float]:
    """Return by how many pixels the content has moved right and down from ``a`` to ``b``."""
    window = cv2.createHanningWindow(a.shape[::-1], cv2.CV_32F)
    offset, _ = cv2.phaseCorrelate(a.astype(np.float32), b.astype(np.float32), window)
    return offset


def test_every_clip_is_described_and_credited(folder: Path) -> None:
    kinds: Counter[str] = Counter()
    for path in sorted(folder.glob("*.mp4")):
        if not path.with_suffix(".json").exists():
            kinds["without"] += 1
            continue

        facts = read_sidecar(folder, path.name)
        assert set(facts) == {"caption", "attribution", "licence", "kind", "motion"}
        assert all(facts[name] for name in facts if name != "motion"), path
        kinds[facts["kind"]] += 1

    # The kind "made" is a generated clip, and "without" counts the clips without a JSON file.
    assert kinds == {"film": 1, "made": 9, "truncated": 1, "without": 4}
    bunny = read_sidecar(folder, "bigbuckbunny.mp4")
    assert (bunny["licence"], "Blender Foundation" in bunny["attribution"]) == ("CC-BY-3.0", True)
    gravel = read_sidecar(folder, "cup_over_gravel.mp4")
    # This clip is made of two photographs, and credits both.
    assert gravel["attribution"].count(";") == 1


def test_the_bunny_video_and_its_copy_are_complete(folder: Path) -> None:
    times, frames = read(folder / "bigbuckbunny.mp4")
    assert (len(frames), frames[0].shape) == (132, (720, 1280))
    # The last of the 132 frames starts at 131 / 25 s.
    assert times[-1] == pytest.approx(5.24)
    files = contents(folder)
    assert files["copy of a film.mp4"] == files["bigbuckbunny.mp4"]


@pytest.mark.parametrize("name", sorted(UNUSABLE))
def test_the_unusable_files_cannot_be_decoded(folder: Path, name: str) -> None:
    with pytest.raises((FFmpegError, IndexError)):
        read(folder / name)


def test_the_audio_file_has_two_seconds_of_sound_and_no_video(folder: Path) -> None:
    with av.open(str(folder / "sound_only.mp4")) as container:
        assert [stream.type for stream in container.streams] == ["audio"]
        assert float(container.duration or 0) / av.time_base == pytest.approx(2.0, abs=0.2)


def test_generated_clips_have_a_constant_frame_rate(folder: Path) -> None:
    for path in folder.glob("*.mp4"):
        # Unusable files, the real video and its copy are not generated clips.
        if path.name in UNUSABLE or "film" in path.name or "bunny" in path.name:
            continue
        times, frames = read(path)
        assert times == pytest.approx([n / FPS for n in range(len(frames))], abs=1e-4)
        assert min(frames[0].shape) >= 256

    # The long clip lasts more than 20 s, and the short clip less than 2 s.
    assert len(read(folder / "lake_long.mp4")[0]) > 20 * FPS
    assert len(read(folder / "rocket_short.mp4")[0]) < 2 * FPS


def test_the_camera_moves_at_the_described_speed(folder: Path) -> None:
    """The speeds are those of `clips._made`. The content moves opposite to the camera."""
    # In the still clip, every frame differs from the first by less than 1 grey level on average.
    _, still = read(folder / "coffee_still.mp4")
    assert all(np.abs(frame - still[0].astype(int)).mean() < 1 for frame in still)
    # The camera pans to the right at 30 px/s.
    _, pan = read(folder / "china_pan.mp4")
    assert shift(pan[0], pan[FPS]) == pytest.approx((-30, 0), abs=0.6)
    assert shift(pan[4 * FPS], pan[5 * FPS]) == pytest.approx((-30, 0), abs=0.6)
    # The camera rests for 3 s, and then tilts down at 32 px/s.
    _, tilt = read(folder / "astronaut_tilt.mp4")
    assert shift(tilt[0], tilt[3 * FPS]) == pytest.approx((0, 0), abs=0.1)
    assert shift(tilt[5 * FPS], tilt[6 * FPS]) == pytest.approx((0, -32), abs=0.6)
    # The camera pans to the left at 8 px/s.
    _, lake = read(folder / "lake_long.mp4")
    assert shift(lake[0], lake[FPS]) == pytest.approx((8, 0), abs=0.5)


def test_a_zoom_enlarges_the_centre_of_the_image(folder: Path) -> None:
    _, zoom = read(folder / "galaxies_zoom.mp4")
    # The view shrinks from 820 to 410 pixels in 8 s, so it has 615 pixels after 4 s.
    zoomed_frame = zoom[4 * FPS]
    enlarged = cv2.resize(zoom[0], None, fx=820 / 615, fy=820 / 615)
    # The frames have 400 x 400 pixels.
    start = (len(enlarged) - 400) // 2
    middle = enlarged[start : start + 400, start : start + 400]
    correlation = np.corrcoef(middle.ravel(), zoomed_frame.ravel())[0, 1]
    # The zoomed frame resembles the enlarged centre of the first frame, but not the whole frame.
    assert correlation > 0.7 > 0.3 > np.corrcoef(zoom[0].ravel(), zoomed_frame.ravel())[0, 1]


def test_the_slide_show_has_a_cut_every_two_seconds(folder: Path) -> None:
    _, frames = read(folder / "four_pictures.mp4")
    change = [np.abs(a.astype(int) - b).mean() for a, b in itertools.pairwise(frames)]
    # The first shot lasts 1 s, so the three largest changes are at 1, 3 and 5 s.
    assert sorted(np.argsort(change)[-3:] + 1) == [FPS, 3 * FPS, 5 * FPS]


def test_an_object_moves_independently_of_its_background(folder: Path) -> None:
    _, dahlia = read(folder / "dahlia_on_grass.mp4")
    early = dahlia[3 * FPS]
    late = dahlia[4 * FPS]
    # The top 40 rows show only grass, which does not move.
    assert np.abs(dahlia[0] - late.astype(int))[:40].mean() < 2
    # The dahlia moves right at 32 px/s, so the second window is 32 pixels further right.
    assert shift(early[60:260, 40:240], late[60:260, 72:272]) == pytest.approx((0, 0), abs=1)

    # Without this shift, the dahlia's rows 60 to 259 differ clearly between the two frames.
    assert np.abs(early - late.astype(int))[60:260].mean() > 8

    # Above the cup, the gravel shows only the camera's pan of 16 px/s.
    _, cup = read(folder / "cup_over_gravel.mp4")
    assert shift(cup[0][:180], cup[FPS][:180]) == pytest.approx((-16, 0), abs=0.6)


def test_a_camera_rests_and_then_moves_evenly_to_its_last_box() -> None:
    image = Image.effect_noise((300, 200), 80).convert("RGB")
    # The camera rests for 1 s and moves for 2 s, so it is halfway at 2 s.
    paint = camera(image, (100, 100), (0, 0, 100, 100), (200, 100, 300, 200), 2, rest_s=1)
    box = (0, 0, 100, 100)
    assert np.array_equal(paint(0), image.crop(box))
    assert np.array_equal(paint(1), image.crop(box))
    assert np.array_equal(paint(2), image.crop((100, 50, 200, 150)))
    assert np.array_equal(paint(9), image.crop((200, 100, 300, 200)))


def test_slides_change_at_their_times() -> None:
    colours = [Image.new("RGB", (4, 4), (n, 0, 0)) for n in (10, 20, 30)]
    paint = slides(
        [lambda time_s, colour=colour: colour for colour in colours], first_s=1, each_s=2
    )
    # The slides have the red values 10, 20 and 30. They change at 1 s and 3 s, and the last stays.
    red_values = [np.asarray(paint(t))[0, 0, 0] for t in (0, 0.99, 1, 2.99, 3, 4.99, 5, 60)]
    assert red_values == [10, 10, 20, 20, 30, 30, 30, 30]


def test_an_object_rests_before_it_starts_to_glide() -> None:
    ground = camera(Image.new("RGB", (64, 64)), (64, 64), (0, 0, 64, 64), (0, 0, 64, 64), 1)
    # A white square of 8 pixels rests at (4, 10) for 1 s, and then moves by (6, -2) per second.
    paint = glide(ground, Image.new("RGBA", (8, 8), (255, 255, 255, 255)), 8, (4, 10), (6, -2), 1)
    for time_s, (x, y) in ((0, (4, 10)), (1, (4, 10)), (2, (10, 8)), (3, (16, 6))):
        white_pixels = np.argwhere(np.asarray(paint(time_s))[..., 0] > 128)
        # The square's first and last pixel are compared as [row, column].
        assert white_pixels.min(0).tolist() == [y, x]
        assert white_pixels.max(0).tolist() == [y + 7, x + 7]


def test_encoding_a_clip_twice_gives_the_same_bytes() -> None:
    image = Image.open(io.BytesIO(clips.read_photographs()[0].read())).convert("RGB")
    paint = camera(image, (128, 96), (0, 0, 128, 96), (60, 40, 188, 136), 1)
    assert encode_clip(paint, 1) == encode_clip(paint, 1)


@pytest.mark.parametrize("package", ["scikit-nothing", "pillow"])
def test_a_package_without_the_video_is_reported(
    package: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clips, "CARRIER", package)
    with pytest.raises(ConfigError, match=rf"installed {package}: .*\[demo\]'"):
        clips.read_packaged_video(clips.BUNNY)
