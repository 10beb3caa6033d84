"""Detection of the images that web pages use for their layout and for selling, from features."""

from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.networks.memory import drop_outdated
from nextscale.infra.schema import column, make_schema
from nextscale.operators.models.image_features import (
    LOGIT_SCALE,
    ImageFeatures,
    feature_matrix,
    require_encoder,
)
from nextscale.operators.operator import Operator
from nextscale.operators.vectors import Matrix, products, with_nulls

# The prompts were chosen on the split `tune` of benchmarks/quality/crawls.csv.
_JUNK_PROMPTS = {
    "advert": (
        "an advertisement", "a promotional banner with text", "a sale banner", "a flyer",
        "a poster with text", "a video thumbnail with a title", "a blog header with a title",
        "a meme with text", "a quote on a background", "a greeting card with text",
        "a photo with a text overlay",
    ),
    "icon_sheet": (
        "a set of icons", "icon set", "a collection of vector icons", "a set of vector symbols",
        "a sheet of clip art", "a set of design elements",
    ),
    "lone_logo": ("a logo", "a company logo", "a wordmark", "a badge", "a button", "an app icon"),
    "placeholder": (
        "a placeholder image", "image not available", "no image available", "coming soon",
        "404 not found", "a default avatar", "a blank image",
    ),
    "screenshot": (
        "a screenshot", "a screenshot of a website", "a screenshot of an app",
        "a presentation slide", "a page of text", "a scanned document", "a label with text",
        "a table of numbers", "a chart", "a diagram", "an infographic",
    ),
}  # fmt: skip
# Covers, packages and signs are listed, because their text belongs to the depicted object.
_ORDINARY_PROMPTS = (
    "a picture of something", "a photo", "a photo of a person", "a photo of an animal",
    "a photo of food", "a photo of a building", "a photo of a room", "a photo of an object",
    "a landscape", "a product photo", "an illustration", "a painting", "a drawing", "a cartoon",
    "vector art", "a 3d render", "a pattern", "a map", "a book cover", "an album cover",
    "a product package", "a t-shirt", "a sign",
)  # fmt: skip


class _PromptFeatures(NamedTuple):
    junk: Matrix  # The mean features of each score's prompts, [scores, d].
    ordinary: Matrix  # The features of `_ORDINARY_PROMPTS`, [prompts, d].


@dataclass(frozen=True)
class WebJunk(Operator):
    """Write ``advert``, ``icon_sheet``, ``lone_logo``, ``placeholder`` and ``screenshot``.

    Each score compares the mean of its prompts with the best prompt for an ordinary image, such as
    "a painting" or "a book cover". It is 0.5 if both fit equally well, and is not a probability.
    The scores suit all types of images, and cost nothing if another operator uses the encoder.

    Each encoder has its own scale. `init images --crawl` has thresholds for SigLIP 2 base.

    Raises ConfigError (from ``prepare``) without an encoder for texts.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("advert", pa.float32(), "0..1", "advertisement, banner, meme or title card"),
        column("icon_sheet", pa.float32(), "0..1", "several icons or pieces of clip art"),
        column("lone_logo", pa.float32(), "0..1", "only a logo, badge or button"),
        column("placeholder", pa.float32(), "0..1", "notice or symbol for a missing image"),
        column("screenshot", pa.float32(), "0..1", "screenshot, slide, chart or page of text"),
    )
    version: ClassVar[int] = 1
    is_detector: ClassVar[bool] = True

    encoder: ImageFeatures | None = None  # Image-text encoder. Default: the recipe's `encoder`.

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "error")

    def prepare(self) -> None:
        """Encode the prompts, so that workers do not load the text encoder."""
        drop_outdated(self, "_prompt_features", require_encoder(self.encoder).identity)
        _ = self._prompt_features

    def __call__(self, batch: pa.Table) -> pa.Table:
        features, has_features = feature_matrix(batch, require_encoder(self.encoder))
        junk = products(features, self._prompt_features.junk)
        ordinary = products(features, self._prompt_features.ordinary).max(axis=1, keepdims=True)
        scores = 1 / (1 + np.exp(-LOGIT_SCALE * (junk - ordinary)))
        for field, values in zip(self.writes, scores.T, strict=True):
            batch = batch.append_column(field, with_nulls(values, has_features, field.type))
        return batch

    @cached_property
    def _prompt_features(self) -> _PromptFeatures:
        groups = [_JUNK_PROMPTS[name] for name in self.writes.names]
        prompts = [prompt for group in (*groups, _ORDINARY_PROMPTS) for prompt in group]
        features = require_encoder(self.encoder).encode_prompts(prompts)
        *junk, ordinary = np.split(features, np.cumsum([len(group) for group in groups]))
        return _PromptFeatures(np.stack([group.mean(axis=0) for group in junk]), ordinary)
