"""Initialise the decoder with a language model of the Llama or Qwen families, or an exported model.

Paper section 3.2.2: visual codes replace the vision encoder, and the vocabulary is extended by
``<boi>``, ``<eoi>`` and the codes. The new rows keep their random initialisation.
"""

import json
import math
import re
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import Checkpoint, find_checkpoint, without_revision
from nextscale.infra.schema import QWEN_VOCABULARY_ID, vocabulary_id
from nextscale.infra.store.folders import Location, is_url
from nextscale.infra.training.checkpoint import read_state
from nextscale.packing.packs import PackMetadata
from nextscale.trainer.config import ModelConfig, TrainConfig
from nextscale.trainer.export import (
    is_exported,
    local_model,
    open_model,
    read_model_metadata,
    stored_tensors,
)
from nextscale.trainer.model import NEW_PARTS, Decoder, Weights

# Prefixes of the language model in checkpoints of Qwen2.5 and Qwen2.5-VL.
_PREFIX = re.compile(r"^(?:model\.language_model\.|language_model\.model\.|model\.)")
_TABLES = ("embed_tokens.weight", "lm_head.weight")
_CONFIG = ("config.json",)
_FAMILIES = ("llama", "qwen2", "qwen2_vl", "qwen2_5_vl", "qwen3", "qwen3_vl")
_QWEN_ROWS = (151_936, 152_064)  # of the embedding tables of Qwen's small and large models
_FIELDS = {
    "hidden_size": "hidden_size",
    "intermediate_size": "intermediate_size",
    "num_hidden_layers": "num_layers",
    "num_attention_heads": "num_heads",
    "num_key_value_heads": "num_kv_heads",
    "rms_norm_eps": "rms_norm_eps",
}


def with_initial_shape(config: TrainConfig, checkpoint: Location | None = None) -> TrainConfig:
    """Return the settings with the `ModelConfig` of ``initialise_from``, if there is one.

    A run that resumes reads it from its ``checkpoint``. Raises ConfigError if the recipe sets a
    field of the model to another value.
    """
    if config.initialise_from is None:
        return config
    if checkpoint is not None:
        stored = read_state(checkpoint)["settings"]["model"]
        theirs = build(ModelConfig, {k: v for k, v in stored.items() if k != "code_dim"})
    elif is_exported(folder := _find_model(config.initialise_from).download(_CONFIG, also=())):
        theirs = replace(read_model_metadata(folder).model, init_std=config.model.init_std)
    else:
        theirs = model_config(folder, config.model)
    for name, value in vars(config.model).items():
        if value not in (getattr(theirs, name), getattr(ModelConfig(), name)):
            raise ConfigError(
                f"model.{name} is {value}, but {checkpoint or config.initialise_from} has "
                f"{getattr(theirs, name)}: remove the setting"
            )
    try:
        return replace(config, model=theirs)
    except ValueError as error:
        raise ConfigError(str(error)) from None


def initial_weights(model: Decoder, config: TrainConfig, packs: PackMetadata) -> Weights:
    """Return the weights of ``initialise_from`` for a model with the `with_initial_shape`.

    Raises ConfigError if its tokenizer or vocabulary differs from the packs.
    """
    source = str(config.initialise_from)
    folder = _find_model(source).download(("*.safetensors",), also=_CONFIG)
    if not is_exported(folder):
        if not config.same_vocabulary:
            _check_vocabulary(source, folder, packs.vocabulary_id)
        return text_weights(model, folder)
    metadata = read_model_metadata(folder)
    for name, ours, theirs in (
        ("tokenizer", metadata.tokenizer_id, packs.tokenizer_id),
        ("vocabulary", metadata.vocabulary_id, packs.vocabulary_id),
    ):
        if ours != theirs:
            raise ConfigError(f"model {source} has {name} {ours}, the packs have {theirs}")
    if metadata.code_dim != model.vision.codebook.shape[1]:
        raise ConfigError(
            f"model {source} has code_dim {metadata.code_dim}, this run has "
            f"{model.vision.codebook.shape[1]}: set train.code_dim, or use its codebook"
        )
    initial, weights = open_model(folder)

    def read_all_rows(name: str) -> Tensor:  # the initial model may have a restricted vocabulary
        return weights[name]()[initial.row_of_id[: len(model.get_parameter(name))]]

    return {**weights, **{name: partial(read_all_rows, name) for name in _TABLES}}


def _find_model(name: str) -> Checkpoint:
    return find_checkpoint(str(local_model(name)) if is_url(name) else name)


def _check_vocabulary(source: str, folder: Path, packs: str) -> None:
    """Raise ConfigError unless the model is known to have the vocabulary of the packs."""
    config = _read_config(folder)
    # Other publishers use the architecture of Qwen with their own vocabularies.
    is_qwen = config["model_type"] != "llama" and config.get("vocab_size") in _QWEN_ROWS
    known = {QWEN_VOCABULARY_ID} if is_qwen else set()
    with suppress(ConfigError):  # a folder without a text tokenizer
        known |= {vocabulary_id(source), vocabulary_id(without_revision(source))}
    if packs not in known:
        raise ConfigError(
            f"the packs have text vocabulary {packs}, but {source} has another or an unknown one: "
            "tokenize with the vocabulary of this model, or set same_vocabulary: true if you did"
        )


