"""Compare generated texts with the images that they describe.

A text's *match* is its cosine with an image, minus the cosine of the words "an image" with it. A
text that says nothing about the image, such as a request to attach it, thus has a match near 0,
although its cosine may be as high as that of a true text about another image. A text that exceeds
the encoder's context gets the mean over its pieces, each with its best image, so that a true
closing sentence cannot carry a wrong caption.

An answer about the request may still match a page or a frame. A linear probe on the text's features
finds it without the image. `benchmarks.text_match` measures both checks.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.similarity import GENERAL_CAPTION, MAX_CHARACTERS
from nextscale.operators.models.image_features import Features, ImageFeatures, TokenIds
from nextscale.operators.text.language import load_identifier
from nextscale.operators.vlm.caption_checks import LANGUAGE_CHARACTERS
from nextscale.operators.vlm.example_answers import WITH_CONTENT, WITHOUT_CONTENT

MISMATCH = "mismatch"
"""The check that a text fails if its match is too low."""
NO_CONTENT = "no_content"
"""The check that a text fails if it resembles answers about the request."""
MAX_NO_CONTENT = 0.15  # The probe gives about -1 to descriptions, and 1 to other answers.
# A true text about a note or a chat resembles such an answer too, but clearly matches its image.
_CLEAR_MATCH = 0.06
_MAX_NO_CONTENT_IF_CLEAR = 0.6
_RIDGE = 0.1
# SigLIP 2 has judged these languages well, unlike Hindi and Thai. Other encoders count for English.
SIGLIP2_LANGUAGES = frozenset("ar de en es fr id it ja ko pl pt ru tr vi zh".split())
_MIN_LANGUAGE_PROBABILITY = 0.9


class Scores(NamedTuple):
    """What the encoder finds in a text."""

    match: float
    no_content: float


def check_text_encoder(encoder: ImageFeatures) -> None:
    """Raise ConfigError unless an encoder can also encode texts."""
    try:
        encoder.encode_prompts([GENERAL_CAPTION])
        _fit_probe(encoder)  # Workers then find the features of its examples in the cache.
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
    """Return the token ids [pieces, context] of each text, for `score_tokenized`."""
    return encoder.tokenize_pieces([text[:MAX_CHARACTERS] for text in texts])


def measure_matches(
    encoder: ImageFeatures, texts: Sequence[str], image_features: Sequence[Features]
) -> list[float]:
    """Return the match of each text with its images, whose features are [images, d] or [d]."""
    scores = score_tokenized(encoder, tokenize_answers(encoder, texts), image_features)
    return [score.match for score in scores]


def score_tokenized(
    encoder: ImageFeatures, pieces_by_text: Sequence[TokenIds], image_features: Sequence[Features]
) -> list[Scores]:
    """Score the results of `tokenize_answers`. The features are as for `measure_matches`."""
    if not pieces_by_text:
        return []
    [general] = encoder.encode_prompts([GENERAL_CAPTION])
    weights, bias = _fit_probe(encoder)
    encoded = iter(encoder.encode_ids([piece for pieces in pieces_by_text for piece in pieces]))

    scores = []
    for pieces, images in zip(pieces_by_text, image_features, strict=True):
        text_features = np.array([next(encoded) for _ in pieces])
        matches = (text_features - general) @ np.atleast_2d(images).T
        no_content = text_features @ weights + bias
        scores.append(Scores(float(matches.max(axis=1).mean()), float(no_content.mean())))
    return scores


@cache
def _fit_probe(encoder: ImageFeatures) -> tuple[NDArray[np.float64], float]:
    """Return the weights [d] and the bias of a ridge regression on the `example_answers`."""
    features = encoder.encode_prompts([*WITHOUT_CONTENT, *WITH_CONTENT]).astype(np.float64)
    labels = np.repeat([1.0, -1.0], [len(WITHOUT_CONTENT), len(WITH_CONTENT)])
    centred = features - features.mean(axis=0)
    gram = centred @ centred.T + _RIDGE * np.eye(len(labels))
    weights = centred.T @ np.linalg.solve(gram, labels - labels.mean())
    return weights, float(labels.mean() - features.mean(axis=0) @ weights)


def judge_text(
    encoder: ImageFeatures, text: str, scores: Scores, min_match: float | None
) -> dict[str, Any]:
    """Return the columns ``checks`` and ``unchecked`` of a text that has passed the fast checks.

    With the ``min_match`` None, the text is not compared with its images.
    """
    is_mismatch = min_match is not None and scores.match < min_match
    if is_mismatch and knows_language(encoder, text):
        return {"checks": [MISMATCH]}
    is_clear = min_match is not None and scores.match >= _CLEAR_MATCH
    if scores.no_content > (_MAX_NO_CONTENT_IF_CLEAR if is_clear else MAX_NO_CONTENT):
        return {"checks": [NO_CONTENT]}
    return {"unchecked": "language"} if is_mismatch else {}


def knows_language(encoder: ImageFeatures, text: str) -> bool:
    """Return whether an encoder can judge a text, as it does unless the language is clear."""
    language, probability = load_identifier().classify(text[:LANGUAGE_CHARACTERS])
    known = SIGLIP2_LANGUAGES if "siglip2" in encoder.model.lower() else {"en"}
    return bool(language in known or probability < _MIN_LANGUAGE_PROBABILITY)
