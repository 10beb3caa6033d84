"""Image and text encoders in the format of transformers: SigLIP, SigLIP 2, CLIP and DINOv2.

The image and text towers are loaded separately, because SigLIP 2's text tower has three quarters of
the weights. A process that only prepares the inputs of SigLIP 2 does not import transformers.
"""

import json
import platform
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from PIL import Image
from torch import Tensor
from torch.nn.functional import interpolate, normalize

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.cuda_graphs import CudaGraphs
from nextscale.infra.networks.hub import quiet_transformers
from nextscale.operators.models.fixed_batches import Network

_IMAGE_TOWER = 0
_TEXT_TOWER = 1
# PyTorch's interpolation modes by Pillow's codes, which processors save as `resample`.
_MODES = {Image.Resampling.BILINEAR: "bilinear", Image.Resampling.BICUBIC: "bicubic"}
_SIGLIP_CONTEXT = 64  # A config without `max_position_embeddings` has this many tokens.
_SIGLIP2_TOKENIZER = {
    "tokenizer_class": "GemmaTokenizer",
    "add_bos_token": False,
    "add_eos_token": True,
    "pad_token": "<pad>",
    "padding_side": "right",
}

# The classes of both towers by `model_type`. Only SigLIP 2's NaFlex variants have the type siglip2.
CLASSES = {
    "siglip": ("SiglipVisionModel", "SiglipTextModel"),
    "siglip2": ("Siglip2VisionModel", "Siglip2TextModel"),
    "clip": ("CLIPVisionModelWithProjection", "CLIPTextModelWithProjection"),
    "dinov2": ("Dinov2Model", ""),
}


def model_type(folder: Path) -> str | None:
    """Return the type of a model, or None if it is not in the format of transformers."""
    return _read_json(folder / "config.json").get("model_type")


def _read_json(path: Path) -> dict[str, Any]:
    """Return the settings in a JSON file. A missing file has none."""
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}


def load_processor(folder: Path) -> Callable[..., Any]:
    """Return a function that converts an image [h, w, 3] to the tensors of a model's input."""
    processor = _read_processor(folder)
    return lambda rgb, **options: processor(Image.fromarray(rgb), return_tensors="pt", **options)


def _read_processor(folder: Path) -> Any:
    import transformers

    with quiet_transformers():
        return transformers.AutoImageProcessor.from_pretrained(folder, trust_remote_code=False)


def load_image_input(folder: Path) -> Callable[[Pixels], ArrayLike]:
    """Return a function that converts an image to an input for `load_image_encoder`'s network.

    Most models get resized pixels [3, h, w], which are normalised later on the device. SigLIP 2's
    variable-resolution (NaFlex) models get a sequence of patches instead.
    """
    plain_resize = _find_plain_resize(folder)
    if plain_resize is not None:
        return plain_resize

    process = load_processor(folder)

    def pixels(rgb: Pixels) -> Pixels:
        inputs = process(rgb, do_rescale=False, do_normalize=False)
        return np.ascontiguousarray(inputs["pixel_values"][0].numpy())

    def patches(rgb: Pixels) -> NDArray[np.float32]:
        """Return NaFlex's patches [n + 1, size]. The extra row starts with the grid's shape."""
        inputs = process(rgb)
        values = np.pad(inputs["pixel_values"][0].numpy(), ((0, 1), (0, 0)))
        values[-1, :2] = inputs["spatial_shapes"][0]
        return values

    return patches if model_type(folder) == "siglip2" else pixels


def _find_plain_resize(folder: Path) -> Callable[[Pixels], Pixels] | None:
    """Return a function with the same pixels as a model's processor, if that only resizes.

    Loading the processor takes each worker seconds, and calling it copies an image three times.
    """
    settings = _read_processor_settings(folder)
    # Other classes may add steps of their own.
    is_siglip = settings.get("image_processor_type") == "SiglipImageProcessor"
    has_other_steps = settings.get("do_center_crop") or settings.get("do_pad")
    if not is_siglip or has_other_steps or not settings.get("do_resize") or not _resizes_uint8():
        return None

    match settings:
        case {"size": {"height": height, "width": width}, "resample": code} if code in _MODES:
            return partial(_resize_pixels, size=(height, width), mode=_MODES[code])
    return None


