"""How well a caption fits its image."""

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import column
from nextscale.operators.columns import append_rows
from nextscale.operators.models.image_features import ImageFeatures, features_of, require_encoder

MAX_CHARACTERS = 4_000  # Only this much of a caption is scored, which is about 20 pieces.
_GENERAL_CAPTION = "an image"  # This caption is true for every image.


@dataclass(frozen=True)
class CaptionSimilarity:
    """Write ``caption_similarity`` or ``text_similarity``, the cosine of image and text features.

    The scale depends on the model. In rules, ``$caption_threshold`` is the measured threshold of
    the encoder. A caption that exceeds the model's context is scored in pieces, and the best one
    counts. Rows without a caption get null.

    A low cosine only shows that a specific caption is wrong, because a general one is not close to
    any image. ``caption_generality`` or ``text_generality`` is therefore the text's cosine with "an
    image". With SigLIP 2 base, styles, trigger words and quality tags have more than 0.72.
    """

    version: ClassVar[int] = 3
    needs_device: ClassVar[bool] = True

    encoder: ImageFeatures | None = None  # Image-text encoder. Default: the recipe's `encoder`.
    # Which text to score: the `caption` that came with the image, or the generated `text`.
    of: Literal["caption", "text"] = "caption"

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", self.of, "error")

    @property
    def writes(self) -> pa.Schema:
        meaning = {
            "caption": "cosine of image and given caption",
            "text": "cosine of image and text",
        }
        return pa.schema(
            [
                column(f"{self.of}_similarity", pa.float32(), "-1..1", meaning[self.of]),
                column(
                    f"{self.of}_generality", pa.float32(), "-1..1", "how unspecific the text is"
                ),
            ]
        )

    def prepare(self) -> None:
        """Raise ConfigError unless there is an encoder for texts."""
        require_encoder(self.encoder).encode_prompts([_GENERAL_CAPTION])

    def __call__(self, batch: pa.Table) -> pa.Table:
        """Append the cosine between each image's features and its caption's features."""
        encoder = require_encoder(self.encoder)
        images = features_of(batch, encoder)

        # Split long captions into pieces that fit into the text encoder's context.
        pieces = []
        piece_rows = []
        for row, text in enumerate(batch.column(self.of).to_pylist()):
            if text and images[row] is not None:
                for piece in encoder.split_text(text[:MAX_CHARACTERS]):
                    pieces.append(piece)
                    piece_rows.append(row)

        # A long caption gets the scores of its most similar piece.
        [general] = encoder.encode_prompts([_GENERAL_CAPTION])
        scores: list[list[tuple[float, float]]] = [[] for _ in images]
        for row, text_features in zip(piece_rows, encoder.encode_texts(pieces), strict=True):
            similarity = float(np.dot(images[row], text_features))  # type: ignore[arg-type]
            scores[row].append((similarity, float(general @ text_features)))

        best_scores = [max(piece_scores, default=(None, None)) for piece_scores in scores]
        rows = [dict(zip(self.writes.names, best, strict=True)) for best in best_scores]
        return append_rows(batch, self.writes, rows)
