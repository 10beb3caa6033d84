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
from functools import cached_property, partial
from importlib import metadata
from itertools import accumulate, chain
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
from nextscale.infra.networks.memory import cache_models, file_stamp
from nextscale.infra.recipe_paths import PathOrName, as_written
from nextscale.infra.schema import column, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.waiting import announce_if_slow
from nextscale.infra.wording import count_of
from nextscale.operators.models.fixed_batches import (
    Inputs,
    Network,
    prepare_rows,
    run_fixed,
)
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.operators.operator import Operator
from nextscale.operators.vectors import Mask, Matrix, to_matrix

Features = NDArray[np.float32]
TokenIds = NDArray[np.int64]
# CLIP's factor from cosines to logits (A. Radford et al., arXiv:2103.00020). SigLIP's is similar.
LOGIT_SCALE = 100.0
_DEFAULT_ROWS = (2, 64)  # Default batch sizes on a CPU and on a GPU.
_LIBRARIES = ("torch", "transformers", "open_clip_torch")  # These load the encoders.
_SHORT_TEXT_CHARACTERS = 400  # Longer texts rarely fit into a context of 64 or 77 tokens.
_TEXT_BOUNDARIES = (r"[.!?]\s|[。！？\n]", r"\s", ".")  # Sentences, words and characters.


