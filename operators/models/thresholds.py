"""Default thresholds by encoder. Each model has its own scale, so none fits all of them.

``python -m benchmarks.encoder_thresholds`` measures them, and BENCHMARKS.md has its results.
"""

from pathlib import Path
from typing import Any, NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import hash_file, without_revision

SIGLIP2 = "google/siglip2-base-patch16-224"
"""The encoder of `nextscale init` and of the built-in recipes."""


class Thresholds(NamedTuple):
    """None means that a value was not measured, or that the model cannot compute it."""

    topic: float | None = None  # `topic_score` below which the topic is `other`
    duplicate: float | None = None  # cosine of embeddings from which images are copies
    subject: tuple[float, float] | None = None  # range of this cosine for `find-subjects`
    caption: float | None = None  # `caption_similarity` above which a caption fits


THRESHOLDS = {
    "": Thresholds(topic=0.2, duplicate=0.85, subject=(0.5, 0.85)),  # the bundled models
    SIGLIP2: Thresholds(topic=0.6, duplicate=0.925, subject=(0.8, 0.95), caption=0.08),
}


# The SHA-256 of published weights, by which a copy in a folder is recognised.
WEIGHTS = {"612923381c76ec5a9bed335d1c48827e3f2e506ac31b044b63b2031fadee6a0b": SIGLIP2}


def default_threshold(model: str, name: str, setting: str) -> Any:
    """Return a field of `Thresholds`. Raises ConfigError, which explains how to set ``setting``."""
    if (weights := Path(model, "model.safetensors")).is_file() and model:
        model = WEIGHTS.get(hash_file(weights), model)
    value = getattr(THRESHOLDS.get(without_revision(model), Thresholds()), name)
    if value is None:
        raise ConfigError(
            f"{setting} has no measured default for {model or 'the bundled models'}: set it. To "
            "choose a value, run a sample with a loose one, and look at the images next to it in "
            "`nextscale report`"
        )
    return value