def _read_config(folder: str | Path) -> dict[str, Any]:
    """Return the settings of the language model. Raises ConfigError for another architecture."""
    path = Path(folder) / "config.json"
    try:
        whole = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, json.JSONDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} is not readable: {error}") from None
    if (family := whole.get("model_type")) not in _FAMILIES:
        raise ConfigError(f"{path} is a {family}: use a model of type {', '.join(_FAMILIES)}")
    return {**(whole.get("text_config") or whole), "model_type": family}


def model_config(folder: str | Path, choices: ModelConfig | None = None) -> ModelConfig:
    """Return the decoder shape for a language model, with all other settings from ``choices``.

    Raises ConfigError for an architecture that the decoder cannot reproduce.
    """
    text = _read_config(folder)
    text.setdefault("num_key_value_heads", text["num_attention_heads"])
    rope = text.get("rope_parameters") or text.get("rope_scaling") or {}
    scaling = rope.get("rope_type") or rope.get("type") or "default"
    is_qwen2 = text["model_type"].startswith("qwen2")
    unsupported = {
        f"the rope_type {scaling}": scaling not in ("default", "mrope", "llama3"),
        f"the hidden_act {text.get('hidden_act')}": text.get("hidden_act", "silu") != "silu",
        "use_sliding_window": text.get("use_sliding_window"),
        "mlp_bias": text.get("mlp_bias"),
        "attention_bias": text.get("attention_bias") and not is_qwen2,  # also of the output
    }
    if features := [feature for feature, is_used in unsupported.items() if is_used]:
        raise ConfigError(f"{folder} has {features[0]}, which is not supported: use another model")
    head_dim = text.get("head_dim") or text["hidden_size"] // text["num_attention_heads"]
    theta = float(rope.get("rope_theta") or text.get("rope_theta") or 1e4)
    sizes: dict[str, Any] = {ours: text[theirs] for theirs, ours in _FIELDS.items()}
    return replace(
        choices or ModelConfig(),
        **sizes,
        head_dim=head_dim,
        rope_theta=theta,
        rope_divisors=_llama3_divisors(rope, theta, head_dim) if scaling == "llama3" else (),
        attention_bias=is_qwen2,
        qk_norm=text["model_type"].startswith("qwen3"),
    )


def _llama3_divisors(rope: dict[str, Any], theta: float, head_dim: int) -> tuple[float, ...]:
    """Return how much Llama 3.1 slows each frequency (`apply_scaling` in meta-llama/llama-models).

    Frequencies with few periods in the original context are divided by ``factor``, those with many
    are unchanged, and the others are interpolated.
    """
    frequencies = theta ** -(torch.arange(0, head_dim, 2, dtype=torch.float64) / head_dim)
    periods = rope["original_max_position_embeddings"] * frequencies / (2 * math.pi)
    low, high = rope["low_freq_factor"], rope["high_freq_factor"]
    unchanged = ((periods - low) / (high - low)).clamp(0, 1)
    return tuple((1 / (unchanged + (1 - unchanged) / rope["factor"])).tolist())


def text_weights(model: Decoder, folder: str | Path) -> Weights:
    """Return the weights of the language model in a checkpoint, for `Decoder.materialize`.

    A head that is tied to the embeddings is copied. Raises ConfigError if a parameter is missing or
    has another shape, or the checkpoint has more text rows than the vocabulary.
    """
    stored = {}
    for name, tensor in stored_tensors(folder).items():
        if not name.startswith(("visual.", "model.visual.")):
            stored[_PREFIX.sub("", name)] = tensor
    if "embed_tokens.weight" in stored:
        stored.setdefault("lm_head.weight", stored["embed_tokens.weight"])
    weights, text_rows = {}, model.vocabulary.text_size
    for name, parameter in model.named_parameters():
        if name.startswith(NEW_PARTS):
            continue
        if name not in stored:
            raise ConfigError(f"{folder} has no {name}: download the model again")
        weights[name], shape = stored[name], stored[name].shape
        first_axis = 1 if name in _TABLES else 0  # tables get new rows
        if shape[first_axis:] != list(parameter.shape[first_axis:]):
            raise ConfigError(
                f"{folder}: {name} is {shape}, train.model requires {list(parameter.shape)}: set "
                "train.model to the checkpoint's sizes"
            )
        if name in _TABLES and shape[0] > text_rows:
            raise ConfigError(
                f"{folder}: {name} has {shape[0]} rows, the text vocabulary of the packs "
                f"{text_rows}: tokenize with the text tokenizer of the checkpoint"
            )
    return weights
