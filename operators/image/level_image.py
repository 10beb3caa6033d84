"""Resize, crop and encode an image for a level.

The image is resized to cover that size of the tokenizer which is nearest in ratio, and
centre-cropped to it. Images are never enlarged.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

from nextscale.infra.config import check_range
from nextscale.infra.image.pixels import DecodeError, Pixels, decode, encode_jpeg, resize_crop
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import Size, nearest_size
from nextscale.operators.image.blurred_boxes import Boxes
from nextscale.operators.image.borders import Bars

# Images between 1:4 and 4:1 lose at most 7.4% from level 256, and 18% at level 64. The limit
# rejects those beyond 1:5.7, or beyond 1:1.4 if the tokenizer only has squares.
MAX_CROPPED = 0.3


class Placement(NamedTuple):
    """Which part of a file an image shows, in pixels of the upright original."""

    full: Size
    box: tuple[float, float, float, float]  # top, left, height and width of the part
    target: Size  # to which the part was resized


@dataclass(frozen=True)
class LevelImage:
    """Crop images to ``level``.

    Raises ValueError for an unknown level, a quality outside 1 to 100, and a share outside 0 to 1.
    """

    level: int
    jpeg_quality: int
    max_cropped: float  # share of the pixels that may be cropped away
    sizes: tuple[Size, ...] = ()  # of the tokenizer at this level; empty: those of the paper

    def __post_init__(self) -> None:
        if not self.sizes:
            object.__setattr__(self, "sizes", PAPER.sizes(self.level))
        check_range(self, ("jpeg_quality",), 1, 100)
        check_range(self, ("max_cropped",), 0, 1)

    def target(self, height: int, width: int) -> Size:
        """Return the size at the level for an image of this size.

        Raises DecodeError ``too_small_for_level`` if the image would have to be enlarged.
        """
        target = nearest_size(height, width, self.sizes)
        if height < target[0] or width < target[1]:
            raise DecodeError(
                "too_small_for_level",
                f"{width}x{height} is below {target[1]}x{target[0]} of level {self.level}",
            )
        return target

    def cut(self, rgb: Pixels, target: Size, full: Size) -> dict[str, Any]:
        """Return ``image`` (a JPEG of ``target``'s size), ``width``, ``height`` and ``cropped``.

        ``rgb`` [h, w, 3] may already be reduced from its ``full`` size. Raises DecodeError
        ``too_elongated`` if more than ``max_cropped`` would be cropped away.
        """
        crop, cropped = resize_crop(rgb, *target)
        if cropped > self.max_cropped:
            raise DecodeError(
                "too_elongated",
                f"{full[1]}x{full[0]}: {cropped:.0%} would be cropped away, the maximum is "
                f"{self.max_cropped:.0%}",
            )
        height, width = target
        data = encode_jpeg(crop, self.jpeg_quality)
        return {"image": data, "width": width, "height": height, "cropped": cropped}

    def of_file(
        self, data: bytes, crop: str | None = None, boxes: Boxes | None = None
    ) -> dict[str, Any]:
        """Decode and `cut` a file, or its part ``crop`` (see `Probe`); raises DecodeError.

        ``boxes`` are blurred. The result also has a ``placement``, which segments do not store.
        """
        # 1.5 times the target's short side is enough for an accurate reduction, and JPEGs can still
        # be decoded at a reduced scale.
        decoded, bars = decode(data, self.level * 3 // 2), Bars.parse(crop)
        top, left, height, width = bars.box(decoded.height, decoded.width)
        full = height, width
        target = self.target(*full)
        _, _, rows, columns = bars.box(*decoded.rgb.shape[:2])
        if rows < target[0] or columns < target[1]:
            decoded = decode(data)  # extreme ratios: the reduced image is too small
        rgb = bars.crop(boxes.blur(decoded) if boxes else decoded.rgb)
        scale = min(height / target[0], width / target[1])
        size = scale * target[0], scale * target[1]
        box = top + (height - size[0]) / 2, left + (width - size[1]) / 2, *size
        placement = Placement((decoded.height, decoded.width), box, target)
        return self.cut(rgb, target, full) | {"placement": placement}
