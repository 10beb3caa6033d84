"""Read packs in your own training loop. This model predicts each code from its scale alone.

python examples/training_loop.py workspace/photos/packs/photos-256
"""

import sys

import numpy as np
import torch
import torch.nn.functional as F

import nextscale
from nextscale.infra.networks.codebook import to_bits
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.packing.latent_head import bit_logits, bit_parameters

packs = nextscale.open_packs(sys.argv[1])
vocabulary = packs.metadata.vocabulary
codebook = nextscale.load_codebook(packs)

num_outputs = vocabulary.code_rows  # This is the number of codes, or of the bits of a code.
if isinstance(codebook, LatentCodebook):
    num_outputs += codebook.vectors.shape[1]  # The head also predicts the cell's residual vector.
model = torch.nn.Embedding(18, num_outputs)  # An image has up to 18 scales.
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)


def code_losses(codes: torch.Tensor, scales: torch.Tensor, num_scales: int) -> torch.Tensor:
    """Return the loss in nats of each code [n] of an image, given the codes' scales (from 0)."""
    outputs = model(scales)
    if not vocabulary.bitwise:
        return F.cross_entropy(outputs, codes, reduction="none")

    bits = to_bits(codes, vocabulary.code_rows)
    logits = outputs
    if isinstance(codebook, LatentCodebook):
        # The bits of the tokenizer `latent` are digits of numbers. Independent logits learn them
        # poorly, so each logit also depends on the earlier bits of its code.
        vectors = codebook.table[num_scales, scales]
        logits = bit_logits(bit_parameters(outputs, vectors), vectors, bits)
    return F.binary_cross_entropy_with_logits(logits, bits.float(), reduction="none").sum(dim=1)


for epoch in range(5):
    # To resume, also pass `packs_consumed`. Each rank receives other packs.
    for pack in nextscale.PackStream(packs, rank=0, num_ranks=1, epoch=epoch):
        sequence = nextscale.layout(pack.segments, vocabulary)  # inputs, targets and attention
        target_codes = torch.from_numpy(sequence.target_codes.astype(np.int64))
        losses = []
        for image in sequence.images:
            if not image.loss:  # The model only reads some images, such as the input of an edit.
                continue
            schedule = image.schedule
            codes = target_codes[image.first_code : image.first_code + schedule.num_codes]
            cells_per_scale = torch.tensor([height * width for height, width in schedule.grids])
            scales = torch.arange(schedule.num_scales).repeat_interleave(cells_per_scale)
            losses.append(code_losses(codes, scales, schedule.num_scales))
        if not losses:
            continue

        loss = torch.cat(losses).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    print(f"epoch {epoch}: loss {loss.item():.3f}")
