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
from nextscale.tokenize_offline.latent.bf16_encoder import Bf16Encoder, is_supported
from nextscale.tokenize_offline.published.autoencoder import speed_up


class AutoencoderNetwork:
    """Converts between pixels and latents. Raises ConfigError if the files are damaged."""

    def __init__(self, files: Autoencoder, device: torch.device) -> None:
        class_name = files.config["_class_name"]
        model = files.checkpoint.model
        with explain_loading(f"model {model!r}", f"an {class_name}"):
            network, loading_info = getattr(diffusers, class_name).from_pretrained(
                files.folder,
                dtype=torch.float32,
                use_safetensors=True,
                output_loading_info=True,
                low_cpu_mem_usage=False,  # The default needs `accelerate`, and warns without it.
            )
        missing = sorted(loading_info["missing_keys"])
        if missing:
            raise ConfigError(f"model {model!r} lacks {missing[0]}: copy or download it again")

        self.network: Any = network.to(device).eval().requires_grad_(False)
        self.device = device
        self.has_time_axis = class_name in VIDEO_CLASSES
        # The other classes have grouped and causal convolutions, which `speed_up` cannot replace.
        if class_name == "AutoencoderKL":
            speed_up(self.network)

    @cached_property
    def _bf16_encoder(self) -> Bf16Encoder:
        return Bf16Encoder(self.network)

    def uses_bf16_encoder(self, device: torch.device) -> bool:
        """Return whether `encode` would now use the `Bf16Encoder`, which replaces autocast."""
        return torch.is_autocast_enabled(device.type) and is_supported(self.network)

    def encode(self, pixels: Tensor) -> Tensor:
        """Return the most likely latents [B, C, h, w] of pixels [B, 3, H, W] in [-1, 1]."""
        if self.uses_bf16_encoder(pixels.device):
            return self._bf16_encoder(pixels)

        pixels = pixels.contiguous()
        if self.has_time_axis:
            pixels = pixels[:, :, None]  # An image is a video with one frame.
        [encoded] = self.network.encode(pixels, return_dict=False)
        latents: Tensor = encoded if isinstance(encoded, Tensor) else encoded.mode()
        return latents[:, :, 0] if self.has_time_axis else latents

    def decode(self, latents: Tensor) -> Tensor:
        """Return the pixels [B, 3, H, W] of latents [B, C, h, w]."""
        if self.has_time_axis:
            latents = latents[:, :, None]
        pixels: Tensor
        [pixels] = self.network.decode(latents, return_dict=False)
        return pixels[:, :, 0] if self.has_time_axis else pixels


@dataclass(frozen=True)
class LatentNetwork:
    """Implements `Network`. Features are normalised latents, gathered into cells."""

    autoencoder: AutoencoderNetwork
    codebook: LatentCodebook

    @property
    def is_thread_safe(self) -> bool:
        """Whether `encode` keeps no state. Autoencoders for videos cache earlier frames."""
        return not self.autoencoder.has_time_axis

    @property
    def is_batch_invariant(self) -> bool:
        """Whether `encode` computes each image alone, at the current precision."""
        return self.autoencoder.uses_bf16_encoder(self.codebook.device)

    def encode(self, pixels: Tensor) -> Tensor:
        """Encode pixels [B, 3, H, W] to normalised latents, stacked into one vector per cell."""
        mean, deviation = self._statistics
        latents = (self.autoencoder.encode(pixels) - mean) / deviation
        return F.pixel_unshuffle(latents, self.codebook.calibration.patch_size)

    def decode(self, features: Tensor) -> Tensor:
        """Undo the stacking and normalisation of `encode`, and decode to pixels [B, 3, H, W]."""
        mean, deviation = self._statistics
        latents = F.pixel_shuffle(features, self.codebook.calibration.patch_size)
        return self.autoencoder.decode(latents * deviation + mean)

    @cached_property
    def _statistics(self) -> tuple[Tensor, Tensor]:
        """The mean [C, 1, 1] and standard deviation [1] of the latents, on the device."""
        calibration = self.codebook.calibration
        mean = self.codebook.vectors.new_tensor(calibration.mean)
        deviation = self.codebook.vectors.new_tensor(calibration.deviation)
        return mean[:, None, None], deviation
