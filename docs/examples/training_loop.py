"""Read packs in your own training loop. This model predicts a code from its scale alone.

python docs/examples/training_loop.py workspace/photos/packs/photos-256
"""

import sys

import torch

import nextscale

packs = nextscale.open_packs(sys.argv[1])
vocabulary = packs.metadata.vocabulary
if vocabulary.bitwise:
    sys.exit("These codes consist of bits: predict those of `sequence.target_codes` instead.")
model = torch.nn.Embedding(19, packs.metadata.num_codes)  # an image has up to 18 scales
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)

for epoch in range(5):
    # To resume, also pass `packs_consumed`. Each rank receives other packs.
    for pack in nextscale.PackStream(packs, rank=0, num_ranks=1, epoch=epoch):
        sequence = nextscale.layout(pack.segments, vocabulary)  # inputs, targets and attention
        is_code = sequence.target_scale > 0
        scales = torch.tensor(sequence.target_scale[is_code]).long()
        codes = torch.tensor(sequence.targets[is_code] - vocabulary.first_code).long()
        loss = torch.nn.functional.cross_entropy(model(scales), codes)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    print(f"epoch {epoch}: loss {loss.item():.3f}")
