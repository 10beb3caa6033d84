"""The optional diffusion decoder: draws an image from codes with more detail (paper, section 2.3).

It is a flow-matching model (Lipman et al. 2022, arXiv:2210.02747). The condition consists of the
codes' semantic and pixel embeddings and the decoded semantic features, in one linear layer. The
small network starts from the tokenizer's image with noise, so that it only learns what that image
lacks, and also reads the last features of the tokenizer's decoder. A pretrained network starts from
noise alone, as in its own training.
"""

import dataclasses
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import PIXELS_PER_CELL, Grid, Schedule
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import to_pixels
from nextscale.tokenize_offline.diffusion.networks import SmallUnet, StableDiffusion3
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from nextscale.tokenize_offline.protocol import VisualTokenizer, tokenizer_name
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

_WEIGHTS, _SETTINGS = "decoder.safetensors", "decoder.json"


@dataclass(frozen=True, kw_only=True)
class DecoderSettings:
    """The network: a small UNet that is trained in full, or a pretrained one with LoRA."""

    pretrained: PathOrName = ""  # folder or hub id of a Stable Diffusion 3 pipeline; "": the UNet
    lora_rank: int = 64  # of the pretrained network
    channels: tuple[int, ...] = (64, 128, 192)  # of the UNet at 1/4, 1/8 and 1/16 of the size
    num_layers: int = 2  # of the UNet at each size
    start_noise: float = 0.1  # standard deviation in the UNet's first image, whose range is [-1, 1]
    one_step: bool = False  # train and draw in a single step, as `perceptual` needs
    condition_channels: int = 16  # for each latent

    def __post_init__(self) -> None:
        if not 1 <= len(self.channels) <= 3 or any(c < 16 or c % 16 for c in self.channels):
            raise ValueError(f"channels is {list(self.channels)}: use 1 to 3 multiples of 16")
        if min(self.lora_rank, self.num_layers, self.condition_channels) < 1:
            raise ValueError("lora_rank, num_layers and condition_channels must be at least 1")
        if not 0 < self.start_noise <= 10:
            raise ValueError(f"start_noise is {self.start_noise}: use more than 0, at most 10")


class DecoderCondition(NamedTuple):
    """What the decoder knows of B images."""

    features: Tensor  # [B, C, h, w]: embeddings of the codes, and decoded semantic features
    fine: Tensor  # [B, D, 4 h, 4 w]: the last features of the tokenizer's decoder
    drawn: Tensor  # [B, 3, 16 h, 16 w]: the image of the tokenizer's decoder, in [-1, 1]


