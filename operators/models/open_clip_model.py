"""Image and text encoders of CLIP and SigLIP models, loaded by open_clip.

A model is an architecture (``ViT-L-14-quickgelu``) with ``pretrained`` set to a published tag
(``openai``) or the path of a weights file. Or it is a folder with ``open_clip_config.json``.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import ArrayLike
from PIL import Image
from torch.nn.functional import normalize
from torchvision.transforms import Compose

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.networks.memory import cache_models
from nextscale.operators.models.fixed_batches import Network

PREPROCESSING = ("mean", "std", "interpolation", "resize_mode")


class OpenClip(NamedTuple):
    """The encoders of a model, whose features are L2-normalised and in fp32."""

    images: Network
    texts: Network


@cache_models(2)
def load_open_clip(
    model: str, pretrained: str, device: str, dtype: torch.dtype, _identity: str
) -> OpenClip:
    """Load an architecture or ``local-dir:FOLDER``, and again if its identity has changed."""
    precision = "bf16" if dtype == torch.bfloat16 else "fp32"
    network, _, transform = _create(model, pretrained, precision=precision, device=device)
    network.eval().requires_grad_(False)
    standardise = transform.transforms[-1]

    def encode_images(pixels: torch.Tensor) -> torch.Tensor:
        values = standardise(pixels.permute(0, 3, 1, 2).contiguous().float() / 255)
        return normalize(network.encode_image(values.to(dtype)).float(), dim=-1)

    return OpenClip(encode_images, lambda ids: normalize(network.encode_text(ids).float(), dim=-1))


def load_image_input(model: str, pretrained: str) -> Callable[[Pixels], ArrayLike]:
    """Return a function from an image to bytes [h, w, 3] at the model's size, without weights."""
    with torch.device("meta"):
        *_, transform = _create(model, pretrained, device="meta", load_weights=False)
    resize = Compose(transform.transforms[:-2])  # the others convert to floats, and normalise
    return lambda rgb: resize(Image.fromarray(np.asarray(rgb)))


def load_text_input(model: str) -> Callable[[str], ArrayLike]:
    """Return a function from a text to its ids."""
    import open_clip

    tokenize = open_clip.get_tokenizer(model)
    return lambda text: tokenize([text])[0]


def _create(model: str, pretrained: str, **options: Any) -> Any:
    import open_clip

    options |= {f"image_{name}": value for name, value in preprocessing(model, pretrained).items()}
    options["require_pretrained"] = options.get("load_weights", True)  # instead of random weights
    return open_clip.create_model_and_transforms(model, pretrained or None, **options)


def preprocessing(model: str, pretrained: str) -> dict[str, Any]:
    """Return the settings of `PREPROCESSING` in which open_clip 4.3 differs from the training.

    For a weights file, it uses those of OpenAI's CLIP with every architecture. For SigLIP 2, it
    resizes bicubically, but Google's processor does it bilinearly (cosine of the features: 0.988).
    """
    import open_clip

    settings: dict[str, Any] = {}
    if Path(pretrained).is_file():
        tags = open_clip.list_pretrained_tags_by_model(model)
        published = [open_clip.get_pretrained_cfg(model, tag) for tag in tags]
        for name in PREPROCESSING:
            if len(values := {config.get(name) for config in published}) == 1:
                [settings[name]] = values
    if "siglip2" in model.lower():
        settings["interpolation"] = "bilinear"
    return settings


def identity(model: str, pretrained: str) -> str:
    """Return the tag of an architecture's weights, or their hash. Raises ConfigError."""
    import open_clip

    if model not in open_clip.list_models():
        raise ConfigError(
            f"model {model!r} is not a folder, a hub id such as google/siglip2-base-patch16-224, "
            "or one of open_clip.list_models(): check `model`"
        )
    if Path(pretrained).is_file():
        return f"{model}:{hash_file(Path(pretrained))}"
    tags = open_clip.list_pretrained_tags_by_model(model)
    if pretrained not in tags:
        raise ConfigError(
            f"pretrained {pretrained!r} is neither a file nor a tag of {model}: "
            f"choose one of {', '.join(tags) or '(no tags, so set a file)'}"
        )
    return f"{model}:{pretrained}"
