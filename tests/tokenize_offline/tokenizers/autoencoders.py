"""The autoencoders that the tokenizer `latent` supports, narrow and with random weights."""

from pathlib import Path

import diffusers
import torch


def _kl(num_channels: int, **more: object) -> tuple[str, dict[str, object]]:
    return "AutoencoderKL", {
        "latent_channels": num_channels,
        "block_out_channels": (8,) * 4,
        "down_block_types": ("DownEncoderBlock2D",) * 4,
        "up_block_types": ("UpDecoderBlock2D",) * 4,
        "norm_num_groups": 2,
        **more,
    }


_DC = {
    f"{part}_{name}": (value,) * 6
    for part in ("encoder", "decoder")
    for name, value in (
        ("block_out_channels", 32),
        ("layers_per_block", 1),
        ("qkv_multiscales", ()),
    )
}
_VIDEO = {"base_dim": 8, "num_res_blocks": 1}
_PATCHES = {"patch_size": 2, "in_channels": 12, "out_channels": 12, "scale_factor_spatial": 16}
ARCHITECTURES = {
    "stable_diffusion": _kl(4),
    "flux": _kl(16, use_quant_conv=False, use_post_quant_conv=False),
    "32_channels": _kl(32),
    "dc": ("AutoencoderDC", _DC),
    "qwen_image": ("AutoencoderKLQwenImage", _VIDEO),
    "wan_2_1": ("AutoencoderKLWan", _VIDEO),
    "wan_2_2": ("AutoencoderKLWan", _VIDEO | _PATCHES | {"z_dim": 48, "is_residual": True}),
}


def write_autoencoder(folder: Path, name: str = "stable_diffusion", seed: int = 0) -> str:
    class_name, settings = ARCHITECTURES[name]
    torch.manual_seed(seed)
    getattr(diffusers, class_name)(**settings).save_pretrained(folder)
    return str(folder)