@dataclass(frozen=True)
class ImageFeatures(Operator):
    """Encode images as L2-normalised features, which all operators with the same encoder reuse.

    Raises ConfigError (from ``identity`` and ``prepare``) for a model that cannot be used.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    version: ClassVar[int] = 2
    needs_device: ClassVar[bool] = True
    packages: ClassVar[tuple[str, ...]] = ("torch", "transformers", "open_clip")
    # The model and its revision are already covered by `identity`.
    not_in_output: ClassVar[tuple[str, ...]] = ("model", "revision", "batch_rows", "device")

    # Hugging Face hub id or local folder of a transformers or open_clip model, or the name of an
    # open_clip architecture.
    model: PathOrName
    # Weights for an open_clip architecture: a published tag, or the path of a weights file.
    pretrained: PathOrName = ""
    revision: str | None = None  # Hub revision of the model, as in `model: HUB_ID@REVISION`.
    # Images per forward pass, ideally a divisor of the pool's `batch_rows`. Default: 2 on a CPU and
    # 64 on a GPU.
    batch_rows: int | None = None
    # Device of the model: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"
    # Precision of the model. `auto` selects bf16 on GPUs and on CPUs with bf16 instructions, where
    # it is much faster.
    precision: Literal["auto", "fp32", "bf16"] = "auto"

    def __post_init__(self) -> None:
        if not self.model:
            raise ConfigError(f"`model` is empty: set a folder, or a hub id such as {SIGLIP2}")
        check_device(self.device, allow_mps=True)
        # Remove open_clip's prefixes for hub ids and folders.
        if self.model.startswith(("hf-hub:", "local-dir:")):
            object.__setattr__(self, "model", self.model.partition(":")[2])
        check_range(self, ("batch_rows",), 1)

    @property
    def column(self) -> str:
        """The name of the feature column. It includes every setting that affects the features."""
        settings = as_written([self.model, self.pretrained, self.revision])
        encoder = "/".join(setting for setting in settings if setting)
        # "auto" and 8 were the default device and batch size. They must stay in the name, because
        # the fingerprints of stored tables contain it.
        return f"features:{encoder}:auto:{self.precision}:8"

    @property
    def writes(self) -> pa.Schema:
        meaning = f"L2-normalised image features of {self.model}"
        return pa.schema([column(self.column, pa.list_(pa.float32()), "", meaning)])

    @cached_property
    def checkpoint(self) -> Checkpoint | None:
        """The model's hub revision or local folder, or None for an open_clip architecture."""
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
        """Download the model, and check that it can be loaded.

        The check takes up to half a minute, so it is only repeated for other files or libraries.
        """
        if self.checkpoint is None:
            self._load_checked(is_text=False)
            return

        files = sorted(file for file in self.checkpoint.download().glob("*") if file.is_file())
        stamps = [f"{file} {file_stamp(file)}" for file in files]
        versions = map(metadata.version, _LIBRARIES)
        marker = f"checked-{digest(self.pretrained, *stamps, *versions)}"
        if not _cache().exists(marker):
            self.checkpoint.check()
            self._load_checked(is_text=False)
            with suppress(OSError):  # The cache may be read-only.
                _cache().write(marker, b"")

    def preprocess(self, batch: pa.Table) -> Inputs:
        """Resize each image to the encoder's input size."""
        images = images_of(batch)
        if all(image is None for image in images):  # Nothing has to be loaded.
            return images
        return prepare_rows(_load_input(self, is_text=False, _identity=self.identity), images)

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        """Encode the preprocessed images, and append the feature column."""
        features = self.encode_pixels(inputs)
        return batch.append_column(self.writes.field(0), to_lists(features, pa.float32()))

    def encode_groups(self, groups: Sequence[Sequence[Any]], type_: pa.DataType) -> pa.ListArray:
        """Encode the preprocessed images of several samples, and return a list of vectors each."""
        vectors = to_lists(self.encode_pixels(chain.from_iterable(groups)), type_)
        offsets = pa.array(accumulate(map(len, groups), initial=0), pa.int32())
        return pa.ListArray.from_arrays(offsets, vectors)

    def encode_texts(self, texts: Sequence[str | None]) -> list[Features | None]:
        """Return L2-normalised features [d] per text. Long texts are truncated; None stays None."""
        return self.encode_ids(self.tokenize_texts(texts))

    def tokenize_texts(self, texts: Sequence[str | None]) -> list[TokenIds | None]:
        """Return the token ids [context] of each text, for `encode_ids`. None stays None."""
        ids = iter(self._tokenize([text for text in texts if text is not None]))
        return [None if text is None else next(ids) for text in texts]

    def encode_pixels(self, inputs: Inputs) -> list[Features | None]:
        """Return L2-normalised features [d] for each result of `preprocess`."""
        return self._encode(inputs, is_text=False)

    def encode_ids(self, ids: Inputs) -> list[Features | None]:
        """Return L2-normalised features [d] for each text's token ids [context]."""
        return self._encode(ids, is_text=True)

    def tokenize_pieces(self, texts: Sequence[str]) -> list[TokenIds]:
        """Return the token ids [pieces, context] of each text's pieces from `split_text`."""
        if not texts:
            return []
        # One call is faster for the many texts that fit. Long ones are only tokenized in pieces.
        short = [text for text in texts if len(text) <= _SHORT_TEXT_CHARACTERS]
        empty, *rows = self._tokenize(["", *short])
        fitting = {
            text: ids for text, ids in zip(short, rows, strict=True) if _is_padded(ids, empty)
        }
        return [
            fitting[text][None]
            if text in fitting
            else np.stack([ids for _, ids in self.split_text(text, empty)] or [empty])
            for text in texts
        ]

    def split_text(self, text: str, empty: TokenIds) -> list[tuple[str, TokenIds]]:
        """Halve a text recursively until each piece fits into the text encoder's context.

        Returns the pieces with their ids [context]. ``empty`` has the ids of the empty text.
        """
        if len(text.split()) <= len(empty):  # Each word has at least one token.
            [ids] = self._tokenize([text])
            if len(text) < 2 or _is_padded(ids, empty):
                return [(text, ids)]
            # The text is truncated exactly if appending a word does not change its tokens.
            if not np.array_equal(ids, self._tokenize([f"{text} end"])[0]):
                return [(text, ids)]

        # Cut near the middle: between sentences if possible, else between words, else anywhere.
        middle = len(text) // 2
        for boundary in _TEXT_BOUNDARIES:
            positions = (match.end() for match in re.finditer(boundary, text))
            cuts = [position for position in positions if abs(position - middle) <= middle // 2]
            if cuts:
                break
        cut = min(cuts, key=lambda position: abs(position - middle))

        pieces = []
        for half in (text[:cut].strip(), text[cut:].strip()):
            if half:
                pieces += self.split_text(half, empty)
        return pieces

    def encode_prompts(self, prompts: Sequence[str]) -> Features:
        """Return the text features [prompts, d], which are cached in Hugging Face's assets folder.

        Once the prompts are cached, workers do not have to load or run the text encoder.
        """
        cache_key = digest("text", str(self.version), self.identity, *prompts)
        cache = _cache()
        file = f"prompts-{cache_key}.npy"
        with suppress(OSError):
            return np.load(io.BytesIO(cache.read(file)))

        texts = count_of(len(prompts), "texts")
        with announce_if_slow(f"  encoding {texts} to compare images with, only this once"):
            network = self._load_checked(is_text=True)
            inputs = self._tokenize(prompts)
            rows = run_fixed(inputs, load=lambda _: network, batch_rows=4, is_thread_safe=True)
        features = np.stack([row for row in rows if row is not None])

        content = io.BytesIO()
        np.save(content, features)
        with suppress(OSError):  # The cache may be read-only.
            cache.write(file, content.getvalue())
        return features

    def _tokenize(self, texts: Sequence[str]) -> TokenIds:
        """Return the token ids [n, context] of texts. Nothing is loaded if there are none."""
        if not texts:
            return np.zeros((0, 0), np.int64)
        tokenize = _load_input(self, is_text=True, _identity=self.identity)
        return np.asarray(tokenize(texts), np.int64)

    def _encode(self, inputs: Inputs, *, is_text: bool) -> list[Features | None]:
        """Run the text or image tower on prepared inputs, and return each row's features [d]."""
        load = partial(self._network, is_text)
        return run_fixed(
            inputs, load, self.batch_rows, self.device, _DEFAULT_ROWS, is_thread_safe=True
        )

    def _network(self, is_text: bool, device: str) -> Network:
        """Return the cached text or image tower on ``device``."""
        return _load_once(self, is_text, device, self.identity)

    def _load_checked(self, *, is_text: bool) -> Network:
        """Load the text or image tower in fp32 on the CPU, so that all machines get equal values.

        Raises ConfigError if the tower, or its tokenizer or image processor, cannot be loaded.
        """
        with explain_loading(self.model, "an encoder"):
            network = self._load(is_text, "cpu", "fp32")
            # Test that the tokenizer or image processor loads. `__wrapped__` bypasses the cache.
            _load_input.__wrapped__(self, is_text, "")
        return network

    def _load(self, is_text: bool, device: str, precision: str) -> Network:
        """Load the text or image tower with open_clip or transformers, as its format requires."""
        from nextscale.operators.models import transformers_encoder

        dtype = choose_dtype(precision, device)
        source = self._source()
        if isinstance(source, str):
            from nextscale.operators.models import open_clip_model  # The import takes seconds.

            towers = open_clip_model.load_open_clip(
                source, self.pretrained, device, dtype, self.identity
            )
            return towers.texts if is_text else towers.images
        if is_text:
            return transformers_encoder.load_text_encoder(source, device, dtype)
        return transformers_encoder.load_image_encoder(source, device, dtype)

    def _source(self) -> Path | str:
        """Return the folder (Path) of a transformers model, or the name (str) for open_clip."""
        from nextscale.operators.models.transformers_encoder import model_type

        if self.checkpoint is None:
            return self.model
        folder = self.checkpoint.download()
        # A folder without a transformers model type is for open_clip, which needs this prefix.
        return folder if model_type(folder) else f"local-dir:{folder}"


def _cache() -> Storage:
    """Return this machine's folder for what is derived from a model."""
    from huggingface_hub import constants

    return Storage(f"{constants.HF_ASSETS_CACHE}/nextscale")


@cache_models(4)
def _load_once(encoder: ImageFeatures, is_text: bool, device: str, _identity: str) -> Network:
    """Load a tower once per process. ``_identity`` invalidates the cache if its files change."""
    return encoder._load(is_text, device, encoder.precision)


@cache_models(4)
def _load_input(encoder: ImageFeatures, is_text: bool, _identity: str) -> Callable[[Any], Any]:
    """Load an encoder's tokenizer or image processor. ``_identity`` is only a cache key."""
    from nextscale.operators.models import transformers_encoder

    source = encoder._source()
    if isinstance(source, str):
        from nextscale.operators.models import open_clip_model  # The import takes seconds.

        if is_text:
            return open_clip_model.load_text_input(source)
        return open_clip_model.load_image_input(source, encoder.pretrained)
    if is_text:
        return transformers_encoder.load_text_input(source)
    return transformers_encoder.load_image_input(source)


def require_encoder(encoder: ImageFeatures | None) -> ImageFeatures:
    """Return an operator's ``encoder``, or raise ConfigError if none is configured."""
    if encoder is None:
        raise ConfigError(f"it needs an encoder: add `encoder: {{model: {SIGLIP2}}}` to the recipe")
    return encoder


def features_of(batch: pa.Table, encoder: ImageFeatures) -> list[Features | None]:
    """Read the encoder's features [d] from a batch. Rows that failed or lack an image get None."""
    failed = batch.column("error").is_valid().to_pylist()
    rows: list[Features | None] = []
    for chunk in batch.column(encoder.column).chunks:
        values = chunk.values.to_numpy()
        offsets = chunk.offsets.to_numpy()
        for i, is_valid in enumerate(chunk.is_valid().to_pylist()):
            rows.append(values[offsets[i] : offsets[i + 1]] if is_valid else None)
    return [None if has_failed else row for has_failed, row in zip(failed, rows, strict=True)]


def feature_matrix(batch: pa.Table, encoder: ImageFeatures) -> tuple[Matrix, Mask]:
    """Return the features [n, d] of the rows that `features_of` finds, and a mask of these rows."""
    return to_matrix(to_lists(features_of(batch, encoder), pa.float32()))


def to_lists(rows: list[Features | None], type_: pa.DataType) -> pa.ListArray:
    """Convert vectors to an Arrow list array with values of ``type_``; None becomes null."""
    present = [row for row in rows if row is not None]
    flat = np.concatenate(present) if present else np.empty(0, np.float32)
    lengths = [0 if row is None else len(row) for row in rows]

    offsets = pa.array(np.concatenate([[0], np.cumsum(lengths)]), pa.int32())
    missing = pa.array([row is None for row in rows], pa.bool_())
    values = pa.array(flat.astype(type_.to_pandas_dtype()), type_)
    return pa.ListArray.from_arrays(offsets, values, mask=missing)


def _is_padded(ids: TokenIds, empty: TokenIds) -> bool:
    """Return whether ids end like those of the empty text. CLIP pads with its end token."""
    return np.array_equal(ids[-2:], empty[-2:])
