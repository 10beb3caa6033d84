"""Whether the change between two images fits the instruction, with a CLIP or SigLIP model."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows
from nextscale.operators.edits.instructions import parse_instruction
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.models.image_features import (
    Features,
    ImageFeatures,
    features_of,
    require_encoder,
)
from nextscale.operators.operator import Operator


class _Edit(NamedTuple):
    """The encoder's inputs for an edit. Without an instruction, only ``pixels`` is set."""

    pixels: NDArray[Any] | None  # The input image.
    names_content: bool | None = None
    new_ids: NDArray[Any] | None = None  # The tokens of the content that the edit should add.
    old_ids: NDArray[Any] | None = None  # The tokens of the content that the edit should remove.


@dataclass(frozen=True)
class EditSimilarity(Operator):
    """Score how similar an edit's input and output are, and how well it follows the instruction.

    ``edit_direction`` is the directional similarity of R. Gal et al., arXiv:2108.00946: the cosine
    between the change of the image's features and the change that the instruction asks for. For
    "Turn the cat into a dog", this is "a dog" minus "the cat". It is null if both images are equal.

    The direction is reliable where ``names_content`` is true, which holds for English instructions
    to add, remove or replace something. It hardly sees changes of pose, position or tone. The scale
    depends on the model. With SigLIP 2 base, a good edit of the content exceeds 0.04.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("input_similarity", pa.float32(), "-1..1", "cosine of input and output image"),
        column("edit_direction", pa.float32(), "-1..1", "cosine of image change and instruction"),
        column("names_content", pa.bool_(), "", "whether it adds, removes or replaces something"),
    )
    version: ClassVar[int] = 2
    needs_device: ClassVar[bool] = True

    encoder: ImageFeatures | None = None  # Image-text encoder. Default: the recipe's `encoder`.

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "input_image", "caption", "error")

    @property
    def preprocess_reads(self) -> tuple[str, ...]:
        return ("input_image", "caption", "error")

    def prepare(self) -> None:
        """Raise ConfigError unless there is an encoder for texts."""
        CaptionSimilarity(self.encoder).prepare()

    def preprocess(self, batch: pa.Table) -> Iterator[_Edit]:
        """Resize each edit's input image, and tokenize the content that its instruction names."""
        encoder = require_encoder(self.encoder)
        images = encoder.preprocess(
            pa.table({"image": batch["input_image"], "error": batch["error"]})
        )
        for pixels, caption in zip(images, batch["caption"].to_pylist(), strict=True):
            if pixels is None or not caption:
                yield _Edit(pixels)
                continue
            instruction = parse_instruction(caption)
            new, old = encoder.tokenize_texts([instruction.new or None, instruction.old or None])
            yield _Edit(pixels, instruction.names_content, new, old)

    def infer(self, batch: pa.Table, inputs: Iterable[_Edit | None]) -> pa.Table:
        """Encode the input images and the instructions, and append the scores."""
        encoder = require_encoder(self.encoder)
        edits = [edit or _Edit(None) for edit in inputs]
        input_features = encoder.encode_pixels(edit.pixels for edit in edits)
        output_features = features_of(batch, encoder)
        added = encoder.encode_ids(edit.new_ids for edit in edits)
        removed = encoder.encode_ids(edit.old_ids for edit in edits)

        rows: list[dict[str, Any]] = [{} for _ in edits]
        for row, (before, after) in enumerate(zip(input_features, output_features, strict=True)):
            if before is None or after is None:
                continue
            rows[row]["input_similarity"] = float(before @ after)
            rows[row]["names_content"] = edits[row].names_content
            change = after - before
            wanted = _or_zero(added[row]) - _or_zero(removed[row])
            lengths = float(np.linalg.norm(change) * np.linalg.norm(wanted))
            if lengths > 0:
                rows[row]["edit_direction"] = float(change @ wanted) / lengths
        return append_rows(batch, self.writes, rows)


def _or_zero(features: Features | None) -> Any:
    return 0.0 if features is None else features
