"""Default thresholds for each encoder, because similarities have a different scale in each model.

``python -m benchmarks.encoder_thresholds`` measures them, with results in benchmarks/curation.md.
"""

from pathlib import Path
from typing import Any, NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import hash_file, without_revision

SIGLIP2 = "google/siglip2-base-patch16-224"
"""The encoder of `nextscale init` and of the built-in recipes."""


class Thresholds(NamedTuple):
    """An encoder's thresholds. None means that a value was not measured or does not apply."""

    topic: float | None = None  # Below this `topic_score`, the topic is `other`.
    duplicate: float | None = None  # Minimum cosine between the embeddings of two duplicates.
    candidate: float | None = None  # Minimum cosine between an image and a possible crop of it.
    subject: tuple[float, float] | None = None  # Range of embedding cosines for `find-subjects`.
    caption: float | None = None  # Above this `caption_similarity`, a caption matches its image.


THRESHOLDS = {
    # The empty name selects the bundled models.
    "": Thresholds(topic=0.2, duplicate=0.85, candidate=0.85, subject=(0.5, 0.85)),
    SIGLIP2: Thresholds(
        topic=0.6, duplicate=0.925, candidate=0.85, subject=(0.8, 0.95), caption=0.05
    ),
}


# Maps the SHA-256 of published weights to their hub id, to recognise a copy in a local folder.
WEIGHTS = {"612923381c76ec5a9bed335d1c48827e3f2e506ac31b044b63b2031fadee6a0b": SIGLIP2}


def published_name(model: str) -> str:
    """Return an encoder's name without a revision. A folder of known weights gives their hub id."""
    weights = Path(model, "model.safetensors")
    if model and weights.is_file():
        model = WEIGHTS.get(hash_file(weights), model)
    return without_revision(model)


def default_threshold(model: str, name: str, setting: str) -> Any:
    """Return a measured threshold for an encoder.

    Args:
        model: The encoder's hub id or folder, or "" for the bundled models.
        name: A field of `Thresholds`.
        setting: The recipe key that overrides the threshold, for the error message.

    Raises:
        ConfigError: The threshold was not measured for this encoder.
    """
    thresholds = THRESHOLDS.get(published_name(model), Thresholds())
    value = getattr(thresholds, name)
    if value is None:
        raise ConfigError(
            f"{setting} has no measured default for {model or 'the bundled models'}: set it. To "
            "choose a value, run a sample with a loose one, and look at the images next to it in "
            "`nextscale report`"
        )
    return value
