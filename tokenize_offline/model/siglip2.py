"""SigLIP 2 (arXiv:2502.14786), the semantic encoder and the teacher of the full size.

The output is the hidden state of the second-to-last layer, as in TokenFlow. The last layer and the
pooling are not loaded. A model with a fixed resolution differs from NaFlex only in the storage of
its patch embedding. Its position table is resized in the same way.

`transformers` reads the published weights. The network itself is our own, so a trained tokenizer
does not depend on `transformers` or a model hub.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import explain_loading, find_checkpoint, quiet_transformers
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL
from nextscale.tokenize_offline.model.settings import Siglip2Settings
from nextscale.tokenize_offline.model.vision_transformer import VisionTransformer

# transformers has the type siglip for all models with a fixed resolution, also those of SigLIP 2.
_NAFLEX, _FIXED = ("siglip2", "siglip2_vision_model"), ("siglip", "siglip_vision_model")


def read(source: str | Path) -> tuple[Siglip2Settings, VisionTransformer]:
    """Load the vision encoder from a hub id or a folder, in float32; return it with its sizes.

    Raises ConfigError if it cannot be loaded or has another architecture.
    """
    from transformers import PreTrainedConfig, Siglip2VisionModel, SiglipVisionModel

    name = str(source)
    with explain_loading(name, "a SigLIP 2 model"), quiet_transformers():
        folder = find_checkpoint(name).download(also=("config.json", "*.index.json"))
        model_type = PreTrainedConfig.get_config_dict(folder)[0].get("model_type")
        if model_type not in (*_NAFLEX, *_FIXED):
            raise ConfigError(
                f"SigLIP2 {name} has the model type {model_type!r}: use a SigLIP 2 model such as "
                "google/siglip2-so400m-patch16-naflex"
            )
        class_: Any = Siglip2VisionModel if model_type in _NAFLEX else SiglipVisionModel
        network, report = class_.from_pretrained(
            folder, dtype=torch.float32, output_loading_info=True
        )
    missing = sorted(key for key in report["missing_keys"] if not key.startswith("head."))
    if missing:
        raise ConfigError(f"SigLIP2 {name} is incomplete: `{missing[0]}` is missing")
    settings = _settings(network.config, name)
    with torch.device("meta"):
        encoder = settings.build()
    weights = dict(_renamed(network.state_dict(), settings.num_layers - 1))
    encoder.load_state_dict(weights, assign=True)
    return settings, encoder


def _settings(config: Any, name: str) -> Siglip2Settings:
    """Convert the settings. Raises ConfigError for unsupported values."""
    fixed = {"num_channels": 3, "hidden_act": "gelu_pytorch_tanh", "layer_norm_eps": 1e-6}
    for key, value in fixed.items():
        if getattr(config, key) != value:
            raise ConfigError(
                f"SigLIP2 {name} has {key} {getattr(config, key)}: only {value} is supported"
            )
    if config.model_type in _NAFLEX:
        num_patches = config.num_patches
    else:
        num_patches = (config.image_size // config.patch_size) ** 2
    try:
        return Siglip2Settings(
            hidden_size=config.hidden_size,
            intermediate_size=config.intermediate_size,
            num_layers=config.num_hidden_layers,
            num_heads=config.num_attention_heads,
            num_patches=num_patches,
            patch_size=config.patch_size,
        )
    except ValueError as error:
        raise ConfigError(f"SigLIP2 {name}: {error}") from None


def _renamed(weights: Mapping[str, Tensor], num_layers: int) -> Iterator[tuple[str, Tensor]]:
    """Rename the published weights, and join queries, keys and values into one matrix."""
    names = {
        "self_attn.out_proj": "self_attn.out_proj",
        "norm1": "layer_norm1",
        "norm2": "layer_norm2",
        "linear1": "mlp.fc1",
        "linear2": "mlp.fc2",
    }
    yield "positions", weights["embeddings.position_embedding.weight"]
    patches = weights["embeddings.patch_embedding.weight"]
    if patches.dim() == 2:  # NaFlex: pixels in rows, channels last
        patches = patches.reshape(-1, PIXELS_PER_CELL, PIXELS_PER_CELL, 3).permute(0, 3, 1, 2)
    yield "patches.weight", patches.contiguous()
    yield "patches.bias", weights["embeddings.patch_embedding.bias"]
    for part in ("weight", "bias"):
        for i in range(num_layers):
            layer = f"encoder.layers.{i}"
            joint = [weights[f"{layer}.self_attn.{which}_proj.{part}"] for which in "qkv"]
            yield f"layers.{i}.self_attn.in_proj_{part}", torch.cat(joint)
            for name, published in names.items():
                yield f"layers.{i}.{name}.{part}", weights[f"{layer}.{published}.{part}"]
