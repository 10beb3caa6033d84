"""Compare generated texts with the images that they describe.

A text's *match* is its cosine with an image, minus the cosine of the words "an image" with it. A
text that says nothing about the image, such as a request to attach it, thus has a match near 0,
although its cosine may be as high as that of a true text about another image. For several images,
and for a text that exceeds the encoder's context, the best pair of an image and a piece counts.
`benchmarks.text_match` measures the threshold.
"""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.similarity import GENERAL_CAPTION, MAX_CHARACTERS
from nextscale.operators.models.image_features import Features, ImageFeatures, features_of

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


def encode_images(encoder: ImageFeatures, groups: Sequence[Sequence[Pixels]]) -> list[Features]:
    """Return the features [images, d] of each group. An array in several groups is encoded once."""
    distinct = {id(image): image for group in groups for image in group}
    if not distinct:
        return []
    images = to_struct(list(distinct.values()))
    batch = encoder(pa.table({"image": images, "error": pa.nulls(len(images), ERROR_TYPE)}))
    features = dict(zip(distinct, features_of(batch, encoder), strict=True))
    return [np.array([features[id(image)] for image in group]) for group in groups]


def measure_matches(
    encoder: ImageFeatures, texts: Sequence[str], image_features: Sequence[Features]
) -> list[float]:
    """Return the match of each text with its images, whose features are [images, d] or [d]."""
    if not texts:
        return []
    [general] = encoder.encode_prompts([GENERAL_CAPTION])
    pieces_by_text = encoder.tokenize_pieces([text[:MAX_CHARACTERS] for text in texts])
    encoded = iter(encoder.encode_ids([piece for pieces in pieces_by_text for piece in pieces]))

    matches = []
    for pieces, images in zip(pieces_by_text, image_features, strict=True):
        text_features = np.array([next(encoded) for _ in pieces])
        matches.append(float(((text_features - general) @ images.T).max()))
    return matches
