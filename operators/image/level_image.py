"""Resize, crop and encode an image for a level.

At each resolution level, the tokenizer accepts a few image sizes. An image is resized to cover the
size with the nearest aspect ratio, and then centre-cropped to it. Images are never enlarged.
"""

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

from nextscale.infra.config import check_range
from nextscale.infra.image.arrays import resize_by_halving
from nextscale.infra.image.pixels import (
    DecodeError,
    Pixels,
    crop_to_aspect,
    decode,
    encode_jpeg,
    measure_crop,
)
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Size, nearest_size
from nextscale.operators.image.blurred_boxes import Boxes
from nextscale.operators.image.borders import Bars
from nextscale.operators.image.transform import Change

# Images between 1:4 and 4:1 lose at most 7.4% at levels from 256, and 18% at level 64. This limit
# rejects aspect ratios beyond 1:5.7, or beyond 1:1.4 if the tokenizer only accepts squares.
MAX_CROPPED = 0.3


class Placement(NamedTuple):
    """Where a crop lies in its upright original image. All values are in pixels."""

    full: Size  # Height and width of the original.
    box: tuple[float, float, float, float]  # Top, left, height and width of the crop.
    target: Size  # Height and width to which the crop was resized.

    @property
    def is_unchanged(self) -> bool:
        """Whether the image was neither cropped nor resized."""
        return self.target == self.full and self.box == (0, 0, *self.full)


def centre_crop(
    box: tuple[float, float, float, float], size: Size, target: Size
) -> tuple[float, float, float, float]:
    """Return what remains of a `Placement.box` if its image of ``size`` is cut to ``target``."""
    top, left, height, width = box
    scale = min(size[0] / target[0], size[1] / target[1])
    crop_height = scale * target[0] * (height / size[0])
    crop_width = scale * target[1] * (width / size[1])
    crop_top = top + (height - crop_height) / 2
    crop_left = left + (width - crop_width) / 2
    return crop_top, crop_left, crop_height, crop_width


