"""SigLIP 2 (arXiv:2502.14786), the semantic encoder and the teacher of the full-size tokenizer.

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

_NAFLEX_TYPES = ("siglip2", "siglip2_vision_model")
# transformers uses the type siglip for every model with a fixed resolution, even for SigLIP 2.
_FIXED_SIZE_TYPES = ("siglip", "siglip_vision_model")


def read(source: str | Path) -> tuple[Siglip2Settings, VisionTransformer]:
    """Load the vision encoder from a hub id or a folder, in float32; return it with its sizes.

    Raises ConfigError if it cannot be loaded or has another architecture.
    """
    from transformers import PreTrainedConfig, Siglip2VisionModel, SiglipVisionModel

    name = str(source)
    with explain_loading(name, "a SigLIP 2 model"), quiet_transformers():
        folder = find_checkpoint(name).download(also=("config.json", "*.index.json"))
        config, _ = PreTrainedConfig.get_config_dict(folder)
        model_type = config.get("model_type")
        if model_type not in (*_NAFLEX_TYPES, *_FIXED_SIZE_TYPES):
            raise ConfigError(
                f"SigLIP2 {name} has the model type {model_type!r}: use a SigLIP 2 model such as "
                "google/siglip2-so400m-patch16-naflex"
            )
        model_class: Any = Siglip2VisionModel if model_type in _NAFLEX_TYPES else SiglipVisionModel
        network, loading_info = model_class.from_pretrained(
            folder, dtype=torch.float32, output_loading_info=True
        )
    missing = sorted(key for key in loading_info["missing_keys"] if not key.startswith("head."))
    if missing:
        raise ConfigError(f"SigLIP2 {name} is incomplete: `{missing[0]}` is missing")

    settings = _convert_config(network.config, name)
    with torch.device("meta"):
        encoder = settings.build()
    # The encoder outputs the second-to-last hidden state, so the last layer is left out.
    weights = dict(_convert_weights(network.state_dict(), settings.num_layers - 1))
    encoder.load_state_dict(weights, assign=True)
    return settings, encoder


def _convert_config(config: Any, name: str) -> Siglip2Settings:
    """Convert a `transformers` config to our settings. Raises ConfigError if it is unsupported."""
    fixed = {"num_channels": 3, "hidden_act": "gelu_pytorch_tanh", "layer_norm_eps": 1e-6}
    for key, value in fixed.items():
        if getattr(config, key) != value:
            raise ConfigError(
                f"SigLIP2 {name} has {key} {getattr(config, key)}: only {value} is supported"
            )

    if config.model_type in _NAFLEX_TYPES:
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


def _convert_weights(
    weights: Mapping[str, Tensor], num_layers: int
) -> Iterator[tuple[str, Tensor]]:
    """Yield the weights under our names, with queries, keys and values joined into one matrix."""
    names = {
        "self_attn.out_proj": "self_attn.out_proj",
        "norm1": "layer_norm1",
        "norm2": "layer_norm2",
        "linear1": "mlp.fc1",
        "linear2": "mlp.fc2",
    }
    yield "positions", weights["embeddings.position_embedding.weight"]
    patches = weights["embeddings.patch_embedding.weight"]
    if patches.dim() == 2:  # NaFlex has a linear layer over flattened patches, with channels last.
        patches = patches.reshape(-1, PIXELS_PER_CELL, PIXELS_PER_CELL, 3).permute(0, 3, 1, 2)
    yield "patches.weight", patches.contiguous()
    yield "patches.bias", weights["embeddings.patch_embedding.bias"]

    for part in ("weight", "bias"):
        for index in range(num_layers):
            layer = f"encoder.layers.{index}"
            projections = [
                weights[f"{layer}.self_attn.{projection}_proj.{part}"] for projection in "qkv"
            ]
            yield f"layers.{index}.self_attn.in_proj_{part}", torch.cat(projections)
            for name, published in names.items():
                yield f"layers.{index}.{name}.{part}", weights[f"{layer}.{published}.{part}"]
