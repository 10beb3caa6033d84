"""Image and text encoders of CLIP and SigLIP models, loaded by open_clip.

A model is an architecture (``ViT-L-14-quickgelu``) with ``pretrained`` set to a published tag
(``openai``) or the path of a weights file. Or it is a folder with ``open_clip_config.json``.
"""

from collections.abc import Callable, Sequence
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
    """Load the frozen image and text towers of an open_clip model, once per process.

    Args:
        model: The name of an architecture, or ``local-dir:FOLDER``.
        pretrained: A published tag or the path of a weights file, for an architecture.
        device: The device of both towers.
        dtype: torch.bfloat16 or torch.float32.
        _identity: The version of the weights. As a cache key, it makes changed files reload.
    """
    precision = "bf16" if dtype == torch.bfloat16 else "fp32"
    network, _, transform = _create_model(model, pretrained, precision=precision, device=device)
    network.eval().requires_grad_(False)
    # The last transform applies the model's mean and standard deviation.
    standardise = transform.transforms[-1]

    def encode_images(pixels: torch.Tensor) -> torch.Tensor:
        values = standardise(pixels.permute(0, 3, 1, 2).contiguous().float() / 255)
        return normalize(network.encode_image(values.to(dtype)).float(), dim=-1)

    def encode_texts(token_ids: torch.Tensor) -> torch.Tensor:
        return normalize(network.encode_text(token_ids).float(), dim=-1)

    return OpenClip(encode_images, encode_texts)


def load_image_input(model: str, pretrained: str) -> Callable[[Pixels], ArrayLike]:
    """Return a function that resizes an image to the model's input, uint8 [h, w, 3].

    The model's weights are not loaded.
    """
    with torch.device("meta"):
        _, _, transform = _create_model(model, pretrained, device="meta", load_weights=False)
    # The last two transforms convert to floats and normalise, which is done on the device instead.
    resize = Compose(transform.transforms[:-2])
    return lambda rgb: resize(Image.fromarray(np.asarray(rgb)))


def load_text_input(model: str) -> Callable[[Sequence[str]], ArrayLike]:
    """Return a function that converts texts to the model's token ids [n, context]."""
    import open_clip

    tokenize = open_clip.get_tokenizer(model)
    return lambda texts: tokenize(list(texts))


def _create_model(model: str, pretrained: str, **options: Any) -> Any:
    """Return an open_clip model with its training and inference transforms."""
    import open_clip

    options |= {f"image_{name}": value for name, value in preprocessing(model, pretrained).items()}
    # Fail instead of silently using random weights.
    options["require_pretrained"] = options.get("load_weights", True)
    return open_clip.create_model_and_transforms(model, pretrained or None, **options)


def preprocessing(model: str, pretrained: str) -> dict[str, Any]:
    """Return overrides that make open_clip 4.3 preprocess images as in the model's training.

    Given a weights file, open_clip uses the settings of OpenAI's CLIP for every architecture. We
    use the values on which all published weights of the architecture agree.
    """
    import open_clip

    settings: dict[str, Any] = {}
    if Path(pretrained).is_file():
        tags = open_clip.list_pretrained_tags_by_model(model)
        published = [open_clip.get_pretrained_cfg(model, tag) for tag in tags]
        for name in PREPROCESSING:
            values = {config.get(name) for config in published}
            if len(values) == 1:
                settings[name] = values.pop()
    if "siglip2" in model.lower():
        # Google's processor resizes bilinearly. With open_clip's bicubic default, the features
        # would only have a cosine of 0.988 with Google's features.
        settings["interpolation"] = "bilinear"
    return settings


def identity(model: str, pretrained: str) -> str:
    """Return "architecture:tag" for published weights, or "architecture:hash" for a weights file.

    Raises ConfigError if open_clip does not know the architecture or the tag.
    """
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
