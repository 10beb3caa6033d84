"""The autoencoders of diffusers that can become tokenizers. Does not import PyTorch."""

import json
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import Checkpoint, hash_weights
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL

VIDEO_CLASSES = ("AutoencoderKLQwenImage", "AutoencoderKLWan")  # Their tensors have a time axis.
CLASSES = ("AutoencoderKL", "AutoencoderDC", *VIDEO_CLASSES)
FACTORS = (4, 8, 16, 32, 64)  # The supported downsampling factors.
_CONFIGS = ("vae/config.json", "config.json")  # A whole pipeline has its autoencoder in vae/.
_WEIGHTS = ("diffusion_pytorch_model.safetensors", "diffusion_pytorch_model-*.safetensors")


@dataclass(frozen=True)
class Autoencoder:
    """The files of an autoencoder.

    The properties download files as needed, and raise ConfigError if the model is not supported.
    """

    checkpoint: Checkpoint

    @property
    def _config_file(self) -> Path:
        folder = self.checkpoint.download(_CONFIGS, also=())
        for name in _CONFIGS:
            if (folder / name).is_file():
                return folder / name
        raise self._unsupported_error(f"it has no {' or '.join(_CONFIGS)}")

    @cached_property
    def config(self) -> dict[str, Any]:
        """The parsed config.json, which must describe a supported class that reads RGB images."""
        file = self._config_file
        try:
            config = dict(json.loads(file.read_text(encoding="utf-8")))
        except (ValueError, TypeError) as error:
            raise self._unsupported_error(f"its config.json is not readable ({error})") from None
        if config.get("_class_name") not in CLASSES:
            raise self._unsupported_error(
                f"its class is {config.get('_class_name') or 'not stated'}"
            )

        # Wan 2.2 counts the channels of a patch of pixels.
        num_channels = config.get("in_channels", config.get("input_channels", 3))
        if num_channels != 3 * (config.get("patch_size") or 1) ** 2:
            raise self._unsupported_error(f"it reads {num_channels} channels instead of RGB")
        return config

    @property
    def factor(self) -> int:
        """The downsampling factor from pixels to latents. Defaults follow diffusers 0.43."""
        config = self.config
        if config["_class_name"] in VIDEO_CLASSES:
            blocks_key = "dim_mult"
            default_num_blocks = 4
        elif config["_class_name"] == "AutoencoderDC":
            blocks_key = "encoder_block_out_channels"
            default_num_blocks = 6
        else:
            blocks_key = "block_out_channels"
            default_num_blocks = 1
        num_blocks = len(config[blocks_key]) if blocks_key in config else default_num_blocks

        # The resolution is halved between each two blocks.
        factor: int = 2 ** (num_blocks - 1) * (config.get("patch_size") or 1)
        if factor not in FACTORS:
            raise self._unsupported_error(
                f"it reduces images {factor} times instead of 4 to 64 times"
            )
        return factor

    @property
    def patch_size(self) -> int:
        """How many latents along each axis form one grid cell, which gets one code."""
        return max(PIXELS_PER_CELL // self.factor, 1)

    @property
    def folder(self) -> Path:
        """The local folder with config and weights. It is not cached, because it varies by node."""
        folder = self._config_file.parent
        root = self.checkpoint.download(_CONFIGS, also=())
        # Download the weights next to the config, which is in the model's root or in vae/.
        prefix = "vae/" if folder != root else ""
        weights = tuple(prefix + pattern for pattern in _WEIGHTS)
        self.checkpoint.download(weights, also=(f"{prefix}*.safetensors.index.json",))
        if not any(any(folder.glob(pattern)) for pattern in _WEIGHTS):
            raise self._unsupported_error(f"it has no {_WEIGHTS[0]}")
        return folder

    @property
    def weights_hash(self) -> str:
        """The SHA-256 hashes of the weight files, separated by spaces."""
        files = sorted(file for pattern in _WEIGHTS for file in self.folder.glob(pattern))
        return " ".join(map(hash_weights, files))

    def _unsupported_error(self, reason: str) -> ConfigError:
        return ConfigError(
            f"model {self.checkpoint.model!r} cannot be a tokenizer, because {reason}: use a "
            f"diffusers model of the class {', '.join(CLASSES)}, or leave `model` out"
        )
