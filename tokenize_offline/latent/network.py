"""A frozen autoencoder of diffusers, and the tokenizer's `Network` around it."""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import diffusers
import torch
import torch.nn.functional as F
from torch import Tensor

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import explain_loading
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.tokenize_offline.latent.architectures import VIDEO_CLASSES, Autoencoder
from nextscale.tokenize_offline.published.autoencoder import speed_up


class AutoencoderNetwork:
    """Converts between pixels and latents. Raises ConfigError if the files are damaged."""

    def __init__(self, files: Autoencoder, device: torch.device) -> None:
        name, model = files.config["_class_name"], files.checkpoint.model
        with explain_loading(f"model {model!r}", f"an {name}"):
            network, loaded = getattr(diffusers, name).from_pretrained(
                files.folder,
                dtype=torch.float32,
                use_safetensors=True,
                output_loading_info=True,
                low_cpu_mem_usage=False,  # the default needs `accelerate`, and warns without it
            )
        if missing := sorted(loaded["missing_keys"]):
            raise ConfigError(f"model {model!r} lacks {missing[0]}: copy or download it again")
        self.network: Any = network.to(device).eval().requires_grad_(False)
        self.device, self.has_time = device, name in VIDEO_CLASSES
        if name == "AutoencoderKL":  # the others also have grouped and causal convolutions
            speed_up(self.network)

    def encode(self, pixels: Tensor) -> Tensor:
        """Return the most likely latents [B, C, h, w] of pixels [B, 3, H, W] in [-1, 1]."""
        pixels = pixels.contiguous()
        [encoded] = self.network.encode(pixels[:, :, None] if self.has_time else pixels, False)
        latents: Tensor = encoded if isinstance(encoded, Tensor) else encoded.mode()
        return latents[:, :, 0] if self.has_time else latents

    def decode(self, latents: Tensor) -> Tensor:
        """Return the pixels [B, 3, H, W] of latents [B, C, h, w]."""
        pixels: Tensor
        [pixels] = self.network.decode(latents[:, :, None] if self.has_time else latents, False)
        return pixels[:, :, 0] if self.has_time else pixels


@dataclass(frozen=True)
class LatentNetwork:
    """Implements `Network`. Features are normalised latents, gathered into cells."""

    autoencoder: AutoencoderNetwork
    codebook: LatentCodebook

    def encode(self, pixels: Tensor) -> Tensor:
        mean, deviation = self._statistics
        latents = (self.autoencoder.encode(pixels) - mean) / deviation
        return F.pixel_unshuffle(latents, self.codebook.calibration.patch_size)

    def decode(self, features: Tensor) -> Tensor:
        mean, deviation = self._statistics
        latents = F.pixel_shuffle(features, self.codebook.calibration.patch_size)
        return self.autoencoder.decode(latents * deviation + mean)

    @cached_property
    def _statistics(self) -> tuple[Tensor, Tensor]:
        calibration, new = self.codebook.calibration, self.codebook.vectors.new_tensor
        return new(calibration.mean)[:, None, None], new(calibration.deviation)
