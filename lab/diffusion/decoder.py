"""The optional diffusion decoder, which decodes codes to more detailed images (paper, section 2.3).

It is a flow-matching model (Lipman et al. 2022, arXiv:2210.02747). One linear layer projects its
condition: the codes' semantic and pixel embeddings, and the decoded semantic features. The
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
from nextscale.lab.diffusion.networks import NUM_TIMESTEPS, SmallUnet, StableDiffusion3
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import to_pixels
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from nextscale.tokenize_offline.protocol import VisualTokenizer, tokenizer_name
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale

_WEIGHTS = "decoder.safetensors"
_SETTINGS = "decoder.json"


@dataclass(frozen=True, kw_only=True)
class DecoderSettings:
    """The network: a small UNet that is trained in full, or a pretrained one with LoRA."""

    # Folder or hub id of a Stable Diffusion 3 pipeline to fine-tune. If empty, a small UNet is
    # trained from scratch.
    pretrained: PathOrName = ""
    lora_rank: int = 64  # Rank of the LoRA adapters in the pretrained network.
    # Channels of the small UNet at 1/4, 1/8 and 1/16 of the image size.
    channels: tuple[int, ...] = (64, 128, 192)
    num_layers: int = 2  # Number of layers in the small UNet at each resolution.
    # Standard deviation of the noise that is added to the tokenizer's reconstruction, from which
    # the small UNet starts. Pixel values range from -1 to 1.
    start_noise: float = 0.1
    # Whether to train and decode with a single denoising step, which the `perceptual` loss needs.
    one_step: bool = False
    # Number of extra input channels through which the network receives the image's codes.
    condition_channels: int = 16

    def __post_init__(self) -> None:
        has_invalid_width = any(width < 16 or width % 16 for width in self.channels)
        if not 1 <= len(self.channels) <= 3 or has_invalid_width:
            raise ValueError(f"channels is {list(self.channels)}: use 1 to 3 multiples of 16")
        if min(self.lora_rank, self.num_layers, self.condition_channels) < 1:
            raise ValueError("lora_rank, num_layers and condition_channels must be at least 1")
        if not 0 < self.start_noise <= 10:
            raise ValueError(f"start_noise is {self.start_noise}: use more than 0, at most 10")


class DecoderCondition(NamedTuple):
    """The inputs that the decoder derives from the codes of B images with grids of h x w cells."""

    features: Tensor  # The code embeddings and decoded semantic features, [B, C, h, w].
    fine: Tensor  # The last hidden features of the tokenizer's decoder, [B, D, 4 h, 4 w].
    drawn: Tensor  # The tokenizer's own reconstruction in [-1, 1], [B, 3, 16 h, 16 w].


class DiffusionDecoder(nn.Module):
    """Decodes codes to images with ``factor`` times the tokenizer's resolution."""

    def __init__(self, settings: DecoderSettings, tokenizer: Tokenizer, factor: int = 1) -> None:
        """Freeze the tokenizer, and create the denoising network with its input projection."""
        super().__init__()
        self.settings = settings
        self.factor = factor
        self.tokenizer = tokenizer.requires_grad_(False)

        channels = settings.condition_channels
        sizes = tokenizer.settings
        self.network: SmallUnet | StableDiffusion3
        if settings.pretrained:
            self.network = StableDiffusion3(settings.pretrained, settings.lora_rank, channels)
        else:
            inputs = channels + sizes.decoder_channels[-1]
            self.network = SmallUnet(settings.channels, settings.num_layers, inputs)

        # The projection maps a grid cell's features to `channels` values for each of its latents.
        num_features = sizes.semantic_dim + sizes.pixel_dim + sizes.teacher_dim
        self._latents_per_cell = PIXELS_PER_CELL // self.network.pixels_per_latent
        self.projection = nn.Conv2d(num_features, channels * self._latents_per_cell**2, 1)
        self._trained_names = [
            name for name, parameter in self.named_parameters() if parameter.requires_grad
        ]

    def trained(self) -> dict[str, nn.Parameter]:
        """Return the weights that are trained and stored."""
        parameters = dict(self.named_parameters())
        return {name: parameters[name] for name in self._trained_names}

    def load_trained(self, weights: dict[str, Tensor]) -> None:
        """Load the trainable weights. Raises RuntimeError if their names or shapes do not match."""
        if weights.keys() != set(self._trained_names):
            raise RuntimeError("it contains the weights of another network")
        self.load_state_dict(weights, strict=False)

    @torch.no_grad()
    def read(self, codes: Tensor, grids: Sequence[Grid]) -> DecoderCondition:
        """Decode codes [B, N] with the frozen tokenizer, to the features that guide the flow."""
        quantized = self.tokenizer.quantizer.decode(codes, grids)
        semantics = self.tokenizer.decode_semantics(quantized)
        # The last two layers of the pixel decoder convert its hidden features to pixels.
        hidden_features = self.tokenizer.pixel_decoder[:-2](quantized)
        reconstruction = self.tokenizer.pixel_decoder[-2:](hidden_features).clamp(-1, 1)
        return DecoderCondition(
            torch.cat([quantized, semantics], dim=1), hidden_features, reconstruction
        )

    def start(self, condition: DecoderCondition, noise: Tensor) -> Tensor:
        """Return the latents at which the flow starts, given standard normal ``noise``.

        A pretrained network starts from pure noise. The small UNet starts from the tokenizer's
        reconstruction with a little noise added.
        """
        if self.settings.pretrained:
            return noise
        return self._encode_reconstruction(condition) + self.settings.start_noise * noise

    def _encode_reconstruction(self, condition: DecoderCondition) -> Tensor:
        """Upsample the tokenizer's reconstruction to the output size, and convert it to latents."""
        reconstruction = condition.drawn
        if self.factor > 1:
            reconstruction = F.interpolate(reconstruction, scale_factor=self.factor, mode="bicubic")
        return self.network.encode(reconstruction)

    def velocity(
        self, latents: Tensor, sigma: Tensor, condition: DecoderCondition, captions: Sequence[str]
    ) -> Tensor:
        """Predict the flow's velocity: the noisy starting latents minus the clean latents.

        Args:
            latents: The current, partly denoised latents [B, C, h, w].
            sigma: The noise levels [B], from 0 (clean) to 1 (the start of the flow).
            condition: The result of `read` for the images' codes.
            captions: One text per image. Only a pretrained network reads them.
        """
        features = F.interpolate(condition.features, scale_factor=self.factor)
        projected = F.pixel_shuffle(self.projection(features), self._latents_per_cell)
        if not self.settings.pretrained:
            # The small UNet also reads the tokenizer's last hidden features and its reconstruction.
            fine = F.interpolate(condition.fine, scale_factor=self.factor)
            projected = torch.cat([projected, fine, self._encode_reconstruction(condition)], dim=1)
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
        """Decode the codes of one image to pixels [H, W, 3], by integrating the flow.

        Args:
            codes: The codes [N] of all scales.
            schedule: The grids of the scales.
            caption: A description of the image. Only a pretrained network reads it.
            steps: The number of Euler steps. A ``one_step`` decoder ignores it.
            seed: The seed of the initial noise. The same seed gives the same image.
        """
        import diffusers

        device = self.tokenizer.device
        indices = torch.from_numpy(codes.astype(np.int64))[None].to(device)
        # The frozen tokenizer converts the codes to the features that guide the denoising.
        condition = self.read(indices, schedule.grids)

        image_height, image_width = PAPER.image_size(schedule)
        height = image_height * self.factor // self.network.pixels_per_latent
        width = image_width * self.factor // self.network.pixels_per_latent
        generator = torch.Generator().manual_seed(seed)
        shape = (1, self.network.latent_channels, height, width)
        noise = torch.randn(shape, generator=generator).to(device)
        latents = self.start(condition, noise)

        euler: Any = diffusers.FlowMatchEulerDiscreteScheduler
        scheduler = euler()
        steps = 1 if self.settings.one_step else steps
        scheduler.set_timesteps(sigmas=np.linspace(1, 1 / steps, steps), device=device)
        for timestep in scheduler.timesteps:
            sigma = timestep[None] / NUM_TIMESTEPS
            velocity = self.velocity(latents, sigma, condition, [caption])
            latents = scheduler.step(velocity, timestep, latents).prev_sample
        return to_pixels(self.network.decode(latents))[0]


