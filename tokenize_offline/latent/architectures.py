"""The autoencoders of diffusers that can become tokenizers. Does not import PyTorch."""

import json
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import Checkpoint, hash_weights
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL

VIDEO_CLASSES = ("AutoencoderKLQwenImage", "AutoencoderKLWan")  # their tensors have a time axis
CLASSES = ("AutoencoderKL", "AutoencoderDC", *VIDEO_CLASSES)
FACTORS = (4, 8, 16, 32, 64)
_CONFIGS = ("vae/config.json", "config.json")  # of a whole pipeline, or only of an autoencoder
_WEIGHTS = ("diffusion_pytorch_model.safetensors", "diffusion_pytorch_model-*.safetensors")


@dataclass(frozen=True)
class Autoencoder:
    """The files of a model. Its properties download them if necessary, and raise ConfigError."""

    checkpoint: Checkpoint

    @property
    def _config_file(self) -> Path:
        folder = self.checkpoint.download(_CONFIGS, also=())
        for name in _CONFIGS:
            if (folder / name).is_file():
                return folder / name
        raise self._unsuitable(f"it has no {' or '.join(_CONFIGS)}")

    @cached_property
    def config(self) -> dict[str, Any]:
        file = self._config_file
        try:
            config = dict(json.loads(file.read_text(encoding="utf-8")))
        except (ValueError, TypeError) as error:
            raise self._unsuitable(f"its config.json is not readable ({error})") from None
        if config.get("_class_name") not in CLASSES:
            raise self._unsuitable(f"its class is {config.get('_class_name') or 'not stated'}")
        # Wan 2.2 counts the channels of a patch of pixels.
        num_channels = config.get("in_channels", config.get("input_channels", 3))
        if num_channels != 3 * (config.get("patch_size") or 1) ** 2:
            raise self._unsuitable(f"it reads {num_channels} channels instead of RGB")
        return config

    @property
    def factor(self) -> int:
        """The side of a latent in pixels. The defaults are those of diffusers 0.43."""
        config = self.config
        if config["_class_name"] in VIDEO_CLASSES:
            halvings = len(config.get("dim_mult", range(4))) - 1
        elif config["_class_name"] == "AutoencoderDC":
            halvings = len(config.get("encoder_block_out_channels", range(6))) - 1
        else:
            halvings = len(config.get("block_out_channels", range(1))) - 1
        factor: int = 2**halvings * (config.get("patch_size") or 1)
        if factor not in FACTORS:
            raise self._unsuitable(f"it reduces images {factor} times instead of 4 to 64 times")
        return factor

    @property
    def patch_size(self) -> int:
        """The side of a cell in latents."""
        return max(PIXELS_PER_CELL // self.factor, 1)

    @property
    def folder(self) -> Path:
        """The folder with the config and the weights. It is not cached, because nodes differ."""
        folder = self._config_file.parent
        prefix = "vae/" if folder != self.checkpoint.download(_CONFIGS, also=()) else ""
        weights = tuple(prefix + pattern for pattern in _WEIGHTS)
        self.checkpoint.download(weights, also=(f"{prefix}*.safetensors.index.json",))
        if not any(any(folder.glob(pattern)) for pattern in _WEIGHTS):
            raise self._unsuitable(f"it has no {_WEIGHTS[0]}")
        return folder

    @property
    def weights_hash(self) -> str:
        files = sorted(file for pattern in _WEIGHTS for file in self.folder.glob(pattern))
        return " ".join(map(hash_weights, files))

    def _unsuitable(self, reason: str) -> ConfigError:
        return ConfigError(
            f"model {self.checkpoint.model!r} cannot be a tokenizer, because {reason}: use a "
            f"diffusers model of the class {', '.join(CLASSES)}, or leave `model` out"
        )
