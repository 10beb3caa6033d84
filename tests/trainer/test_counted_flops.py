"""The cost model claims the work that the decoder does, for each kind of codes and each head."""

import numpy as np
import pytest

from nextscale.infra.sequence.layout import Image, Text, Vocabulary, count, layout
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.packing.cost import cost, flop_coefficients
from nextscale.packing.tensors import sequence_tensors
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.trainer.config import ModelConfig
from nextscale.trainer.model import Decoder
from tests.attention_masks import dense_mask
from tests.trainer.counted_flops import attention_flops_per_pair, count_products

TEXT_SIZE = 2000
# Each kind of codes has a vocabulary and the width of its vectors.
CODES = {
    "ids": (Vocabulary(4096, TEXT_SIZE), 40),
    "bits": (Vocabulary(2**16, TEXT_SIZE, bitwise=True), 16),
    "latent": (Vocabulary(2**32, TEXT_SIZE, bitwise=True), 16),
}


def _text(length: int, loss: bool = True) -> Text:
    return Text(np.arange(length), loss)


def _image(role: str = "target") -> Image:
    schedule = PAPER.nearest(3, 4, level=128)
    codes = np.arange(schedule.num_codes)
    return Image(schedule, codes, codes, role)


DOCUMENTS = {
    "text": [_text(150)],
    "image": [_text(12), _image(), _text(1)],
    "caption": [_image("condition"), _text(12)],
    "edit": [_image("condition"), _text(9, loss=False), _image(), _text(1)],
    "clip": [_text(7), _image(), _text(5), _image(), _text(1)],
}


@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize("head", ["shared", "codebook"])
@pytest.mark.parametrize("codes", CODES)
def test_the_claimed_cost_is_within_3_percent_of_the_counted_flops(codes, head, checkpointing):
    """The model is as small as the demo's, in which the inputs and the heads matter most."""
    vocabulary, code_dim = CODES[codes]
    config = ModelConfig(64, 128, num_layers=3, num_heads=2, head=head)
    latents = Latent().load_codebook() if codes == "latent" else None
    model = Decoder(config, vocabulary, code_dim, latents=latents)
    model.num_recomputed = config.num_layers if checkpointing else 0
    coefficients = flop_coefficients(model.cost_shape, checkpointing=checkpointing)

    # Costs are additive, so a pack cannot be further off than its worst document.
    for name, document in DOCUMENTS.items():
        sequence = layout([document], vocabulary)
        attention = attention_flops_per_pair(config, checkpointing) * dense_mask(sequence).sum()
        counted = count_products(model, sequence_tensors(sequence, scale_alpha=0.9)) + attention
        assert cost(count(document), coefficients) == pytest.approx(counted, rel=0.03), name
