"""Image features of a SigLIP, CLIP or DINOv2 model, computed once for all operators that need them.

Aesthetic heads, zero-shot topics, caption similarity and embeddings may use the same image encoder.
The encoder is therefore an operator of its own, and they read its column, which is never stored.
"""

import io
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import images_of
from nextscale.infra.networks.devices import check_device, choose_dtype
from nextscale.infra.networks.hub import Checkpoint, explain_loading, find_checkpoint
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.recipe_paths import PathOrName, as_written
from nextscale.infra.schema import column, digest
from nextscale.infra.store.storage import Storage
from nextscale.operators.models.fixed_batches import (
    Inputs,
    Network,
    prepare_rows,
    run_fixed,
)
from nextscale.operators.models.thresholds import SIGLIP2

Features = NDArray[np.float32]
LOGIT_SCALE = 100.0  # that of CLIP (A. Radford et al., arXiv:2103.00020); SigLIP's is similar
_DEFAULT_ROWS = (8, 32)  # on a CPU and on a GPU


@dataclass(frozen=True)
class ImageFeatures:
    """Write L2-normalised image features; operators with equal models share the column.

    Raises ConfigError (from ``identity`` and ``prepare``) for a model that cannot be used.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    version: ClassVar[int] = 2
    needs_device: ClassVar[bool] = True
    packages: ClassVar[tuple[str, ...]] = ("torch", "transformers", "open_clip")
    # The identity has the model and its revision.
    not_in_output: ClassVar[tuple[str, ...]] = ("model", "revision", "batch_rows", "device")

    # A hub id or a folder, in the format of transformers or open_clip, or an architecture of the
    # latter
    model: PathOrName
    # Of an architecture: a published tag, or the path of a weights file
    pretrained: PathOrName = ""
    revision: str | None = None  # the same as `model: HUB_ID@REVISION`
    # Images per forward pass, best a divisor of the pool's `batch_rows`; null: 8, or 32 on a GPU
    batch_rows: int | None = None
    device: str = "auto"  # cpu, cuda or cuda:N; auto: a GPU if the worker has one
    # auto: bf16 on GPUs and on CPUs that have instructions for it, where it is much faster
    precision: Literal["auto", "fp32", "bf16"] = "auto"

    def __post_init__(self) -> None:
        if not self.model:
            raise ConfigError(f"`model` is empty: set a folder, or a hub id such as {SIGLIP2}")
        check_device(self.device)
        # open_clip's own prefixes for hub ids and folders
        if self.model.startswith(("hf-hub:", "local-dir:")):
            object.__setattr__(self, "model", self.model.partition(":")[2])
        check_range(self, ("batch_rows",), 1)

    @property
    def column(self) -> str:
        """Name of the column, which contains every setting that the features depend on."""
        encoder = "/".join(filter(None, as_written([self.model, self.pretrained, self.revision])))
        # Fingerprints of stored tables contain this name, with the default device and batch size.
        return f"features:{encoder}:auto:{self.precision}:8"

    @property
    def writes(self) -> pa.Schema:
        meaning = f"L2-normalised image features of {self.model}"
        return pa.schema([column(self.column, pa.list_(pa.float32()), "", meaning)])

    @cached_property
    def checkpoint(self) -> Checkpoint | None:
        """The version of the model; None for an architecture of open_clip."""
        is_architecture = "/" not in self.model and not os.path.isdir(self.model)
        return None if is_architecture else find_checkpoint(self.model, self.revision)

    @property
    def identity(self) -> str:
        """The commit, hash or published name of the weights."""
        if self.checkpoint is not None:
            return self.checkpoint.identity
        from nextscale.operators.models import open_clip_model

        return open_clip_model.identity(self.model, self.pretrained)

    @property
    def memory_gb(self) -> float:
        return 2.0 if self.checkpoint is None else self.checkpoint.size_gb

    def prepare(self) -> None:
        """Download the model, and check that it can be loaded."""
        if self.checkpoint is not None:
            self.checkpoint.check()
        self._load_checked(False)

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self.infer(batch, self.preprocess(batch))

    def preprocess(self, batch: pa.Table) -> Inputs:
        return self._inputs(False, images_of(batch))

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        features = self._run(False, inputs)
        return batch.append_column(self.writes.field(0), to_lists(features, pa.float32()))

    def encode_texts(self, texts: Sequence[str | None]) -> list[Features | None]:
        """Return the L2-normalised features [d] of texts, which are cut at the model's context."""
        return self._run(True, self._inputs(True, texts))

    def split_text(self, text: str) -> list[str]:
        """Return pieces of a text that fit into the model's context, cut between sentences."""
        tokenize = _load_input(self, True, self.identity)
        # Only a text that is cut has the same tokens with another word at its end.
        if len(text) < 2 or not np.array_equal(tokenize(text), tokenize(f"{text} end")):
            return [text]
        middle = len(text) // 2
        for gap in (r"[.!?]\s|[。！？\n]", r"\s", "."):
            ends = [m.end() for m in re.finditer(gap, text) if abs(m.end() - middle) <= middle // 2]
            if ends:
                break
        end = min(ends, key=lambda end: abs(end - middle))
        halves = (text[:end].strip(), text[end:].strip())
        return [piece for half in halves if half for piece in self.split_text(half)]

    def encode_prompts(self, prompts: Sequence[str]) -> Features:
        """Return the features [prompts, d] of fixed texts, from a cache next to the hub's.

        Workers then need neither the time for them nor the memory of the text encoder.
        """
        from huggingface_hub import constants

        name = digest(str(self.version), self.identity, *prompts)
        cache, file = Storage(f"{constants.HF_ASSETS_CACHE}/nextscale"), f"prompts-{name}.npy"
        with suppress(OSError):
            return np.load(io.BytesIO(cache.read(file)))
        network = self._load_checked(True)
        rows = run_fixed(self._inputs(True, prompts), lambda _: network, 4)
        features = np.stack([row for row in rows if row is not None])
        content = io.BytesIO()
        np.save(content, features)
        with suppress(OSError):  # the cache may be read-only
            cache.write(file, content.getvalue())
        return features

    def _inputs(self, is_text: bool, rows: Sequence[Any]) -> Inputs:
        if all(row is None for row in rows):
            return [None] * len(rows)
        return prepare_rows(_load_input(self, is_text, self.identity), rows)

    def _run(self, is_text: bool, inputs: Inputs) -> list[Features | None]:
        load = partial(self._network, is_text)
        return run_fixed(inputs, load, self.batch_rows, self.device, _DEFAULT_ROWS)

    def _network(self, is_text: bool, device: str) -> Network:
        return _load_once(self, is_text, device, self.identity)

    def _load_checked(self, is_text: bool) -> Network:
        """Load an encoder that gives the same values on every machine. Raises ConfigError."""
        with explain_loading(self.model, "an encoder"):
            network = self._load(is_text, "cpu", "fp32")
            _load_input.__wrapped__(self, is_text, "")
        return network

    def _load(self, is_text: bool, device: str, precision: str) -> Network:
        from nextscale.operators.models import open_clip_model, transformers_encoder

        dtype, source = choose_dtype(precision, device), self._source()
        if isinstance(source, str):
            both = open_clip_model.load_open_clip(
                source, self.pretrained, device, dtype, self.identity
            )
            return both.texts if is_text else both.images
        if is_text:
            return transformers_encoder.load_text_encoder(source, device, dtype)
        return transformers_encoder.load_image_encoder(source, device, dtype)

    def _source(self) -> Path | str:
        """Return the folder of a model in the format of transformers, or else open_clip's name."""
        from nextscale.operators.models.transformers_encoder import model_type

        if self.checkpoint is None:
            return self.model
        folder = self.checkpoint.download()
        return folder if model_type(folder) else f"local-dir:{folder}"


@cache_models(4)
def _load_once(encoder: ImageFeatures, is_text: bool, device: str, _identity: str) -> Network:
    """Load an encoder once per process, and again if its files have changed."""
    return encoder._load(is_text, device, encoder.precision)


@lru_cache(maxsize=4)
def _load_input(encoder: ImageFeatures, is_text: bool, _identity: str) -> Callable[[Any], Any]:
    """Load the tokenizer or the image processor, which do not need the weights."""
    from nextscale.operators.models import open_clip_model, transformers_encoder

    source = encoder._source()
    if isinstance(source, str) and is_text:
        return open_clip_model.load_text_input(source)
    if isinstance(source, str):
        return open_clip_model.load_image_input(source, encoder.pretrained)
    if is_text:
        return transformers_encoder.load_text_input(source)
    return transformers_encoder.load_image_input(source)


def require_encoder(encoder: ImageFeatures | None) -> ImageFeatures:
    """Return the encoder of an operator that cannot work without one. Raises ConfigError."""
    if encoder is None:
        raise ConfigError(f"it needs an encoder: add `encoder: {{model: {SIGLIP2}}}` to the recipe")
    return encoder


def features_of(batch: pa.Table, encoder: ImageFeatures) -> list[Features | None]:
    """Return the features [d] of each row; None for rows that failed or have no image."""
    failed = batch.column("error").is_valid().to_pylist()
    rows: list[Features | None] = []
    for chunk in batch.column(encoder.column).chunks:
        values = chunk.values.to_numpy()
        offsets = chunk.offsets.to_numpy()
        for i, valid in enumerate(chunk.is_valid().to_pylist()):
            rows.append(values[offsets[i] : offsets[i + 1]] if valid else None)
    return [None if bad else row for bad, row in zip(failed, rows, strict=True)]


def to_lists(rows: list[Features | None], type_: pa.DataType) -> pa.ListArray:
    """Convert vectors to an Arrow list array with values of ``type_``; None becomes null."""
    present = [row for row in rows if row is not None]
    flat = np.concatenate(present) if present else np.empty(0, np.float32)
    lengths = [0 if row is None else len(row) for row in rows]
    offsets = pa.array(np.concatenate([[0], np.cumsum(lengths)]), pa.int32())
    missing = pa.array([row is None for row in rows], pa.bool_())
    values = pa.array(flat.astype(type_.to_pandas_dtype()), type_)
    return pa.ListArray.from_arrays(offsets, values, mask=missing)
