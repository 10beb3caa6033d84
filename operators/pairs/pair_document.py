"""Documents of edits and of subject-driven generation (paper, section 5.3)."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.sequence.schedules import Size
from nextscale.operators.columns import DOCUMENT, append_results, compute_rows
from nextscale.operators.image.coordinates import Unit, move_coordinates
from nextscale.operators.image.level_image import MAX_CROPPED, LevelImage
from nextscale.operators.image.original_image import OriginalImage

PAIR_TURN = pa.struct(
    [
        ("sample_id", pa.string()),
        ("instruction", pa.string()),
        ("images", pa.list_(pa.large_binary())),  # the inputs, then the output
    ]
)


@dataclass(frozen=True)
class PairDocument:
    """Write one document for the pairs in ``turns``, a list of `PAIR_TURN`.

    Each turn consists of its input images as conditions, the instruction, and the output image as
    target. Only targets have loss. The output of a turn is repeated as the condition of the next
    one, because a target does not show the model its own finest scale.

    All images have the size of ``level``. Row errors have the stage ``documents`` and the types of
    `LevelImage` and `move_coordinates`. Raises ValueError for invalid parameters.
    """

    reads: ClassVar[tuple[str, ...]] = ("doc_id", "source", "task", "turns", "error")
    writes: ClassVar[pa.Schema] = DOCUMENT
    version: ClassVar[int] = 3

    level: int = 256
    jpeg_quality: int = 95
    max_cropped: float = MAX_CROPPED  # share of each image that may be cropped away
    sizes: tuple[Size, ...] = ()  # to which images are cropped; see `LevelImage`
    coordinates: Unit = "auto"  # of boxes and points in the texts whose notation has no unit
    originals: bool = False  # for exports: whole images instead of those at the level

    def __post_init__(self) -> None:
        _ = self._cropper  # checks the parameters

    @property
    def _cropper(self) -> LevelImage | OriginalImage:
        if self.originals:
            return OriginalImage()
        return LevelImage(self.level, self.jpeg_quality, self.max_cropped, self.sizes)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        documents = compute_rows(errors, "documents", batch["turns"], self._document)
        samples = [[turn["sample_id"].as_py() for turn in turns.values] for turns in batch["turns"]]
        columns: dict[str, list[Any]] = {"sample_ids": samples, "segments": documents}
        return append_results(batch, self.writes, columns, errors)

    def _document(self, turns: pa.Scalar) -> list[dict[str, Any]]:
        return [segment for turn in turns.values for segment in self._segments(turn.as_py())]

    def _segments(self, turn: Mapping[str, Any]) -> list[dict[str, Any]]:
        sample = {"sample_id": turn["sample_id"]}
        *inputs, output = (
            {"kind": "image"} | self._cropper.of_file(data) | sample for data in turn["images"]
        )
        [instruction] = move_coordinates([turn["instruction"]], inputs, self.coordinates)
        return [
            *(image | {"role": "condition", "loss": False} for image in inputs),
            {"kind": "text", "text": instruction, "loss": False} | sample,
            output | {"role": "target", "loss": True},
        ]
