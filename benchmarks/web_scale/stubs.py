"""Replace the networks that a GPU would run, and count requests, in every process of a run."""

import os
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import torch

from nextscale.infra.store import storage
from nextscale.operators.columns import append_rows
from nextscale.operators.image import signature
from nextscale.operators.models.image_features import ImageFeatures, to_lists
from nextscale.pipelines.stages.extract_codes import calibrate_tokenizer
from nextscale.tokenize_offline import codes
from nextscale.tokenize_offline.tokenizers.latent import Latent

FOLDER_VARIABLE = "WEB_SCALE_FOLDER"  # The folder of the run, in which requests are counted.
DIMENSIONS = 768
# With these values, 4 in 10,000 pairs of scenes have a cosine above 0.85. SigLIP 2 has this rate
# on 231 different photographs. The rest of the unit length is noise, so a crop has 0.96.
_TOPIC_DIMENSIONS = 16
_SHARED_ENERGY = 0.5
_TOPIC_ENERGY = 0.46
# The requests that a method of `Storage` sends to an object store. DuckDB's reads are not counted.
_REQUESTS = {"read": 1, "writing": 1, "open": 2, "read_table": 2, "names": 1, "exists": 1}


def for_web_images() -> None:
    """Replace only the networks. Their inputs are prepared and sent as in a real run."""
    ImageFeatures._load = lambda _, is_text, *__: _encode_texts if is_text else _encode_pixels
    # The check would load the text tokenizer again for each set of prompts.
    ImageFeatures._load_checked = lambda encoder, *, is_text: encoder._load(is_text)
    Latent.prepare = lambda _: None
    Latent.load = lambda tokenizer, _: SimpleNamespace(codebook=tokenizer.load_codebook())
    calibrate_tokenizer.check_calibration = lambda *_: None
    codes.encode_features = lambda _, images, *__: np.stack(images)
    codes.quantize = _draw_codes
    _count_requests()


def for_tiny_images() -> None:
    """Also skip OCR and the networks' inputs, which would enlarge each tiny image."""
    for_web_images()
    ImageFeatures.preprocess = lambda _, batch: batch["file_bytes"].to_pylist()
    ImageFeatures._tokenize = lambda _, texts: np.zeros((len(texts), 64), np.int64)
    ImageFeatures.infer = _append_embeddings
    signature.Signature.__call__ = lambda operator, batch: append_rows(
        batch, operator.writes, [{"signature": 0.0}] * len(batch)
    )


def embed(scene: int, file_bytes: int) -> np.ndarray:
    """Return a unit vector for a version of a scene. Equal files get equal vectors."""
    topic = np.random.default_rng(scene).standard_normal(_TOPIC_DIMENSIONS, np.float32)
    noise_dimensions = DIMENSIONS - _TOPIC_DIMENSIONS - 1
    noise = np.random.default_rng([scene, file_bytes]).standard_normal(noise_dimensions, np.float32)
    topic *= _TOPIC_ENERGY**0.5 / np.linalg.norm(topic)
    noise *= (1 - _SHARED_ENERGY - _TOPIC_ENERGY) ** 0.5 / np.linalg.norm(noise)
    return np.concatenate([np.float32([_SHARED_ENERGY**0.5]), topic, noise])


def _append_embeddings(encoder: ImageFeatures, batch: pa.Table, file_sizes: list[int]) -> pa.Table:
    scenes = [int(caption.split()[-1]) for caption in batch["caption"].to_pylist()]
    vectors = list(map(embed, scenes, file_sizes))
    return batch.append_column(encoder.writes.field(0), to_lists(vectors, pa.float32()))


def _encode_pixels(pixels: torch.Tensor) -> torch.Tensor:
    """Return unit vectors that differ between all images [n, 3, 224, 224]."""
    return torch.nn.functional.normalize(pixels[..., ::14, ::14].flatten(1).float() % 2 - 0.5)


def _encode_texts(ids: torch.Tensor) -> torch.Tensor:
    """Return one vector for all prompts, so that the zero-shot rules have no opinion."""
    return torch.full((len(ids), DIMENSIONS), DIMENSIONS**-0.5)


def _draw_codes(_: Any, __: Any, sample_ids: list[str], schedule: Any, *___: Any) -> codes.Encoded:
    rng = np.random.default_rng(0)
    inputs, targets = rng.integers(2**32, size=(2, len(sample_ids), schedule.num_codes))
    return codes.Encoded(inputs, targets, np.ones(targets.shape, np.bool_))


def _count_requests() -> None:
    """Append a byte for each request to the file "requests", or "source_requests" for images."""
    folder = Path(os.environ[FOLDER_VARIABLE])

    def add(name: str, count: int) -> None:
        with (folder / name).open("ab") as file:
            file.write(bytes(count))

    def counted(method: Callable[..., Any], count: int) -> Callable[..., Any]:
        @wraps(method)
        def call(*arguments: Any, **options: Any) -> Any:
            add("requests", count)
            return method(*arguments, **options)

        return call

    for name, count in _REQUESTS.items():
        setattr(storage.Storage, name, counted(getattr(storage.Storage, name), count))
    merge_ranges = storage._merge_ranges

    def merge_and_count(*ranges: Any) -> Any:
        requests, indices = merge_ranges(*ranges)
        add("source_requests", len(requests))
        return requests, indices

    storage._merge_ranges = merge_and_count
