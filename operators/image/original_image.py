"""Whole images for the documents of exports."""

from typing import Any

from nextscale.infra.image.pixels import decode
from nextscale.operators.image.blurred_boxes import Boxes
from nextscale.operators.image.borders import Bars
from nextscale.operators.image.level_image import Placement


class OriginalImage:
    """Replaces `LevelImage` to keep the size and shape of images."""

    def of_file(
        self, data: bytes, crop: str | None = None, boxes: Boxes | None = None
    ) -> dict[str, Any]:
        """Return the same as `LevelImage.of_file`, with a file of `infra.image.portable`.

        Raises DecodeError.
        """
        from nextscale.infra.image import portable  # imports Pillow

        if not (crop or boxes) and (file := portable.copy_portable(data)):
            full = file.height, file.width
            box = 0, 0, *full
        else:
            decoded, bars = decode(data), Bars.parse(crop)
            rgb = bars.crop(boxes.blur(decoded) if boxes else decoded.rgb)
            file = portable.encode_portable(rgb, data, decoded.format)
            full = decoded.height, decoded.width
            box = bars.box(*full)
        return {
            "image": file.data,
            "width": file.width,
            "height": file.height,
            "cropped": 0.0,
            "placement": Placement(full, box, (file.height, file.width)),
        }
