"""Coordinates in texts, against the place of a red box in the pixels of the document."""

import io
import re
from typing import Any

import numpy as np
import pytest
from PIL import Image

from nextscale.infra.image.pixels import DecodeError
from nextscale.operators.image.coordinates import count_coordinates, move_coordinates
from nextscale.operators.image.level_image import LevelImage

BOX = (500, 300, 1100, 900)


def cropped(width: int = 1600, height: int = 1200, crop: str | None = None) -> dict[str, Any]:
    """Return an image with the box, cropped to a square."""
    image = Image.new("RGB", (width, height), "navy")
    file = io.BytesIO()
    image.paste("red", BOX)
    image.save(file, "JPEG", quality=95)
    return LevelImage(256, 95, 0.5, ((256, 256),)).of_file(file.getvalue(), crop)


def red_box(image: dict[str, Any]) -> np.ndarray:
    y, x = np.nonzero(np.asarray(Image.open(io.BytesIO(image["image"])))[..., 0] > 128)
    return np.array([x.min(), y.min(), x.max() + 1, y.max() + 1])


@pytest.mark.parametrize(
    ("template", "scale"),
    [
        ('[{{"bbox_2d": [{0:.0f}, {1:.0f}, {2:.0f}, {3:.0f}], "label": "box 7"}}]', None),
        ("{{'bbox':[\n{0:.1f},\n{1:.1f},\n{2:.1f},\n{3:.1f}\n]}}", None),
        ('{{"point_2d": [{0:.0f}, {1:.0f}]}}, {{"point_2d": [{2:.0f}, {3:.0f}]}}', None),
        ('<points x1="{0:.0f}" y1="{1:.0f}" x2="{2:.0f}" y2="{3:.0f}" alt="2">a</points>', None),
        ("pyautogui.click(x={0:.0f}, y={1:.0f}); tap({2:.0f}, {3:.0f})", None),
        ("Its bounding box is ({0:.0f}, {1:.0f}, {2:.0f}, {3:.0f}).", None),
        ("Describe this region: [{0:.3f}, {1:.3f}, {2:.3f}, {3:.3f}].", 1),
        ('<point x="{0:.1f}" y="{1:.1f}" alt="a"> <point x="{2:.1f}" y="{3:.1f}">', 100),
        ("<|box_start|>({0:.0f},{1:.0f}),({2:.0f},{3:.0f})<|box_end|>", 1000),
        ("<ref>a region</ref><box>[[{0:.0f}, {1:.0f}, {2:.0f}, {3:.0f}]]</box>", 1000),
        ("<loc_{0:.0f}><loc_{1:.0f}><loc_{2:.0f}><loc_{3:.0f}>", 1000),
        ('{{"box_2d": [{1:.0f}, {0:.0f}, {3:.0f}, {2:.0f}]}}', 1000),
        ("<loc{1:04.0f}><loc{0:04.0f}><loc{3:04.0f}><loc{2:04.0f}> box", 1024),
    ],
)
@pytest.mark.parametrize(
    ("size", "crop"), [((1600, 1200), None), ((1200, 1700), "1200x1400+0+100")]
)
def test_a_box_stays_on_its_object(template: str, scale: int | None, size: Any, crop: Any) -> None:
    image = cropped(*size, crop)
    # `scale` is the coordinate of the far edge in this notation. None means pixels.
    text = template.format(*(np.array(BOX) / (size * 2) * scale if scale else BOX))
    [moved] = move_coordinates([text], [image], "auto")
    # The expected coordinates are measured from the red pixels of the cropped image.
    expected = template.format(*red_box(image) * (scale or 256) / 256)
    # Split both texts at their numbers, so that words and numbers alternate.
    (words, numbers), (expected_words, expected_numbers) = (
        (parts[::2], [*map(float, parts[1::2])])
        for parts in (re.split(r"(\d+(?:\.\d+)?)", t) for t in (moved, expected))
    )
    assert words == expected_words
    # The tolerance is 1.5 pixels of the cropped image, which has 256 pixels per side.
    assert numbers == pytest.approx(expected_numbers, abs=1.5 * (scale or 256) / 256)
    # Location tokens keep their four digits.
    assert scale != 1024 or len(moved) == len(text)


def test_the_unit_is_never_guessed() -> None:
    text = '{"bbox_2d": [200, 300, 800, 600]}'
    with pytest.raises(DecodeError, match=r"\[200, 300, 800, 600\] may be pixels or thousandths"):
        move_coordinates([text], [cropped()], "auto")
    # The crop removes 200 pixels on each side, and scales the remaining 1200 to 256.
    units: Any = {"pixels": "0, 64, 128, 128", "thousandths": "100, 300, 900, 600"}
    for unit, numbers in (units | {"ignore": "200, 300, 800, 600"}).items():
        assert move_coordinates([text], [cropped()], unit) == [f'{{"bbox_2d": [{numbers}]}}']
    # In a 400 x 400 image, these numbers are too large to be pixels.
    assert move_coordinates([text], [cropped(400, 400)], "auto") == [text]


@pytest.mark.parametrize(
    ("text", "type_"),
    [
        ('"point_2d": [100, 600]', "coordinates_cropped"),
        ('"bbox_2d": [0, 0, 300, 600]', "coordinates_cropped"),
        ('"bbox_2d": [300, 0, 2000, 600]', "coordinates_unclear"),
        ('"bbox": [900, 700, 50, 50]', "coordinates_unclear"),  # a corner and a size
    ],
)
def test_cropped_or_unclear_coordinates_are_errors(text: str, type_: str) -> None:
    """The image has 1600 x 1200 pixels, and the crop keeps the columns from 200 to 1400."""
    with pytest.raises(DecodeError) as raised:
        move_coordinates([text], [cropped()], "pixels")
    assert raised.value.type == type_


def test_boxes_are_clipped_to_the_crop_and_need_images_of_equal_size() -> None:
    # The box covers the whole image, which is cropped and resized to 256 x 256 pixels.
    text = '"bbox_2d": [0, 0, 1600, 1200]'
    image = cropped()
    assert move_coordinates([text], [image, image], "auto") == ['"bbox_2d": [0, 0, 256, 256]']
    with pytest.raises(DecodeError, match="the images differ in size"):
        move_coordinates([text], [image, cropped(2000, 2000)], "auto")


def test_numbers_that_are_not_coordinates_are_unchanged() -> None:
    texts = ["Sort [1, 2, 3, 4] and [0.1, 0.2, 0.3, 0.4]. The point: (3, 4).", "A box: [1, 2, 3]"]
    assert move_coordinates(texts, [cropped()], "pixels") == texts
    assert count_coordinates(texts) == 0

    # After the word "bbox", the first list counts. The second has its corners in reverse order.
    assert count_coordinates(["Which bbox?", "[1, 2, 3, 4], not [4, 3, 2, 1]"]) == 1
