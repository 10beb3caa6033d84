"""Whole images at their original size, for exports.

An export reruns the operator that builds the documents, with ``originals`` set. Images are then
written as *portable* files, which have no metadata, and which plain Pillow decodes to the same
pixels as we do (see `infra.image.portable`).
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.schema import COORDINATES_LOST, PACK_LIMITS
from nextscale.infra.sequence.schedules import Size
from nextscale.operators.image.blurred_boxes import Boxes
from nextscale.operators.image.borders import Bars
from nextscale.operators.image.level_image import Placement
from nextscale.operators.image.transform import Change


class OriginalImage:
    """Replaces `LevelImage` to keep the size and shape of images."""

    def of_size(self, full: Size, crop: str | None = None) -> dict[str, Any]:
        """Return the fields of `of_file` without ``image``, given the size with the bars."""
        box = Bars.parse(crop).box(*full)
        _, _, height, width = box
        placement = Placement(full, box, (height, width))
        return {"height": height, "width": width, "cropped": 0.0, "placement": placement}

    def of_file(
        self,
        data: bytes,
        crop: str | None = None,
        boxes: Boxes | None = None,
        change: Change | None = None,
    ) -> dict[str, Any]:
        """Convert an image to a JPEG, PNG or WebP without metadata. Re-encode it only if necessary.

        Args:
            data: The encoded image.
            crop: The content without letterbox bars, as WIDTHxHEIGHT+LEFT+TOP from `Probe`.
            boxes: Regions to blur, such as faces.
            change: The user's transforms, which get the image without its bars.

        Returns:
            The same segment fields as `LevelImage.of_file`.

        Raises:
            DecodeError: The image is damaged, or its boxes are invalid.
        """
        from nextscale.infra.image import portable  # This imports Pillow.

        changes_pixels = bool(crop or boxes or change)
        # `copy_portable` returns None if other programs would decode the file differently.
        file = None if changes_pixels else portable.copy_portable(data)
        if file:
            original_size = file.height, file.width
            crop_box = (0, 0, file.height, file.width)
        else:
            decoded = decode(data)
            bars = Bars.parse(crop)
            rgb = bars.crop(boxes.blur(decoded) if boxes else decoded.rgb)
            if change:
                rgb = change(rgb)
            file = portable.encode_portable(rgb, data, decoded.format)
            original_size = decoded.height, decoded.width
            crop_box = bars.box(*original_size)

        return {
            "image": file.data,
            "width": file.width,
            "height": file.height,
            "cropped": 0.0,
            "placement": Placement(original_size, crop_box, (file.height, file.width)),
        }


def with_export_check(
    operator: Any, build: Callable[..., list[dict[str, Any]]]
) -> Callable[..., list[dict[str, Any]]]:
    """Bind the method ``build``, which returns a document's segments, to its operator.

    A sample whose error is in `PACK_LIMITS` is exported, so this error must not hide another one.
    The returned function therefore also builds such a document with ``originals``, and raises the
    DecodeError of this attempt if there is one.
    """

    def check_export(*row: Any) -> None:
        try:
            build(replace(operator, originals=True), *row)
        except DecodeError as error:
            if error.type in PACK_LIMITS:  # At full size, only coordinates can have these types.
                raise DecodeError(COORDINATES_LOST, str(error)) from None
            raise

    def build_checked(*row: Any) -> list[dict[str, Any]]:
        try:
            return build(operator, *row)
        except DecodeError as error:
            if error.type in PACK_LIMITS:
                check_export(*row)
            raise

    return build_checked
