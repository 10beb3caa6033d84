"""Save a tiny SigLIP model with random weights."""

import json
from pathlib import Path

import open_clip
import torch
from safetensors.torch import save_file


def save_siglip(folder: Path, seed: int) -> str:
    """A random tiny model with SigLIP's bias; returns its name."""
    torch.manual_seed(seed)
    vision = {"image_size": 32, "layers": 1, "width": 32, "head_width": 16, "patch_size": 16}
    text = {"context_length": 16, "vocab_size": 49408, "width": 16, "heads": 2, "layers": 1}
    config = {"embed_dim": 24, "vision_cfg": vision, "text_cfg": text, "init_logit_bias": -10.0}
    folder.mkdir()
    weights = open_clip.CLIP(**config).state_dict()
    save_file(weights, folder / "open_clip_model.safetensors")
    (folder / "open_clip_config.json").write_text(json.dumps({"model_cfg": config}))
    return f"local-dir:{folder}"
