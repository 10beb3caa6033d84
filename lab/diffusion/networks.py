"""The networks of the diffusion decoder: a small UNet, or Stable Diffusion 3 with LoRA.

Each converts images to latents and back, and predicts the velocity of noisy latents. The condition
is an additional input of the first layer, which does not change the text branch (paper, section
3.3).
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nextscale.infra.networks.hub import explain_loading, find_checkpoint

NUM_TIMESTEPS = 1000  # diffusers expects timesteps up to this number instead of noise levels.
_LORA_TARGETS = ("to_q", "to_k", "to_v", "to_out.0", "add_q_proj", "add_k_proj", "add_v_proj")
_DETAIL_SCALE = 0.1  # The typical error of the tokenizer's reconstruction, for pixels in [-1, 1].
_NUM_TEXTURES = 32
_SD3_NETWORKS = ("transformer", "vae", "text_encoder", "text_encoder_2")
# This leaves out T5 and the weights in other precisions, which are most of the repository.
_SD3_FILES = (
    "*.json",
    "*.txt",
    *(f"{name}/*model.safetensors" for name in _SD3_NETWORKS),
    "transformer/*model-*-of-?????.safetensors",
)


class SmallUnet(nn.Module):
    """A convolutional UNet on blocks of 4 x 4 pixels. It does not read captions.

    It predicts the detail that the tokenizer's reconstruction lacks. This reconstruction is in the
    last channels of the condition, and an untrained network returns it unchanged.

    A convolution computes textures from the noise and the reconstruction at full resolution, and
    the UNet only chooses their strengths. Predicting each block's pixels leaves a visible grid.
    """

    pixels_per_latent = 4
    latent_channels = 48  # A latent contains 4 x 4 RGB pixels.

    def __init__(self, channels: Sequence[int], num_layers: int, condition_channels: int) -> None:
        super().__init__()
        import diffusers

        unet: Any = diffusers.UNet2DModel  # The package's type hints are incomplete.
        self.unet = unet(
            in_channels=2 * self.latent_channels + condition_channels,
            out_channels=_NUM_TEXTURES,
            block_out_channels=tuple(channels),
            layers_per_block=num_layers,
            down_block_types=("DownBlock2D",) * len(channels),
            up_block_types=("UpBlock2D",) * len(channels),
            add_attention=False,
            norm_num_groups=16,
        )
        self.textures = nn.Conv2d(6, _NUM_TEXTURES, 5, padding=2)
        self.mix = nn.Conv2d(_NUM_TEXTURES, 3, 3, padding=1)
        for parameter in self.mix.parameters():
            nn.init.zeros_(parameter)

    def encode(self, images: Tensor) -> Tensor:
        """Convert images [B, 3, H, W] in [-1, 1] to latents [B, 48, H/4, W/4]."""
        return F.pixel_unshuffle(images, self.pixels_per_latent)

    def decode(self, latents: Tensor) -> Tensor:
        return F.pixel_shuffle(latents, self.pixels_per_latent)

    def forward(
        self, latents: Tensor, condition: Tensor, sigma: Tensor, captions: Sequence[str]
    ) -> Tensor:
        """Predict the detail that the tokenizer's image lacks, and return it as a flow velocity.

        Args:
            latents: The noisy images as blocks of pixels, [B, 48, h, w].
            condition: Features [B, C, h, w], whose last 48 channels are the tokenizer's image.
            sigma: The noise levels [B], from 0 (clean) to 1.
            captions: Ignored by this network.
        """
        reconstruction = condition[:, -self.latent_channels :]
        difference = latents - reconstruction
        inputs = torch.cat([difference / _DETAIL_SCALE, condition], dim=1)
        # The detail is a weighted mix of texture maps, which the convolution `textures` computes
        # below. The UNet only predicts the strength of each map at each position.
        strengths = self.unet(inputs, NUM_TIMESTEPS * sigma).sample
        strengths = F.interpolate(strengths, scale_factor=self.pixels_per_latent, mode="bilinear")

        image = self.decode(reconstruction)
        # Without this high-pass filter, training learns grain long before it learns to sharpen.
        edges = image - F.avg_pool2d(image, 9, stride=1, padding=4, count_include_pad=False)
        images = torch.cat([self.decode(difference), edges], dim=1) / _DETAIL_SCALE
        detail = _DETAIL_SCALE * self.encode(self.mix(strengths * self.textures(images)))
        velocity: Tensor = (difference - detail) / sigma[:, None, None, None]
        return velocity


class StableDiffusion3(nn.Module):
    """A pretrained pipeline in bfloat16. Only LoRA and the condition's input layer are trained."""

    def __init__(self, source: str, lora_rank: int, condition_channels: int) -> None:
        """Load and freeze the pipeline at a folder or hub id, and add trainable float32 layers."""
        super().__init__()
        import diffusers
        from peft import LoraConfig

        sd3: Any = diffusers.StableDiffusion3Pipeline

        # T5 is left out. It needs most of the memory, and the codes contain more than the caption.
        options = {"text_encoder_3": None, "tokenizer_3": None, "dtype": torch.bfloat16}
        folder = find_checkpoint(source).download(("transformer/config.json",), also=_SD3_FILES)
        with explain_loading(source, "a Stable Diffusion 3 pipeline"):
            pipeline = sd3.from_pretrained(folder, **options)
        self._pipeline = pipeline
        # Registering the networks as submodules makes `to(device)` move them.
        self.parts = nn.ModuleDict({name: getattr(pipeline, name) for name in _SD3_NETWORKS})
        self.requires_grad_(False)

        transformer = pipeline.transformer
        transformer.add_adapter(
            LoraConfig(r=lora_rank, lora_alpha=lora_rank, target_modules=list(_LORA_TARGETS))
        )
        embedding = transformer.pos_embed
        embedding.proj = _WithCondition(embedding.proj, condition_channels)
        for parameter in self.parameters():
            if parameter.requires_grad:
                parameter.data = parameter.data.float()

        self.pixels_per_latent = pipeline.vae_scale_factor
        self.latent_channels = transformer.config.in_channels

    def encode(self, images: Tensor) -> Tensor:
        """Convert images [B, 3, H, W] in [-1, 1] to latents [B, C, H/8, W/8]."""
        vae = self._pipeline.vae
        with torch.no_grad():
            latents = vae.encode(images.to(vae.dtype)).latent_dist.mode().float()
        return (latents - vae.config.shift_factor) * vae.config.scaling_factor

    def decode(self, latents: Tensor) -> Tensor:
        """Convert latents [B, C, H/8, W/8] to images [B, 3, H, W] in about [-1, 1]."""
        vae = self._pipeline.vae
        latents = latents / vae.config.scaling_factor + vae.config.shift_factor
        images: Tensor = vae.decode(latents.to(vae.dtype)).sample
        return images.float()

    def forward(
        self, latents: Tensor, condition: Tensor, sigma: Tensor, captions: Sequence[str]
    ) -> Tensor:
        """Predict the flow's velocity, with the shape of ``latents``.

        Args:
            latents: The noisy latents [B, C, h, w].
            condition: Features of the codes on the same grid, which become extra input channels.
            sigma: The noise levels [B], from 0 (clean) to 1.
            captions: One text per image, for the frozen text encoders.
        """
        with torch.autocast(latents.device.type, torch.bfloat16):
            with torch.no_grad():
                texts, _, pooled, _ = self._pipeline.encode_prompt(
                    list(captions),
                    prompt_2=None,
                    prompt_3=None,
                    device=latents.device,
                    do_classifier_free_guidance=False,
                )
            velocity: Tensor = self._pipeline.transformer(
                hidden_states=torch.cat([latents, condition], dim=1),
                timestep=NUM_TIMESTEPS * sigma,
                encoder_hidden_states=texts,
                pooled_projections=pooled,
            ).sample
        return velocity.float()


class _WithCondition(nn.Module):
    """A convolution with additional input channels, whose weights start at zero."""

    def __init__(self, layer: nn.Conv2d, condition_channels: int) -> None:
        super().__init__()
        self.layer = layer
        size = (layer.kernel_size[0], layer.kernel_size[1])
        stride = layer.stride[0]
        self.condition = nn.Conv2d(condition_channels, layer.out_channels, size, stride, bias=False)
        nn.init.zeros_(self.condition.weight)

    def forward(self, x: Tensor) -> Tensor:
        latents, condition = x.tensor_split([self.layer.in_channels], dim=1)
        return self.layer(latents) + self.condition(condition)
