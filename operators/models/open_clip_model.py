"""Image and text encoders of CLIP and SigLIP models, loaded by open_clip.

A model has the name that open_clip uses. This is an architecture (``ViT-L-14-quickgelu``) with
``pretrained`` set to a published tag (``openai``) or the path of a weights file. Or it is
``hf-hub:organisation/model`` or ``local-dir:/path`` (a folder with ``open_clip_config.json`` and
the weights), without ``pretrained``.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn

from nextscale.infra.image.pixels import Pixels
from nextscale.operators.models.model_files import hash_file, hash_folder

_LOCAL = "local-dir:"
_HUB = "hf-hub:"


@dataclass(frozen=True)
class OpenClip:
    """A loaded, frozen model with its preprocessing and tokenizer.

    Features are normalised in fp32 for every ``dtype`` of the encoders.
    """

    model: nn.Module
    preprocess: Callable[[Image.Image], Tensor]
    tokenize: Callable[[list[str]], Tensor]
    device: str
    dtype: torch.dtype = torch.float32

    def prepare(self, rgb: Pixels) -> Tensor:
        """Preprocess an image to the input [3, h, w] of the image encoder."""
        return self.preprocess(Image.fromarray(np.asarray(rgb)))

    def encode_images(self, images: Tensor) -> Tensor:
        """Return L2-normalised features [n, d] of prepared images [n, 3, h, w]."""
        features: Tensor = self.model.encode_image(images.to(self.dtype))  # type: ignore[operator]
        return nn.functional.normalize(features.float(), dim=-1)

    def encode_tokens(self, tokens: Tensor) -> Tensor:
        """Return L2-normalised features [n, d] of token ids [n, context]."""
        features: Tensor = self.model.encode_text(tokens)  # type: ignore[operator]
        return nn.functional.normalize(features.float(), dim=-1)

    def prompt_features(self, prompts: Sequence[Sequence[str]]) -> Tensor:
        """Return an L2-normalised feature per prompt [prompts, d], the mean over its wordings."""
        means = []
        with torch.inference_mode():
            for texts in prompts:
                tokens = self.tokenize(list(texts)).to(self.device)
                means.append(self.encode_tokens(tokens).mean(0))
            return nn.functional.normalize(torch.stack(means), dim=-1)

    def probabilities(self, cosines: Tensor) -> Tensor:
        """Convert cosines [n, texts] to probabilities as in the model's training.

        SigLIP models (arXiv:2303.15343) have a bias and use a sigmoid per text, CLIP models
        (arXiv:2103.00020) a softmax over the texts.
        """
        logits = cosines * self.model.logit_scale.float().exp()  # type: ignore[operator]
        if self.model.logit_bias is None:
            return logits.softmax(-1)
        return (logits + self.model.logit_bias.float()).sigmoid()  # type: ignore[operator]


def load_open_clip(
    model: str, pretrained: str, device: str = "cpu", precision: str = "fp32"
) -> OpenClip:
    """Load a model by name, once per process.

    ``precision`` is fp32 or bf16. Raises ValueError if the name, tag, file or folder is not found.
    """
    # The identity raises clear errors, and reloads files that have changed.
    return _load(model, pretrained, device, precision, identity(model, pretrained))


@lru_cache(maxsize=4)
def _load(model: str, pretrained: str, device: str, precision: str, _identity: str) -> OpenClip:
    import open_clip

    network, preprocess = open_clip.create_model_from_pretrained(
        model, pretrained or None, precision=precision, device=device
    )
    dtype = torch.bfloat16 if precision == "bf16" else torch.float32
    tokenize = open_clip.get_tokenizer(model)
    return OpenClip(network.eval().requires_grad_(False), preprocess, tokenize, device, dtype)


def identity(model: str, pretrained: str) -> str:
    """Return the hash of local weights, or the published name of remote weights.

    Does not load the model. Raises ValueError if it is not found.
    """
    if model.startswith(_LOCAL):
        folder = Path(model.removeprefix(_LOCAL))
        if not (folder / "open_clip_config.json").is_file():
            raise ValueError(f"{folder} does not contain open_clip_config.json: check `model`")
        return hash_folder(folder, "*.json", "*.safetensors", "*.bin")
    if model.startswith(_HUB):
        return model
    import open_clip

    if model not in open_clip.list_models():
        raise ValueError(
            f"open_clip does not have the model {model!r}: use one of open_clip.list_models(), "
            f"or {_HUB}organisation/model, or {_LOCAL}/path"
        )
    if Path(pretrained).is_file():
        return f"{model}:{hash_file(Path(pretrained))}"
    tags = open_clip.list_pretrained_tags_by_model(model)
    if pretrained not in tags:
        raise ValueError(
            f"pretrained {pretrained!r} is neither a file nor a tag of {model}: "
            f"choose one of {', '.join(tags) or '(no tags, so set a file)'}"
        )
    return f"{model}:{pretrained}"
