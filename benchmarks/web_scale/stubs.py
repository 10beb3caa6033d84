"""Replace the networks that a GPU would run, and count requests, in every process of a run.

A stub only imports PyTorch when it runs, so that it adds no large import to any process.
"""

import os
import time
from collections.abc import Callable
from functools import cache, wraps
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from nextscale.infra.networks import devices
from nextscale.infra.store import storage
from nextscale.operators.image import signature
from nextscale.operators.models import image_features
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.pipelines.stages.extract_codes import calibrate_tokenizer
from nextscale.tokenize_offline.tokenizers.latent import Latent

if TYPE_CHECKING:
    from torch import Tensor

FOLDER_VARIABLE = "WEB_SCALE_FOLDER"  # The folder of the run, in which requests are counted.
DIMENSIONS = 768
TASK_FACTOR = 64
# With these values, 4 in 10,000 pairs of scenes have a cosine above 0.85. SigLIP 2 has this rate
# on 231 different photographs. The rest of the unit length is noise, so a crop has 0.96.
_TOPIC_DIMENSIONS = 16
_SHARED_ENERGY = 0.5
_TOPIC_ENERGY = 0.46
# The requests that a method of `Storage` sends to an object store. DuckDB's reads are not counted.
_REQUESTS = {"read": 1, "writing": 1, "open": 2, "read_table": 2, "names": 1, "exists": 1}


def for_real_networks() -> None:
    """Let the worker that has reserved Ray's GPU, which does not exist, use a CPU."""
    devices.has_reserved_gpu = lambda: False


def for_real_media() -> None:
    """Replace only the networks. Their inputs are prepared and sent as in a real run."""
    for_real_networks()
    # In the user's cache, the stubs' features of prompts would falsify the scores of real runs.
    cache_folder = f"{os.environ[FOLDER_VARIABLE]}/assets/nextscale"
    image_features._cache = lambda: storage.Storage(cache_folder)
    ImageFeatures._load = lambda _, is_text, *__: _encode_texts if is_text else _encode_pixels
    # The check would load the text tokenizer again for each set of prompts.
    ImageFeatures._load_checked = lambda encoder, *, is_text: encoder._load(is_text)
    Flow.is_raft_on_cpu = False
    Flow._load_raft = lambda *_: _estimate_flow
    Latent.prepare = lambda _: None
    Latent.load = _load_tokenizer
    calibrate_tokenizer.check_calibration = lambda *_: None
    _count_requests()


def for_tiny_images() -> None:
    """Also skip OCR and the networks' inputs, which would enlarge each tiny image."""
    for_real_media()
    ImageFeatures.preprocess = _list_scenes
    ImageFeatures._tokenize = lambda _, texts: np.zeros((len(texts), 64), np.int64)
    ImageFeatures.encode_pixels = lambda _, inputs: [row and embed(*row) for row in inputs]
    signature._measure = lambda _: {"signature": 0.0}


def for_small_tasks() -> None:
    """Also divide the search for duplicates into the tasks of `TASK_FACTOR` times as many rows."""
    from nextscale.pipelines.decisions.duplicates import blocks, update

    for_tiny_images()
    blocks.BLOCK_ROWS //= TASK_FACTOR
    blocks.GROUP_ROWS //= TASK_FACTOR
    blocks.MEMORY_PER_INPUT_BYTE *= TASK_FACTOR
    update.MAX_LOOP_BYTES //= TASK_FACTOR


def embed(scene: int, file_bytes: int) -> np.ndarray:
    """Return a unit vector for a version of a scene. Equal files get equal vectors."""
    topic = np.random.default_rng(scene).standard_normal(_TOPIC_DIMENSIONS, np.float32)
    noise_dimensions = DIMENSIONS - _TOPIC_DIMENSIONS - 1
    noise = np.random.default_rng([scene, file_bytes]).standard_normal(noise_dimensions, np.float32)
    topic *= _TOPIC_ENERGY**0.5 / np.linalg.norm(topic)
    noise *= (1 - _SHARED_ENERGY - _TOPIC_ENERGY) ** 0.5 / np.linalg.norm(noise)
    return np.concatenate([np.float32([_SHARED_ENERGY**0.5]), topic, noise])


def _list_scenes(_: ImageFeatures, batch: pa.Table) -> list[tuple[int, int]]:
    """Return the arguments of `embed`. The trial of a server has images without a scene."""
    if "caption" not in batch.column_names:
        return [(0, 0)] * len(batch)
    scenes = [int(caption.split()[-1]) for caption in batch["caption"].to_pylist()]
    return list(zip(scenes, batch["file_bytes"].to_pylist(), strict=True))


def _load_tokenizer(tokenizer: Latent, _: Any) -> SimpleNamespace:
    _time_quantizer()
    return SimpleNamespace(codebook=tokenizer.load_codebook(), encode=_encode_latents)


@cache
def _time_quantizer() -> None:
    """Count the time of the real quantizer, because a GPU would do its arithmetic."""
    from nextscale.tokenize_offline import codes

    codes.quantize = _timed(codes.quantize)


def _estimate_flow(pairs: "Tensor") -> "Tensor":
    """Return a flow without motion, [n, H, W, 2]."""
    import torch

    return torch.zeros(len(pairs), *pairs.shape[2:4], 2)


def _encode_pixels(pixels: "Tensor") -> "Tensor":
    """Return unit vectors that differ between all images [n, 3, 224, 224]."""
    import torch

    return torch.nn.functional.normalize(pixels[..., ::14, ::14].flatten(1).float() % 2 - 0.5)


def _encode_latents(pixels: "Tensor") -> "Tensor":
    """Return the cells [n, 16, H / 16, W / 16] of `latent` for pixels [n, 3, H, W]."""
    import torch

    return torch.nn.functional.pixel_unshuffle(4 * pixels[:, [0, 1, 2, 0], ::8, ::8], 2)


def _encode_texts(ids: "Tensor") -> "Tensor":
    """Return one vector for all prompts, so that the zero-shot rules have no opinion."""
    import torch

    return torch.full((len(ids), DIMENSIONS), DIMENSIONS**-0.5)


def _add(name: str, count: int) -> None:
    """Add to a count of the run, which is the size of a file."""
    with Path(os.environ[FOLDER_VARIABLE], name).open("ab") as file:
        file.write(bytes(count))


def read_counts(folder: Path) -> dict[str, int]:
    """Return the requests to the workspace and to the source, and the quantizer's milliseconds."""
    files = {name: folder / name for name in ("requests", "source_requests", "quantizer_ms")}
    return {name: file.stat().st_size for name, file in files.items() if file.exists()}


def _timed(function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any) -> Any:
        started_s = time.thread_time()
        result = function(*arguments)
        _add("quantizer_ms", round(1000 * (time.thread_time() - started_s)))
        return result

    return call


def _count_requests() -> None:
    """Count the requests that an object store would get, for the workspace and for images."""

    def counted(method: Callable[..., Any], count: int) -> Callable[..., Any]:
        @wraps(method)
        def call(*arguments: Any, **options: Any) -> Any:
            _add("requests", count)
            return method(*arguments, **options)

        return call

    for name, count in _REQUESTS.items():
        setattr(storage.Storage, name, counted(getattr(storage.Storage, name), count))
    merge_ranges = storage._merge_ranges

    def merge_and_count(*ranges: Any) -> Any:
        requests, indices = merge_ranges(*ranges)
        _add("source_requests", len(requests))
        return requests, indices

    storage._merge_ranges = merge_and_count
