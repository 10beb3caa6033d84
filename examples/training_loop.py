"""Read packs in your own training loop. This model predicts codes or bits from their scale alone.

python examples/training_loop.py workspace/photos/packs/photos-256
"""

import sys

import numpy as np
import torch
import torch.nn.functional as F

import nextscale

packs = nextscale.open_packs(sys.argv[1])
vocabulary = packs.metadata.vocabulary
model = torch.nn.Embedding(19, vocabulary.code_rows)  # an image has up to 18 scales
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)

for epoch in range(5):
    # To resume, also pass `packs_consumed`. Each rank receives other packs.
    for pack in nextscale.PackStream(packs, rank=0, num_ranks=1, epoch=epoch):
        sequence = nextscale.layout(pack.segments, vocabulary)  # inputs, targets and attention
        is_code = sequence.target_scale > 0
        scales = torch.tensor(sequence.target_scale[is_code]).long()

        # The model only reads some images, such as the input of an edit, and does not predict them.
        is_predicted = np.zeros(len(sequence.target_codes), bool)
        for image in sequence.images:
            end = image.first_code + image.schedule.num_codes
            is_predicted[image.first_code : end] = image.loss
        codes = torch.from_numpy(sequence.target_codes[is_predicted].astype(np.int64))

        if vocabulary.bitwise:
            bits = (codes[:, None] >> torch.arange(vocabulary.code_rows)) & 1
            loss = F.binary_cross_entropy_with_logits(model(scales), bits.float())
        else:
            loss = F.cross_entropy(model(scales), codes)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    print(f"epoch {epoch}: loss {loss.item():.3f}")
