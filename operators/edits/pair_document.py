"""Documents of edits and of subject-driven generation (paper, section 5.3)."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.image.alignment import IDENTITY, Box, Transform, align_images, common_boxes
from nextscale.infra.image.arrays import Decoded
from nextscale.infra.image.pixels import Pixels, decode
from nextscale.infra.sequence.schedules import Size, nearest_size
from nextscale.operators.columns import DOCUMENT, append_results, compute_rows
from nextscale.operators.edits.shared_mark import Margins
from nextscale.operators.image.coordinates import Unit, move_coordinates
from nextscale.operators.image.level_image import MAX_CROPPED, LevelImage, Placement, centre_crop
from nextscale.operators.image.original_image import OriginalImage, with_export_check
from nextscale.operators.operator import Operator

EDIT_TURN = pa.struct(
    [
        ("sample_id", pa.string()),
        ("instruction", pa.string()),
        ("images", pa.list_(pa.large_binary())),  # The inputs, followed by the output.
        ("alignment", pa.list_(pa.float32())),  # See `PairChanges`. Null leaves the images alone.
    ]
)


@dataclass(frozen=True)
class PairDocument(Operator):
    """Write one document for the pairs in ``turns``, a list of `EDIT_TURN`.

    Each turn consists of its input images as conditions, the instruction, and the output image as
    target. Only targets have loss. The output of a turn is repeated as the condition of the next
    one, because a target does not show the model its own finest scale.

    If a turn has an ``alignment``, its first input is warped onto its output, and both are cropped
    to their common area. Each turn is aligned separately, so that the crops do not add up. The
    margins of ``crop`` are removed first.

    All images have the size of ``level``. Row errors have the stage ``documents`` and the types of
    `LevelImage` and `move_coordinates`. Raises ValueError for invalid parameters.
    """

    reads: ClassVar[tuple[str, ...]] = ("doc_id", "source", "task", "turns", "error")
    writes: ClassVar[pa.Schema] = DOCUMENT
    version: ClassVar[int] = 6

    level: int = 256  # Resolution level to which images are resized and cropped.
    jpeg_quality: int = 95  # JPEG quality of the stored images, from 1 to 100.
    max_cropped: float = MAX_CROPPED  # Maximum fraction of an image that cropping may remove.
    # The tokenizer's image sizes at this resolution, as (height, width). Default: the paper's.
    sizes: tuple[Size, ...] = ()
    # Unit of boxes and points in the texts, if their notation does not define one. Coordinates are
    # adjusted to the cropped image, unless this is `ignore`.
    coordinates: Unit = "auto"
    originals: bool = False  # Whether to keep whole images at their original size, for exports.
    # The margins to remove from all images of a source, by its name.
    crop: dict[str, Margins] = field(default_factory=dict, hash=False)

    def __post_init__(self) -> None:
        _ = self._cropper  # Creating the cropper validates the parameters.

    @property
    def _cropper(self) -> LevelImage | OriginalImage:
        if self.originals:
            return OriginalImage()
        return LevelImage(self.level, self.jpeg_quality, self.max_cropped, self.sizes)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        build = with_export_check(self, type(self)._document)
        sources = batch["source"].to_pylist() if self.crop else [""] * len(batch)
        margins = [self.crop.get(source) for source in sources]
        rows = zip(batch["turns"], margins, strict=True)
        documents = compute_rows(errors, "documents", rows, lambda row: build(*row))
        sample_ids = []
        for turns in batch["turns"]:
            sample_ids.append([turn["sample_id"].as_py() for turn in turns.values])
        columns: dict[str, list[Any]] = {"sample_ids": sample_ids, "segments": documents}
        return append_results(batch, self.writes, columns, errors)

    def _document(self, turns: pa.Scalar, margins: Margins | None) -> list[dict[str, Any]]:
        """Return the segments of all turns of one editing session, in order."""
        segments = []
        for turn in turns.values:
            segments += self._segments(turn.as_py(), margins)
        return segments

    def _segments(self, turn: Mapping[str, Any], margins: Margins | None) -> list[dict[str, Any]]:
        """Return one turn's segments: the input images, the instruction and the output image."""
        sample = {"sample_id": turn["sample_id"]}
        images = [{"kind": "image"} | image | sample for image in self._images(turn, margins)]
        inputs = images[:-1]
        output = images[-1]
        [instruction] = move_coordinates([turn["instruction"]], inputs, self.coordinates)

        segments = [image | {"role": "condition", "loss": False} for image in inputs]
        segments.append({"kind": "text", "text": instruction, "loss": False} | sample)
        segments.append(output | {"role": "target", "loss": True})
        return segments

    def _images(self, turn: Mapping[str, Any], margins: Margins | None) -> list[dict[str, Any]]:
        """Return the fields of `LevelImage.of_file` for a turn's inputs and its output."""
        files = turn["images"]
        # This also rejects originals that are too small or too elongated for the level.
        images = [self._cropper.of_file(data) for data in files]
        remaining = (margins or Margins()).box
        if margins:
            for index, data in enumerate(files):
                original = self._decode(data)
                rgb = original.rgb[remaining.slices(original.rgb)]
                images[index] = self._encode_area(data, original, rgb, remaining)
        if turn["alignment"] is None:
            return images

        transform = np.reshape(turn["alignment"], (2, 3))
        input_height, input_width = images[0]["placement"].full
        height, width = images[-1]["placement"].full
        has_same_ratio = input_height * width == input_width * height
        if not has_same_ratio or not np.array_equal(transform, IDENTITY):
            images[0], images[-1] = self._align(files[0], files[-1], transform, remaining)
        return images

    def _align(
        self, input_file: bytes, output_file: bytes, transform: Transform, remaining: Box
    ) -> list[dict[str, Any]]:
        """Return the segment fields of the area that ``remaining`` has in both images."""
        files = (input_file, output_file)
        originals = [self._decode(data) for data in files]
        before, after = (original.rgb[remaining.slices(original.rgb)] for original in originals)
        transform = remaining.restrict(transform)
        aligned = align_images(before, after, transform)
        areas = map(remaining.locate, common_boxes(transform))
        rows = zip(files, originals, aligned, areas, strict=True)
        return [self._encode_area(*row) for row in rows]

    def _decode(self, data: bytes) -> Decoded:
        return decode(data, None if self.originals else 2 * self.level)

    def _encode_area(
        self, data: bytes, original: Decoded, rgb: Pixels, area: Box
    ) -> dict[str, Any]:
        """Return the segment fields for the pixels ``rgb``, which show an area of a file."""
        from nextscale.infra.image.portable import encode_portable  # This imports Pillow.

        cropper = self._cropper
        full = (original.height, original.width)
        size = (rgb.shape[0], rgb.shape[1])
        if isinstance(cropper, LevelImage):
            # The crop may be enlarged, or no pair with exactly the level's size would remain.
            image = cropper.cut(rgb, nearest_size(*size, cropper.sizes), full)
        else:
            file = encode_portable(rgb, data, original.format)
            image = {"image": file.data, "width": file.width, "height": file.height}
            image["cropped"] = 0.0
        target = (image["height"], image["width"])
        box = centre_crop(area.in_pixels(*full), size, target)
        return image | {"placement": Placement(full, box, target)}
