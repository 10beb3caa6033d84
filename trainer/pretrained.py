"""Initialise the decoder with the text weights of Qwen2.5 or Qwen2.5-VL, or an exported model.

Paper section 3.2.2: visual codes replace the vision encoder, and the vocabulary is extended by
``<boi>``, ``<eoi>`` and the codes. The new rows keep their random initialisation.
"""

import json
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import QWEN_VOCABULARY_ID, vocabulary_id
from nextscale.packing.packs import PackMetadata
from nextscale.trainer.config import ModelConfig, TrainConfig
from nextscale.trainer.export import is_exported, load_model, read_model_metadata, stored_tensors
from nextscale.trainer.model import Decoder

# Prefixes of the language model in checkpoints of Qwen2.5 and Qwen2.5-VL.
_PREFIX = re.compile(r"^(?:model\.language_model\.|language_model\.model\.|model\.)")
_FIELDS = {
    "hidden_size": "hidden_size",
    "intermediate_size": "intermediate_size",
    "num_hidden_layers": "num_layers",
    "num_attention_heads": "num_heads",
    "num_key_value_heads": "num_kv_heads",
    "rms_norm_eps": "rms_norm_eps",
}


def folder_of(source: str) -> Path:
    """Return the local folder of a model, and download a hub id if necessary.

    Raises ConfigError if neither a folder nor a hub id of this name exists.
    """
    if Path(source).is_dir():
        return Path(source)
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HfHubHTTPError, HFValidationError, LocalEntryNotFoundError

    try:
        return Path(snapshot_download(source, allow_patterns=["config.json", "*.safetensors"]))
    except (HfHubHTTPError, HFValidationError, LocalEntryNotFoundError, OSError) as error:
        reason = " ".join(str(error).split())[:200]
        raise ConfigError(
            f"{source} is neither a folder nor available on the hub ({reason}): check the name"
        ) from None


def initialise(model: Decoder, config: TrainConfig, packs: PackMetadata) -> None:
    """Load ``initialise_from`` into ``model``: an exported model, or a Qwen2.5.

    Raises ConfigError if its tokenizer or vocabulary differs from the packs, or its shape from
    ``train.model``.
    """
    source = str(config.initialise_from)
    folder = folder_of(source)
    if not is_exported(folder):
        if not config.same_vocabulary:
            _check_vocabulary(source, packs.vocabulary_id)
        # The shapes of the weights do not determine rotation angles, norms and heads.
        _check_shape(source, model_config(folder, model.config), model.config)
        load_text_weights(model, folder)
        return
    metadata = read_model_metadata(folder)
    for name, ours, theirs in (
        ("tokenizer", metadata.tokenizer_id, packs.tokenizer_id),
        ("vocabulary", metadata.vocabulary_id, packs.vocabulary_id),
    ):
        if ours != theirs:
            raise ConfigError(f"model {source} has {name} {ours}, the packs have {theirs}")
    _check_shape(source, replace(metadata.model, init_std=model.config.init_std), model.config)
    if metadata.code_dim != model.vision.codebook.shape[1]:
        raise ConfigError(
            f"model {source} has code_dim {metadata.code_dim}, this run has "
            f"{model.vision.codebook.shape[1]}: set train.code_dim, or use its codebook"
        )
    model.load_state_dict(load_model(folder).state_dict())


def _check_vocabulary(source: str, packs: str) -> None:
    """Raise ConfigError unless the model is known to have the vocabulary of the packs."""
    known = {QWEN_VOCABULARY_ID}
    with suppress(ConfigError):  # a folder without a text tokenizer
        known.add(vocabulary_id(source))
    if packs not in known:
        raise ConfigError(
            f"the packs have text vocabulary {packs}, but {source} has another or an unknown one: "
            "tokenize with the vocabulary of this model, or set same_vocabulary: true if you did"
        )


def _check_shape(source: str, theirs: ModelConfig, ours: ModelConfig) -> None:
    differ = [name for name, value in vars(theirs).items() if value != getattr(ours, name)]
    if differ:
        values = ", ".join(f"{name}: {getattr(theirs, name)}" for name in differ)
        raise ConfigError(f"model {source} has {values}: set train.model to these values")


def model_config(folder: str | Path, choices: ModelConfig | None = None) -> ModelConfig:
    """Return the decoder shape for a Qwen2.5, with all other settings from ``choices``.

    Raises ConfigError for another architecture.
    """
    choices = choices or ModelConfig()
    path = Path(folder) / "config.json"
    try:
        whole = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, json.JSONDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} is not readable: {error}") from None
    text = whole.get("text_config") or whole
    if not str(whole.get("model_type", "")).startswith("qwen2"):
        raise ConfigError(f"{path} is a {whole.get('model_type')}: use a Qwen2.5 or Qwen2.5-VL")
    rope = text.get("rope_parameters") or text.get("rope_scaling") or {}
    heads = text["num_attention_heads"]
    head_dim = text.get("head_dim") or text["hidden_size"] // heads
    # Text has the positions (t, t, t), where all sections give the same angles.
    sections = rope.get("mrope_section") or choices.mrope_sections
    if 2 * sum(sections) != head_dim:
        first, second = head_dim // 8, 3 * head_dim // 16
        sections = (first, second, head_dim // 2 - first - second)
    theta = rope.get("rope_theta") or text.get("rope_theta") or 1e6
    sizes: dict[str, Any] = {ours: text[theirs] for theirs, ours in _FIELDS.items()}
    return replace(
        choices, **sizes, head_dim=head_dim, mrope_sections=tuple(sections), rope_theta=float(theta)
    )


@torch.no_grad()
def load_text_weights(model: Decoder, folder: str | Path) -> None:
    """Copy the language model of a Qwen2.5 into ``model``, tensor by tensor.

    A head that is tied to the embeddings is copied. Raises ConfigError if a parameter is missing or
    has another shape, or the checkpoint has more text rows than the vocabulary.
    """
    stored = {}
    for name, read in stored_tensors(folder).items():
        if not name.startswith(("visual.", "model.visual.")):
            stored[_PREFIX.sub("", name)] = read
    stored.setdefault("lm_head.weight", stored.get("embed_tokens.weight"))
    text_rows = model.vocabulary.text_size
    for name, parameter in model.named_parameters():
        if name.startswith("vision.") or name == "length_gain":
            continue
        read = stored.get(name)
        if read is None:
            raise ConfigError(f"{folder} has no {name}: use a Qwen2.5 or Qwen2.5-VL checkpoint")
        value = read()
        if name in ("embed_tokens.weight", "lm_head.weight"):
            _copy_rows(parameter, value, text_rows, f"{folder}: {name}")
        elif value.shape != parameter.shape:
            raise ConfigError(
                f"{folder}: {name} is {list(value.shape)}, train.model requires "
                f"{list(parameter.shape)}: set train.model to the checkpoint's sizes"
            )
        else:
            parameter.copy_(value)


def _copy_rows(table: Tensor, value: Tensor, text_rows: int, name: str) -> None:
    if value.shape[1:] != table.shape[1:]:
        raise ConfigError(
            f"{name} is {list(value.shape)}, train.model requires {list(table.shape)}: set "
            "train.model to the checkpoint's sizes"
        )
    if len(value) > text_rows:
        raise ConfigError(
            f"{name} has {len(value)} rows, the text vocabulary of the packs {text_rows}: tokenize "
            "with the text tokenizer of the checkpoint"
        )
    table[: len(value)] = value
