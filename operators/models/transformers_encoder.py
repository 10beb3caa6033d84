"""Image and text encoders in the format of transformers: SigLIP, SigLIP 2, CLIP and DINOv2.

Each is loaded on its own, because SigLIP 2's text encoder has three quarters of the weights.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor
from torch.nn.functional import normalize

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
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


def load_image_encoder(folder: Path, device: str, dtype: torch.dtype) -> Network[Pixels]:
    """Return a network from images to L2-normalised features [n, d]. Raises ConfigError."""
    model = _load(folder, 0, device, dtype)
    with quiet_transformers():
        processor = transformers.AutoImageProcessor.from_pretrained(folder)
    is_naflex = model_type(folder) == "siglip2"

    def prepare(rgb: Pixels) -> NDArray[np.float32]:
        inputs = processor(Image.fromarray(np.asarray(rgb)), return_tensors="pt")
        values = inputs["pixel_values"][0].numpy()
        if is_naflex:  # patches [n, size], and one more row for the shape of their grid
            values = np.pad(values, ((0, 1), (0, 0)))
            values[-1, :2] = inputs["spatial_shapes"][0]
        return values

    def encode(values: Tensor) -> Tensor:
        if not is_naflex:
            return _features(model(values.to(dtype)))
        shapes = values[:, -1, :2].long().clamp(min=1)  # rows that only fill the batch are 0
        mask = torch.arange(values.shape[1] - 1, device=device) < shapes.prod(1, keepdim=True)
        return _features(model(values[:, :-1].to(dtype), mask.int(), shapes))

    return Network(prepare, encode)


def load_text_encoder(folder: Path, device: str, dtype: torch.dtype) -> Network[str]:
    """Return a network from texts, which are cut at its context, to L2-normalised features."""
    model = _load(folder, 1, device, dtype)
    with quiet_transformers():
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    context = model.config.max_position_embeddings

    def prepare(text: str) -> NDArray[np.int64]:
        # SigLIP was trained on lower case, padded to the context and without a mask. transformers
        # 5.27 does not convert the case for SigLIP 2. CLIP ignores both.
        options = {"padding": "max_length", "truncation": True, "max_length": context}
        return np.array(tokenizer(text.lower(), **options)["input_ids"])

    return Network(prepare, lambda ids: _features(model(ids)))


def _load(folder: Path, tower: int, device: str, dtype: torch.dtype) -> Any:
    kind = model_type(folder)
    if kind not in CLASSES or not CLASSES[kind][tower]:
        known = [name for name, classes in CLASSES.items() if classes[tower]]
        needed = ("an image", "a text")[tower]
        raise ConfigError(
            f"{folder} is a model of the type {kind}, but the operator needs {needed} encoder: "
            f"choose a model of the type {', '.join(known)}"
        )
    with quiet_transformers():
        config = transformers.AutoConfig.from_pretrained(folder)
        own = getattr(config, ("vision_config", "text_config")[tower], config)
        if kind == "clip":  # the configuration of each encoder has the default instead
            own.projection_dim = config.projection_dim
    return load_weights(getattr(transformers, CLASSES[kind][tower]), folder, dtype, config=own).to(
        device
    )


def load_weights(class_: Any, folder: Path, dtype: torch.dtype, **options: Any) -> Any:
    """Return a frozen model. Raises ConfigError instead of using random values for some weights."""
    with quiet_transformers():
        model, report = class_.from_pretrained(
            folder, dtype=dtype, output_loading_info=True, **options
        )
    if missing := sorted(report["missing_keys"]):
        raise ConfigError(
            f"{folder} has no weights for {missing[0]}: choose a model that was trained as "
            f"{type(model).__name__}"
        )
    return model.eval().requires_grad_(False)


@contextmanager
def quiet_transformers() -> Iterator[None]:
    """Hide progress bars, and the list of the other encoder's weights."""
    logging: Any = transformers.logging
    level, has_bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if has_bars:
            logging.enable_progress_bar()


def _features(output: Any) -> Tensor:
    name = next(name for name in ("image_embeds", "text_embeds", "pooler_output") if name in output)
    return normalize(output[name].float(), dim=-1)