class DiffusionDecoder(nn.Module):
    """Draws images of ``factor`` times the tokenizer's size."""

    def __init__(self, settings: DecoderSettings, tokenizer: Tokenizer, factor: int = 1) -> None:
        super().__init__()
        self.settings, self.factor = settings, factor
        self.tokenizer = tokenizer.requires_grad_(False)
        channels, sizes = settings.condition_channels, tokenizer.settings
        self.network: SmallUnet | StableDiffusion3
        if settings.pretrained:
            self.network = StableDiffusion3(settings.pretrained, settings.lora_rank, channels)
        else:
            inputs = channels + sizes.decoder_channels[-1]
            self.network = SmallUnet(settings.channels, settings.num_layers, inputs)
        num_features = sizes.semantic_dim + sizes.pixel_dim + sizes.teacher_dim
        self._latents_per_cell = PIXELS_PER_CELL // self.network.pixels_per_latent
        self.projection = nn.Conv2d(num_features, channels * self._latents_per_cell**2, 1)
        self._trained = [name for name, p in self.named_parameters() if p.requires_grad]

    def trained(self) -> dict[str, nn.Parameter]:
        """Return the weights that are trained and stored."""
        parameters = dict(self.named_parameters())
        return {name: parameters[name] for name in self._trained}

    def load_trained(self, weights: dict[str, Tensor]) -> None:
        """Set the weights of `trained`. Raises RuntimeError if names or shapes differ."""
        if weights.keys() != set(self._trained):
            raise RuntimeError("it contains the weights of another network")
        self.load_state_dict(weights, strict=False)

    @torch.no_grad()
    def read(self, codes: Tensor, grids: Sequence[Grid]) -> DecoderCondition:
        """Return the condition of codes [B, N]."""
        quantized = self.tokenizer.quantizer.decode(codes, grids)
        semantics = self.tokenizer.decode_semantics(quantized)
        fine = self.tokenizer.pixel_decoder[:-2](quantized)
        drawn = self.tokenizer.pixel_decoder[-2:](fine).clamp(-1, 1)
        return DecoderCondition(torch.cat([quantized, semantics], dim=1), fine, drawn)

    def start(self, condition: DecoderCondition, noise: Tensor) -> Tensor:
        """Return the latents at which the flow starts, from normal noise of their shape."""
        if self.settings.pretrained:
            return noise
        return self._encode_drawn(condition) + self.settings.start_noise * noise

    def _encode_drawn(self, condition: DecoderCondition) -> Tensor:
        drawn = condition.drawn
        if self.factor > 1:
            drawn = F.interpolate(drawn, scale_factor=self.factor, mode="bicubic")
        return self.network.encode(drawn)

    def velocity(
        self, latents: Tensor, sigma: Tensor, condition: DecoderCondition, captions: Sequence[str]
    ) -> Tensor:
        """Return the direction from image to start at the noise levels ``sigma``, [B] in [0, 1]."""
        features = F.interpolate(condition.features, scale_factor=self.factor)
        projected = F.pixel_shuffle(self.projection(features), self._latents_per_cell)
        if not self.settings.pretrained:
            fine = F.interpolate(condition.fine, scale_factor=self.factor)
            projected = torch.cat([projected, fine, self._encode_drawn(condition)], dim=1)
        return self.network(latents, projected, sigma, captions)

    @torch.inference_mode()
    def draw(
        self,
        codes: NDArray[np.integer],
        schedule: Schedule,
        caption: str = "",
        steps: int = 8,
        seed: int = 0,
    ) -> Pixels:
        """Return the image [H, W, 3] of codes [N]. The same seed gives the same image."""
        import diffusers

        device = self.tokenizer.device
        indices = torch.from_numpy(codes.astype(np.int64))[None].to(device)
        condition = self.read(indices, schedule.grids)
        height, width = (
            side * self.factor // self.network.pixels_per_latent
            for side in PAPER.image_size(schedule)
        )
        generator = torch.Generator().manual_seed(seed)
        shape = (1, self.network.latent_channels, height, width)
        latents = self.start(condition, torch.randn(shape, generator=generator).to(device))
        euler: Any = diffusers.FlowMatchEulerDiscreteScheduler
        scheduler = euler()
        steps = 1 if self.settings.one_step else steps
        scheduler.set_timesteps(sigmas=np.linspace(1, 1 / steps, steps), device=device)
        for timestep in scheduler.timesteps:
            velocity = self.velocity(latents, timestep[None] / 1000, condition, [caption])
            latents = scheduler.step(velocity, timestep, latents).prev_sample
        return to_pixels(self.network.decode(latents))[0]


def own_weights(tokenizer: VisualTokenizer) -> str:
    """Return the path of one of our tokenizers. Raises ConfigError for others."""
    if not isinstance(tokenizer, Nextscale):
        raise ConfigError(
            f"the tokenizer is {tokenizer_name(tokenizer)}, but a diffusion decoder reads the "
            "semantic branch of the tokenizer `nextscale`: use the tokenizer's own decoder"
        )
    return tokenizer.weights


def save(decoder: DiffusionDecoder, folder: Path, tokenizer: str) -> None:
    """Write the trained weights and the settings; ``tokenizer`` is the tokenizer's identity."""
    from safetensors.torch import save_file

    weights = {name: p.detach().cpu().contiguous() for name, p in decoder.trained().items()}
    save_file(weights, folder / _WEIGHTS)
    settings = {
        "network": dataclasses.asdict(decoder.settings),
        "factor": decoder.factor,
        "tokenizer_id": tokenizer,
    }
    (folder / _SETTINGS).write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")


def load(
    folder: str | Path, tokenizer: str = "", device: str | torch.device = "cpu"
) -> DiffusionDecoder:
    """Load a decoder for inference, with the tokenizer at a path ("": the bundled one).

    Raises ConfigError if the decoder is missing, damaged, or was trained for another tokenizer.
    """
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    folder = Path(folder)
    try:
        stored = json.loads((folder / _SETTINGS).read_text(encoding="utf-8"))
        expected, factor = stored["tokenizer_id"], int(stored["factor"])
        settings = config.build(DecoderSettings, stored["network"])
        weights = load_file(folder / _WEIGHTS)
    except (OSError, ValueError, LookupError, TypeError, SafetensorError) as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"{folder} is not a diffusion decoder: {reason}") from None
    if (given := checkpoint.identity(tokenizer)) != expected:
        raise ConfigError(
            f"{folder} was trained for the visual tokenizer {expected}, not for {given}: use a "
            "decoder of the same tokenizer"
        )
    decoder = DiffusionDecoder(settings, checkpoint.load(tokenizer), factor)
    try:
        decoder.load_trained(weights)
    except RuntimeError as error:
        reason = " ".join(str(error).split())[:300]
        raise ConfigError(f"{folder / _WEIGHTS} cannot be loaded: {reason}") from None
    return decoder.to(device).eval().requires_grad_(False)
