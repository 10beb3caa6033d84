"""Tiny decoders and prompts, and reference logits that are computed without a cache."""

from dataclasses import replace

import numpy as np
import torch

from nextscale.infra.networks.calibration import read_calibration
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.packing.tensors import sequence_tensors
from nextscale.tokenize_offline.tokenizers.latent import bundled_calibration
from nextscale.trainer.config import ModelConfig
from nextscale.trainer.model import Decoder

CONFIG = ModelConfig(16, 16, 1, 2, 1, head_dim=8, init_std=0.3)
PROMPTS = [[Text(np.arange(length))] for length in (3, 5, 2)]


def whole_logits(model, prompt, schedule, codes):
    """[N, num_codes] of the positions that predict the image's codes, in one forward pass."""
    image = Image(schedule, codes, codes)
    sequence = layout([[*prompt, image]], model.vocabulary)
    with torch.inference_mode():
        logits = model.logits(sequence_tensors(sequence, 0.9))
    start = sequence.images[-1].start
    return logits[start : start + len(codes), model.vocabulary.first_code :]


def make_model(head):
    torch.manual_seed(0)
    if head == "latent":
        latents = LatentCodebook.from_calibration(read_calibration(bundled_calibration(32)))
        return Decoder(CONFIG, Vocabulary(2**32, 9, True), 16, latents=latents).eval()
    if head == "bitwise":
        return Decoder(CONFIG, Vocabulary(2**8, 9, True), 6).eval()
    return Decoder(replace(CONFIG, head=head), Vocabulary(64, 9), 6).eval()