@dataclass(frozen=True)
class LevelImage:
    """Resizes and centre-crops images to the tokenizer's sizes at a resolution level.

    Raises ValueError for an unknown level, and for a parameter that is out of range.
    """

    level: int  # Resolution level, such as 256.
    jpeg_quality: int = 95  # JPEG quality of the results, from 1 to 100.
    max_cropped: float = MAX_CROPPED  # Maximum fraction of an image that cropping may remove.
    # The tokenizer's image sizes at this resolution, as (height, width). Default: the paper's.
    sizes: tuple[Size, ...] = ()

    def __post_init__(self) -> None:
        if not self.sizes:
            object.__setattr__(self, "sizes", PAPER.sizes(self.level))
        check_range(self, ("jpeg_quality",), 1, 100)
        check_range(self, ("max_cropped",), 0, 1)

    def target(self, height: int, width: int) -> Size:
        """Return the level's (height, width) whose aspect ratio is nearest to an image's.

        Raises DecodeError ``too_small_for_level`` if the image would have to be enlarged.
        """
        target = nearest_size(height, width, self.sizes)
        target_height, target_width = target
        if height < target_height or width < target_width:
            raise DecodeError(
                "too_small_for_level",
                f"{width}x{height} is below {target_width}x{target_height} "
                f"of resolution {self.level}",
            )
        return target

    @property
    def fits_sql(self) -> str:
        """An SQL condition on ``height`` and ``width`` for the images that `cut` would accept."""
        # The nearest size changes at the geometric mean of two neighbouring aspect ratios. Lists
        # are parsed ten times as fast as a CASE with a branch for each size.
        sizes = sorted(map(list, self.sizes), key=lambda size: size[0] / size[1])
        limits = [
            math.sqrt(flat[0] / flat[1] * tall[0] / tall[1]) for flat, tall in pairwise(sizes)
        ]
        index = f"1 + len(list_filter({limits}::DOUBLE[], lambda x: x <= height / width))"
        ratio = "(height * size[2]::DOUBLE) / (width * size[1]::DOUBLE)"
        cropped = f"1 - least({ratio}, 1 / ({ratio}))"
        fits = f"height >= size[1] AND width >= size[2] AND {cropped} <= {self.max_cropped}"
        nearest_fits = f"list_transform([{sizes}[{index}]], lambda size: {fits})[1]"
        min_pixels = min(height * width for height, width in sizes)
        return f"if(height::BIGINT * width >= {min_pixels}, {nearest_fits}, false)"

    def cut(self, rgb: Pixels, target: Size, full: Size) -> dict[str, Any]:
        """Resize and centre-crop an image to ``target``, and encode it as a JPEG.

        Args:
            rgb: The image, uint8 [h, w, 3]. It may already have been downscaled.
            target: The result's height and width.
            full: The original height and width, for the error message.

        Returns:
            The segment fields ``image``, ``width``, ``height`` and ``cropped`` (the lost fraction).

        Raises:
            DecodeError: More than ``max_cropped`` would be lost (type ``too_elongated``).
        """
        _, _, cropped = measure_crop(rgb.shape[0], rgb.shape[1], *target)
        self._check_cropped(cropped, full)
        return self._encode(rgb, target)

    def _check_cropped(self, cropped: float, full: Size) -> None:
        if cropped > self.max_cropped:
            raise DecodeError(
                "too_elongated",
                f"{full[1]}x{full[0]}: {cropped:.0%} would be cropped away, the maximum is "
                f"{self.max_cropped:.0%}",
            )

    def _encode(self, rgb: Pixels, target: Size) -> dict[str, Any]:
        height, width = target
        crop, cropped = crop_to_aspect(rgb, height, width)
        data = encode_jpeg(resize_by_halving(crop, height, width), self.jpeg_quality)
        return {"image": data, "width": width, "height": height, "cropped": cropped}

    def of_size(self, full: Size, crop: str | None = None) -> dict[str, Any]:
        """Return the fields of `of_file` without ``image``, given only the image's size.

        Args:
            full: The height and width of the upright image, including its bars.
            crop: The content without letterbox bars, as WIDTHxHEIGHT+LEFT+TOP from `Probe`.

        Raises:
            DecodeError: The image is too small or too elongated.
        """
        top, left, height, width = Bars.parse(crop).box(*full)
        target = self.target(height, width)
        _, _, cropped = measure_crop(height, width, *target)
        self._check_cropped(cropped, (height, width))
        box = centre_crop((top, left, height, width), (height, width), target)
        placement = Placement(full, box, target)
        return {"height": target[0], "width": target[1], "cropped": cropped, "placement": placement}

    def of_file(
        self,
        data: bytes,
        crop: str | None = None,
        boxes: Boxes | None = None,
        change: Change | None = None,
    ) -> dict[str, Any]:
        """Decode an image file, and convert it to a JPEG with one of the level's sizes.

        Args:
            data: The encoded image.
            crop: The content without letterbox bars, as WIDTHxHEIGHT+LEFT+TOP from `Probe`.
            boxes: Regions to blur, such as faces.
            change: The user's transforms, which get the image without its bars.

        Returns:
            The fields from `cut`, and a ``placement`` for adjusting coordinates in texts. The
            placement is not stored.

        Raises:
            DecodeError: The image is damaged, too small or too elongated, or its boxes are invalid.
        """
        # 1.5 times the target's short side is enough for an accurate reduction, and JPEGs can still
        # be decoded at a reduced scale.
        decoded = decode(data, self.level * 3 // 2, exact=False)
        # `decoded.height` and `decoded.width` are the original size. `decoded.rgb` may be smaller.
        fields = self.of_size((decoded.height, decoded.width), crop)

        bars = Bars.parse(crop)
        _, _, reduced_height, reduced_width = bars.box(*decoded.rgb.shape[:2])
        if reduced_height < fields["height"] or reduced_width < fields["width"]:
            decoded = decode(data)  # With an extreme aspect ratio, the reduced image is too small.
        rgb = bars.crop(boxes.blur(decoded) if boxes else decoded.rgb)
        if change:
            rgb = change(rgb)
        return fields | self._encode(rgb, fields["placement"].target)