def _read_processor_settings(folder: Path) -> dict[str, Any]:
    """Return the saved settings of a model's image processor, from the file that has priority."""
    nested = _read_json(folder / "processor_config.json").get("image_processor")
    return nested or _read_json(folder / "preprocessor_config.json")


def _resizes_uint8() -> bool:
    """Return whether torchvision resizes uint8 pixels on this CPU without converting to floats."""
    has_avx = torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")
    return has_avx or platform.machine() in ("aarch64", "arm64")


def _resize_pixels(rgb: Pixels, size: tuple[int, int], mode: str) -> Pixels:
    """Resize an image [h, w, 3] to pixels [3, height, width], exactly as torchvision does."""
    channels_last = torch.tensor(rgb[None]).permute(0, 3, 1, 2)
    [resized] = interpolate(channels_last, size, mode=mode, antialias=True)
    return np.ascontiguousarray(resized.numpy())


def load_image_encoder(folder: Path, device: str, dtype: torch.dtype) -> Network:
    """Load the image tower, which maps preprocessed images to L2-normalised features [n, d].

    Raises ConfigError if the model type is not supported, or if weights are missing.
    """
    model = _load_tower(folder, _IMAGE_TOWER, device, dtype)

    # Pixels arrive as uint8 and are normalised on the device, so scale mean and std to that range.
    processor = _read_processor(folder)
    scale = 1 / processor.rescale_factor if processor.do_rescale else 1.0
    channel_means = processor.image_mean if processor.do_normalize else [0]
    channel_stds = processor.image_std if processor.do_normalize else [1]
    mean = scale * torch.tensor(channel_means, device=device)[:, None, None]
    std = scale * torch.tensor(channel_stds, device=device)[:, None, None]

    def encode_pixels(pixels: Tensor) -> Tensor:
        normalized = ((pixels.float() - mean) / std).to(dtype)
        if pixels.is_cuda:
            # Otherwise, the patches stay transposed in all layers, which takes half as long again.
            normalized = normalized.contiguous(memory_format=torch.channels_last)
        return _normalized_features(model(normalized))

    def encode_patches(values: Tensor) -> Tensor:
        """Encode NaFlex inputs [n, patches + 1, size], whose last row has the grid's shape."""
        patches = values[:, :-1]
        shapes = values[:, -1, :2].long().clamp(min=1)  # The batch's padding has the shape 0 x 0.
        mask = torch.arange(patches.shape[1], device=device) < shapes.prod(dim=1, keepdim=True)
        return _normalized_features(model(patches.to(dtype), mask.int(), shapes))

    if model_type(folder) == "siglip2":
        return encode_patches
    graphs = CudaGraphs()
    return lambda pixels: graphs.map(encode_pixels, [pixels])[0]


def load_text_input(folder: Path) -> Callable[[Sequence[str]], ArrayLike]:
    """Return a function that converts texts to padded or truncated token ids [n, context]."""
    encode = _find_plain_tokenizer(folder) or _load_auto_tokenizer(folder)
    # SigLIP was trained on padded lower-case text without a mask, but transformers 5.27 does not
    # lower the case for SigLIP 2. Neither case nor padding affects CLIP.
    return lambda texts: encode([text.lower() for text in texts])


