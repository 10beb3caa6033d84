"""Compare generated texts with the images that they describe.

A text's *match* is its cosine with an image, minus the cosine of the words "an image" with it. A
text that says nothing about the image, such as a request to attach it, thus has a match near 0,
although its cosine may be as high as that of a true text about another image. For several images,
and for a text that exceeds the encoder's context, the best pair of an image and a piece counts.
`benchmarks.text_match` measures the threshold.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.similarity import GENERAL_CAPTION, MAX_CHARACTERS
from nextscale.operators.models.image_features import Features, ImageFeatures, TokenIds

MISMATCH = "mismatch"
"""The check that a text fails if its match is too low."""


def check_text_encoder(encoder: ImageFeatures) -> None:
    """Raise ConfigError unless an encoder can also encode texts."""
    try:
        encoder.encode_prompts([GENERAL_CAPTION])
    except ConfigError as error:
        raise ConfigError(
            f"{str(error).rstrip('.')}. To compare the generated texts with their images, set "
            "`caption_encoder` to a model like SigLIP 2"
        ) from None


def prepare_images(encoder: ImageFeatures, groups: Sequence[Sequence[Pixels]]) -> list[list[Any]]:
    """Return the encoder's inputs for each group. An array in several groups gets the same one."""
    distinct = {id(image): image for group in groups for image in group}
    images = to_struct(list(distinct.values()))
    batch = pa.table({"image": images, "error": pa.nulls(len(images), ERROR_TYPE)})
    inputs = dict(zip(distinct, encoder.preprocess(batch), strict=True))
    return [[inputs[id(image)] for image in group] for group in groups]


def encode_prepared(encoder: ImageFeatures, groups: Sequence[Sequence[Any]]) -> list[Features]:
    """Return the features [images, d] of `prepare_images`. Each input is encoded once."""
    distinct = {id(pixels): pixels for group in groups for pixels in group}
    features = dict(zip(distinct, encoder.encode_pixels(distinct.values()), strict=True))
    return [np.array([features[id(pixels)] for pixels in group]) for group in groups]


def encode_images(encoder: ImageFeatures, groups: Sequence[Sequence[Pixels]]) -> list[Features]:
    """Return the features [images, d] of each group. An array in several groups is encoded once."""
    return encode_prepared(encoder, prepare_images(encoder, groups))


def tokenize_answers(encoder: ImageFeatures, texts: Sequence[str]) -> list[TokenIds]:
    """Return the token ids [pieces, context] of each text, for `match_tokenized`."""
    return encoder.tokenize_pieces([text[:MAX_CHARACTERS] for text in texts])


def measure_matches(
    encoder: ImageFeatures, texts: Sequence[str], image_features: Sequence[Features]
) -> list[float]:
    """Return the match of each text with its images, whose features are [images, d] or [d]."""
    return match_tokenized(encoder, tokenize_answers(encoder, texts), image_features)


def match_tokenized(
    encoder: ImageFeatures, pieces_by_text: Sequence[TokenIds], image_features: Sequence[Features]
) -> list[float]:
    """Return `measure_matches` for the results of `tokenize_answers`."""
    if not pieces_by_text:
        return []
    [general] = encoder.encode_prompts([GENERAL_CAPTION])
    encoded = iter(encoder.encode_ids([piece for pieces in pieces_by_text for piece in pieces]))

    matches = []
    for pieces, images in zip(pieces_by_text, image_features, strict=True):
        text_features = np.array([next(encoded) for _ in pieces])
        matches.append(float(((text_features - general) @ images.T).max()))
    return matches
