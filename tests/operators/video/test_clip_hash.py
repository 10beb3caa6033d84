"""Copies of a clip match, and other clips of the same camera do not."""

import pytest
from PIL import Image, ImageEnhance

from nextscale.operators.video.clip_hash import ClipHash, change_distances
from nextscale.pipelines.decisions.duplicates.find import Perceptual
from tests.operators.video.camera_shots import add_logo, open_scene, pan, score_clip

RADIUS = 8  # The starter uses this value.
ALTERATIONS = {
    "resized": lambda image: image.resize((300, 170)),
    "grey": lambda image: image.convert("L").convert("RGB"),
    "darker": lambda image: ImageEnhance.Brightness(image).enhance(0.7),
    "logo": add_logo,
}


@pytest.fixture
def scene(photos):
    return open_scene(photos / "coffee.png")


def are_copies(*clips):
    first, second = (score_clip(ClipHash(), clip) for clip in clips)
    [distance] = change_distances(first["frame_changes"], [second["frame_changes"]])
    is_same_scene = (first["phash"] ^ second["phash"]).bit_count() <= RADIUS
    return is_same_scene and distance <= Perceptual().max_clip_distance


def move_subject(scene, positions):
    """Return the images of a static camera, with a subject that covers 0.1% of them."""
    images = pan(scene, step=0)
    for image, left in zip(images, positions, strict=True):
        image.paste("white", (left, 230, left + 12, 242))
    return images


@pytest.mark.parametrize("name", ALTERATIONS)
def test_altered_clips_are_copies(scene, name):
    # The clips are a pan, a static view, and a static view with a subject at four positions.
    for clip in (pan(scene), pan(scene, step=0), move_subject(scene, [100, 200, 300, 400])):
        assert are_copies(clip, map(ALTERATIONS[name], clip))


@pytest.mark.parametrize("brightness", [(1, 1, 1, 1), (0.5, 1, 1, 1)])
def test_clips_of_a_static_camera_with_the_same_middle_frames_differ(scene, brightness):
    # The subject's x positions differ only in the first and the last frame.
    clips = [move_subject(scene, path) for path in ([100, 200, 300, 400], [400, 200, 300, 100])]

    # Each frame gets its brightness factor, so that both clips may start with a fade.
    for clip in clips:
        for index, factor in enumerate(brightness):
            clip[index] = ImageEnhance.Brightness(clip[index]).enhance(factor)
    assert not are_copies(*clips)


def test_missing_frames_are_ignored_and_a_black_clip_is_not_a_copy(scene):
    """None is a frame that could not be decoded."""
    assert are_copies([scene] * 4, [None, scene])
    assert not are_copies([scene], [Image.new("RGB", (2, 2))])
    assert score_clip(ClipHash(), [None]) == {"phash": None, "frame_changes": None}
