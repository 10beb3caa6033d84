"""How well a caption fits its image."""

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, Literal

import numpy as np
import pyarrow as pa

from nextscale.infra.networks.memory import drop_outdated
from nextscale.infra.schema import column
from nextscale.operators.models.fixed_batches import Inputs
from nextscale.operators.models.image_features import (
    Features,
    ImageFeatures,
    features_of,
    require_encoder,
)
from nextscale.operators.operator import Operator

MAX_CHARACTERS = 4_000  # Only this much of a caption is scored, which is about 20 pieces.
GENERAL_CAPTION = "an image"  # This caption is true for every image.


@dataclass(frozen=True)
class CaptionSimilarity(Operator):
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
    def preprocess_reads(self) -> tuple[str, ...]:
        return (self.of, "error")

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
        drop_outdated(self, "_general_features", require_encoder(self.encoder).identity)
        _ = self._general_features

    def preprocess(self, batch: pa.Table) -> Inputs:
        """Return each caption's token ids [pieces, context], or None for a row without one."""
        rows = zip(batch[self.of].to_pylist(), batch["error"].is_valid().to_pylist(), strict=True)
        texts = [None if has_failed else text for text, has_failed in rows]
        usable_texts = [text[:MAX_CHARACTERS] for text in texts if text]
        ids = iter(require_encoder(self.encoder).tokenize_pieces(usable_texts))
        return [next(ids) if text else None for text in texts]

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        """Append the cosine between each image's features and its caption's features."""
        encoder = require_encoder(self.encoder)
        images = features_of(batch, encoder)
        pieces = []
        piece_rows = []
        for row, (image, ids) in enumerate(zip(images, inputs, strict=True)):
            if image is not None and ids is not None:
                pieces += list(ids)
                piece_rows += [row] * len(ids)

        # A long caption gets the scores of its most similar piece.
        scores: list[list[tuple[float, float]]] = [[] for _ in images]
        for row, text_features in zip(piece_rows, encoder.encode_ids(pieces), strict=True):
            image_features = images[row]
            assert image_features is not None
            assert text_features is not None
            generality = self._general_features @ text_features
            scores[row].append((float(image_features @ text_features), float(generality)))

        best_scores = [max(piece_scores, default=(None, None)) for piece_scores in scores]
        for number, field in enumerate(self.writes):
            values = [best[number] for best in best_scores]
            batch = batch.append_column(field, pa.array(values, field.type))
        return batch

    @cached_property
    def _general_features(self) -> Features:
        [features] = require_encoder(self.encoder).encode_prompts([GENERAL_CAPTION])
        return np.asarray(features)