def nextscale_weights(tokenizer: VisualTokenizer) -> str:
    """Return the checkpoint path of a `Nextscale` tokenizer. Raises ConfigError for other kinds."""
    if not isinstance(tokenizer, Nextscale):
        raise ConfigError(
            f"the tokenizer is {tokenizer_name(tokenizer)}, but a diffusion decoder reads the "
            "semantic branch of the tokenizer `nextscale`: use the tokenizer's own decoder"
        )
    return tokenizer.weights


def save(decoder: DiffusionDecoder, folder: Path, tokenizer: str) -> None:
    """Write the trained weights and the settings; ``tokenizer`` is the tokenizer's identity."""
    from safetensors.torch import save_file

    weights = {
        name: parameter.detach().cpu().contiguous() for name, parameter in decoder.trained().items()
    }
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
    """Load a diffusion decoder for inference.

    Args:
        folder: The folder that `save` has written.
        tokenizer: The path of the tokenizer's checkpoint, or "" for the bundled one.
        device: The device for both networks.

    Raises:
        ConfigError: If the decoder is missing or damaged, or was trained for another tokenizer.
    """
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    folder = Path(folder)
    try:
        stored = json.loads((folder / _SETTINGS).read_text(encoding="utf-8"))
        expected = stored["tokenizer_id"]
        factor = int(stored["factor"])
        settings = config.build(DecoderSettings, stored["network"])
        weights = load_file(folder / _WEIGHTS)
    except (OSError, ValueError, LookupError, TypeError, SafetensorError) as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"{folder} is not a diffusion decoder: {reason}") from None

    given = checkpoint.identity(tokenizer)
    if given != expected:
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


def load_for_tokenizer(
    folder: str, tokenizer: VisualTokenizer, device: str | torch.device = "cpu"
) -> DiffusionDecoder:
    """Load a diffusion decoder for the codes of a recipe's tokenizer. Raises ConfigError."""
    return load(folder, nextscale_weights(tokenizer), device)
