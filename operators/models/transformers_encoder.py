"""Image and text encoders in the format of transformers: SigLIP, SigLIP 2, CLIP and DINOv2.

Each is loaded on its own, because SigLIP 2's text encoder has three quarters of the weights.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from numpy.typing import ArrayLike, NDArray
from PIL import Image
from torch import Tensor
from torch.nn.functional import normalize

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.hub import quiet_transformers
from nextscale.operators.models.fixed_batches import Network

# model_type: classes of the image and the text encoder. Only NaFlex has the type siglip2.
CLASSES = {
    "siglip": ("SiglipVisionModel", "SiglipTextModel"),
    "siglip2": ("Siglip2VisionModel", "Siglip2TextModel"),
    "clip": ("CLIPVisionModelWithProjection", "CLIPTextModelWithProjection"),
    "dinov2": ("Dinov2Model", ""),
}


def model_type(folder: Path) -> str | None:
    """Return the type of a model, or None if it is not in the format of transformers."""
    path = folder / "config.json"
    return json.loads(path.read_text(encoding="utf-8")).get("model_type") if path.exists() else None


def load_processor(folder: Path) -> Callable[..., Any]:
    """Return a function that converts an image [h, w, 3] to the tensors of a model's input."""
    processor = _read_processor(folder)
    return lambda rgb, **options: processor(Image.fromarray(rgb), return_tensors="pt", **options)


def _read_processor(folder: Path) -> Any:
    with quiet_transformers():
        return transformers.AutoImageProcessor.from_pretrained(folder, trust_remote_code=False)


def load_image_input(folder: Path) -> Callable[[Pixels], ArrayLike]:
    """Return a function from an image to the input of `load_image_encoder`."""
    process = load_processor(folder)
    if model_type(folder) != "siglip2":
        return lambda rgb: process(rgb, do_rescale=False, do_normalize=False)["pixel_values"][0]

    def patches(rgb: Pixels) -> NDArray[np.float32]:
        """Return the patches [n, size] of NaFlex, and one more row for the shape of their grid."""
        inputs = process(rgb)
        values = np.pad(inputs["pixel_values"][0].numpy(), ((0, 1), (0, 0)))
        values[-1, :2] = inputs["spatial_shapes"][0]
        return values

    return patches


def load_image_encoder(folder: Path, device: str, dtype: torch.dtype) -> Network:
    """Return a network from inputs to L2-normalised features [n, d]. Raises ConfigError."""
    model = _load(folder, 0, device, dtype)
    processor = _read_processor(folder)
    scale = 1 / processor.rescale_factor if processor.do_rescale else 1.0
    moments = (processor.image_mean, processor.image_std) if processor.do_normalize else ([0], [1])
    mean, std = (scale * torch.tensor(values, device=device)[:, None, None] for values in moments)

    def encode_patches(values: Tensor) -> Tensor:
        shapes = values[:, -1, :2].long().clamp(min=1)  # rows that only fill the batch are 0
        mask = torch.arange(values.shape[1] - 1, device=device) < shapes.prod(1, keepdim=True)
        return _features(model(values[:, :-1].to(dtype), mask.int(), shapes))

    if model_type(folder) == "siglip2":
        return encode_patches
    return lambda pixels: _features(model(((pixels.float() - mean) / std).to(dtype)))


def load_text_input(folder: Path) -> Callable[[str], ArrayLike]:
    """Return a function from a text to its ids, which are cut at the model's context."""
    with quiet_transformers():
        context = _config(folder, 1).max_position_embeddings
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    # SigLIP was trained on lower case, padded to the context and without a mask. transformers 5.27
    # does not convert the case for SigLIP 2. CLIP ignores both.
    options = {"padding": "max_length", "truncation": True, "max_length": context}
    return lambda text: np.array(tokenizer(text.lower(), **options)["input_ids"])


def load_text_encoder(folder: Path, device: str, dtype: torch.dtype) -> Network:
    """Return a network from ids to L2-normalised features. Raises ConfigError."""
    model = _load(folder, 1, device, dtype)
    return lambda ids: _features(model(ids))


def _load(folder: Path, tower: int, device: str, dtype: torch.dtype) -> Any:
    config = _config(folder, tower)
    class_ = getattr(transformers, CLASSES[str(model_type(folder))][tower])
    return load_weights(class_, folder, dtype, config=config).to(device)


def _config(folder: Path, tower: int) -> Any:
    kind = model_type(folder)
    if kind not in CLASSES or not CLASSES[kind][tower]:
        known = [name for name, classes in CLASSES.items() if classes[tower]]
        needed = ("an image", "a text")[tower]
        raise ConfigError(
            f"{folder} is a model of the type {kind}, but the operator needs {needed} encoder: "
            f"choose a model of the type {', '.join(known)}"
        )
    with quiet_transformers():
        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        own = getattr(config, ("vision_config", "text_config")[tower], config)
        if kind == "clip":  # the configuration of each encoder has the default instead
            own.projection_dim = config.projection_dim
    return own


def load_weights(class_: Any, folder: Path, dtype: torch.dtype, **options: Any) -> Any:
    """Return a frozen model. Raises ConfigError instead of using random values for some weights."""
    with quiet_transformers():
        model, report = class_.from_pretrained(
            folder, dtype=dtype, output_loading_info=True, trust_remote_code=False, **options
        )
    if missing := sorted(report["missing_keys"]):
        raise ConfigError(
            f"{folder} has no weights for {missing[0]}: choose a model that was trained as "
            f"{type(model).__name__}"
        )
    return model.eval().requires_grad_(False)


def _features(output: Any) -> Tensor:
    name = next(name for name in ("image_embeds", "text_embeds", "pooler_output") if name in output)
    return normalize(output[name].float(), dim=-1)