def _find_plain_tokenizer(folder: Path) -> Callable[[list[str]], ArrayLike] | None:
    """Return a function with the ids of `_load_auto_tokenizer`, for the tokenizer of SigLIP 2."""
    settings = _read_json(folder / "tokenizer_config.json")
    file = folder / "tokenizer.json"
    is_siglip = model_type(folder) in ("siglip", "siglip2")
    # With other settings, transformers may not use the file as it is.
    if not (is_siglip and _SIGLIP2_TOKENIZER.items() <= settings.items() and file.exists()):
        return None
    from tokenizers import Tokenizer

    try:
        tokenizer = Tokenizer.from_file(str(file))
    except Exception as error:  # The library raises this base class.
        raise ValueError(f"{file.name} is damaged: {error}") from error
    text_config = _read_json(folder / "config.json").get("text_config") or {}
    context = text_config.get("max_position_embeddings", _SIGLIP_CONTEXT)
    tokenizer.enable_truncation(context)
    tokenizer.enable_padding(length=context, pad_id=tokenizer.token_to_id(settings["pad_token"]))
    return lambda texts: [encoding.ids for encoding in tokenizer.encode_batch_fast(texts)]


def _load_auto_tokenizer(folder: Path) -> Callable[[list[str]], ArrayLike]:
    import transformers

    with quiet_transformers():
        context = _tower_config(folder, _TEXT_TOWER).max_position_embeddings
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    options = {"padding": "max_length", "truncation": True, "max_length": context}
    options["return_attention_mask"] = False
    return lambda texts: tokenizer(texts, **options)["input_ids"]


def load_text_encoder(folder: Path, device: str, dtype: torch.dtype) -> Network:
    """Load the text tower, which maps token ids to L2-normalised features [n, d].

    Raises ConfigError if the model has no supported text tower, or if weights are missing.
    """
    model = _load_tower(folder, _TEXT_TOWER, device, dtype)
    return lambda ids: _normalized_features(model(ids))


def _load_tower(folder: Path, tower: int, device: str, dtype: torch.dtype) -> Any:
    """Load only the `_IMAGE_TOWER` or the `_TEXT_TOWER` of the model in ``folder``."""
    import transformers

    config = _tower_config(folder, tower)
    class_names = CLASSES[str(model_type(folder))]
    class_ = getattr(transformers, class_names[tower])
    return load_weights(class_, folder, dtype, config=config).to(device)


def _tower_config(folder: Path, tower: int) -> Any:
    """Return the config of a model's image or text tower. Raises ConfigError if it has none."""
    import transformers

    kind = model_type(folder)
    # `tower` indexes a pair (image class, text class), in which "" means no such tower.
    if kind not in CLASSES or not CLASSES[kind][tower]:
        known = [name for name, classes in CLASSES.items() if classes[tower]]
        needed = "an image" if tower == _IMAGE_TOWER else "a text"
        raise ConfigError(
            f"{folder} is a model of the type {kind}, but the operator needs {needed} encoder: "
            f"choose a model of the type {', '.join(known)}"
        )

    with quiet_transformers():
        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        attribute = "vision_config" if tower == _IMAGE_TOWER else "text_config"
        tower_config = getattr(config, attribute, config)
        if kind == "clip":  # A tower's config has the default size instead of the model's size.
            tower_config.projection_dim = config.projection_dim
    return tower_config


def load_weights(class_: Any, folder: Path, dtype: torch.dtype, **options: Any) -> Any:
    """Load a transformers model in evaluation mode and without gradients.

    Args:
        class_: The model class, such as ``AutoModelForImageClassification``.
        folder: The local folder with the config and the weights.
        dtype: The precision of the loaded weights.
        **options: Further arguments for ``from_pretrained``.

    Raises:
        ConfigError: Some weights are missing, which transformers would initialise randomly.
    """
    with quiet_transformers():
        model, report = class_.from_pretrained(
            folder, dtype=dtype, output_loading_info=True, trust_remote_code=False, **options
        )

    missing = sorted(report["missing_keys"])
    if missing:
        raise ConfigError(
            f"{folder} has no weights for {missing[0]}: choose a model that was trained as "
            f"{type(model).__name__}"
        )
    return model.eval().requires_grad_(False)


def _normalized_features(output: Any) -> Tensor:
    """Return a tower's L2-normalised embeddings [n, d], whose name depends on the model class."""
    name = next(name for name in ("image_embeds", "text_embeds", "pooler_output") if name in output)
    return normalize(output[name].float(), dim=-1)
