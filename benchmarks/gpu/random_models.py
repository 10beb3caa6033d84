"""Write the default models with random weights, which take as long as the published ones."""

from dataclasses import replace
from pathlib import Path

import diffusers
import tokenizers
import torch
import transformers
from huggingface_hub.constants import HF_HUB_CACHE

from benchmarks.gpu.setup import DEVICE
from nextscale.examples.demo.sources import reference_sections
from nextscale.infra.networks.calibration import read_calibration
from nextscale.infra.networks.hub import quiet_transformers
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.tokenize_offline.tokenizers.latent import Latent, bundled_calibration


def write_autoencoder(tokenizer: Latent, is_tiny: bool) -> None:
    """Write the architecture of sd-vae-ft-mse, and its calibration, to a tokenizer's paths."""
    torch.manual_seed(0)
    width = 32 if is_tiny else 128
    with DEVICE:
        network = diffusers.AutoencoderKL(
            down_block_types=["DownEncoderBlock2D"] * 4,
            up_block_types=["UpDecoderBlock2D"] * 4,
            block_out_channels=[width * factor for factor in (1, 2, 4, 4)],
            layers_per_block=2,
        )
    network.save_pretrained(tokenizer.model)

    bundled = read_calibration(bundled_calibration(tokenizer.bits))
    calibration = replace(bundled, model=tokenizer.model, weights_hash=tokenizer.files.weights_hash)
    Path(tokenizer.calibration).write_bytes(calibration.to_bytes())


def write_siglip(is_tiny: bool) -> None:
    """Write SigLIP 2 into the hub's cache, because several operators only accept its hub id."""
    commit = "0" * 40
    repository = Path(HF_HUB_CACHE, f"models--{SIGLIP2.replace('/', '--')}")
    (repository / "refs").mkdir(parents=True)
    (repository / "refs/main").write_text(commit, encoding="ascii")
    folder = repository / "snapshots" / commit

    torch.manual_seed(0)
    tower = {"num_hidden_layers": 1, "intermediate_size": 32} if is_tiny else {}
    with quiet_transformers(), DEVICE:
        config = transformers.SiglipConfig(text_config=tower, vision_config=tower)
        transformers.SiglipModel(config).save_pretrained(folder)
        transformers.SiglipImageProcessor(resample=2).save_pretrained(folder)  # It is bilinear.
        _train_text_tokenizer().save_pretrained(folder)


def _train_text_tokenizer() -> transformers.PreTrainedTokenizerFast:
    """Return a byte-pair encoding of English, which is trained on Python's language reference."""
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    texts = [text for _, paragraphs in reference_sections() for text in paragraphs]
    tokenizer.train_from_iterator(texts, special_tokens=["<pad>"], show_progress=False)
    trained = tokenizers.Tokenizer.from_str(tokenizer.to_str())
    return transformers.PreTrainedTokenizerFast(tokenizer_object=trained, pad_token="<pad>")
