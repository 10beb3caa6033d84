"""A camera that travels through a scene with depth is not an object, but a subject in it is."""

import cv2
import numpy as np
import pytest

from nextscale.examples.demo.sources import MEDIA
from nextscale.infra.image.pixels import decode
from nextscale.infra.video.frames import Frame
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.operators.video.flow.camera_motion import fit_camera
from nextscale.operators.video.flow.motion_classes import MotionRule
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.operators.video.flow.parallax import measure_prominence
from nextscale.operators.video.frame_selection import FrameSelection
from tests.operators.video.video_batches import frames_batch, video_batch

HEIGHT, WIDTH = 256, 448
FOCAL = 400  # The focal length, in pixels.
DIS = Flow(method="dis", short_side=128)


@pytest.fixture(scope="module")
def textures(photos):
    names = ("china.jpg", "coffee.png", "chelsea.png", "flower.jpg", "astronaut.png")
    return [decode((photos / name).read_bytes(), 256).rgb for name in names]


def view(textures, camera_x, camera_z, subject_y=None):
    """Draw a wall and upright boards, whose places are in metres, as a pinhole camera sees them."""
    # Each board has the x, y and z of its centre, and its width.
    boards = [(0, 0, 30, 46), (-4, 0.5, 14, 6), (3.5, -1, 10, 3.5), (-0.5, 1.2, 7, 1.8)]
    if subject_y is not None:
        boards.append((1.6, subject_y, 6.5, 1))
    frame = np.zeros((HEIGHT, WIDTH, 3), np.float32)
    for (x, y, z, width), texture in zip(boards, textures, strict=False):
        pixels_per_metre = FOCAL / (z - camera_z)
        scale = width * pixels_per_metre / texture.shape[1]
        left = WIDTH / 2 + (x - camera_x) * pixels_per_metre - scale * texture.shape[1] / 2
        top = HEIGHT / 2 + y * pixels_per_metre - scale * texture.shape[0] / 2
        matrix = np.array([[scale, 0, left], [0, scale, top]])
        smooth = cv2.GaussianBlur(texture, (0, 0), 0.5 / scale).astype(np.float32)
        cover = cv2.warpAffine(np.ones_like(smooth), matrix, (WIDTH, HEIGHT))
        frame = frame * (1 - cover) + cv2.warpAffine(smooth, matrix, (WIDTH, HEIGHT))
    return frame.astype(np.uint8)


def select(batch, flow=DIS, **settings):
    """Return the classes of a clip's candidates, and whether it can become a document."""
    operator = FrameSelection(level=128, flow=flow, rule=MotionRule(**settings))
    [row] = operator(batch).select(["candidates", "error"]).to_pylist()
    return {candidate["class"] for candidate in row["candidates"]}, row["error"] is None


def film(draw):
    times_s = (0, 0.5, 1, 1.5)
    return frames_batch([[Frame(t, draw(t), t + 0.125, draw(t + 0.125)) for t in times_s]])


@pytest.mark.parametrize("short_side", [128, 256])
def test_a_walk_past_boards_is_camera_motion(textures, short_side):
    walk = film(lambda t: view(textures, t, 0.5 * t))
    flow = Flow(method="dis", short_side=short_side)
    assert select(walk, flow) == ({"camera"}, False)
    # The boards do leave the planar motion, so only the epipolar lines explain them.
    assert select(walk, flow, min_prominence=0) == ({"object"}, True)


def test_a_board_that_rises_during_the_walk_is_an_object(textures):
    walk = film(lambda t: view(textures, t, 0.5 * t, subject_y=0.8 - 0.8 * t))
    assert select(walk) == ({"object"}, True)


@pytest.mark.parametrize("pixels_per_s", [1, 2.5])
def test_a_slow_camera_does_not_rest(textures, pixels_per_s):
    """Its shifts add up until the frames differ, which would qualify them at a resting camera."""
    drift = film(lambda t: view(textures[:1], pixels_per_s * t * 30 / FOCAL, 0))
    classes, has_document = select(drift)
    assert "camera" in classes
    assert not has_document


@pytest.mark.parametrize(("start_s", "end_s"), [(0.0, 4.5), (4.9, None)])
def test_real_skyscrapers_whose_lamps_flicker_are_scenery(start_s, end_s):
    location = {"root": str(MEDIA), "uri": "city.mp4", "start_s": start_s, "end_s": end_s}
    probe = ClipProbe(short_side=192, partner_short_side=128, every_s=1, margin_s=0.25)
    assert select(probe(video_batch(location))) == ({"camera"}, False)


def test_frames_without_corners_or_motion_have_no_prominence(textures):
    still = np.zeros((128, 128, 2), np.float32)
    for image in (np.full((128, 128, 3), 90, np.uint8), textures[0][:128, :128]):
        assert measure_prominence(image, image, still, fit_camera(still).flow) == 0


@pytest.mark.parametrize(("pan_px_per_s", "blur"), [(0, 0.5), (40, 0.5), (10, 12)])
def test_a_rigid_object_before_a_flat_scene_is_an_object(textures, pan_px_per_s, blur):
    """Some epipolar lines fit any single object that moves in a straight line."""
    scene = cv2.GaussianBlur(cv2.resize(textures[0], (600, 400)), (0, 0), blur)

    def draw(time_s):
        left = round(pan_px_per_s * time_s)
        frame = scene[50 : 50 + HEIGHT, left : left + WIDTH].copy()
        x = round(120 + 48 * time_s)
        frame[90:150, x : x + 80] = textures[1][100:160, 120:200]
        return frame

    assert select(film(draw)) == ({"object"}, True)


@pytest.mark.parametrize("every_s", [0.5, 2])
def test_real_cars_on_a_plain_road_are_objects_although_the_exposure_adapts(assets, every_s):
    location = {"root": str(assets / "videos"), "uri": "cars_topdown_30s.mp4"}
    probe = ClipProbe(short_side=192, partner_short_side=128, every_s=every_s, margin_s=0.25)
    classes, has_document = select(probe(video_batch(location | {"start_s": 13, "end_s": 20})))
    assert "object" in classes
    assert has_document


def test_a_fit_that_fails_leaves_the_planar_motion(textures, monkeypatch):
    def fail(*_, **__):
        raise cv2.error("assertion failed")

    monkeypatch.setattr(cv2, "findFundamentalMat", fail)
    walk = film(lambda t: view(textures, t, 0.5 * t, subject_y=0.8 - 0.8 * t))
    assert select(walk) == ({"object"}, True)
