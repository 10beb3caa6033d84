"""Train a tiny model, and record the documents that it receives."""

import json
import os
from unittest.mock import patch

import numpy as np

from nextscale.trainer.config import TrainConfig
from nextscale.trainer.model import Decoder
from nextscale.trainer.train import train
from tests.trainer.conftest import TINY


def train_and_watch(packs, output, epochs):
    """Train, and write what each forward pass of a step receives to ``received.jsonl``."""
    forward = Decoder.forward
    rank = int(os.environ.get("RANK", "0"))
    received = []

    def watch(model, pack):
        result = forward(model, pack)
        first_images = {image.document: image for image in reversed(pack.images)}
        documents = []
        for position, image in first_images.items():
            weights = pack.weights * (pack.loss_document == position)
            loss = float((weights * result.cross_entropy).sum() / weights.sum())
            starts_with_image = int(pack.key_start[image.start]) == image.start
            doc_id = str(int(pack.input_codes[image.first_code]))
            documents.append((doc_id, position, starts_with_image, loss))
        received.append(documents)
        return result

    config = TrainConfig(
        packs=packs, output=output, model=TINY, steps=99, epochs=int(epochs), seed=3,
        micro_batches=2, checkpoint_every=7, keep_checkpoints=99,
    )  # fmt: skip
    with patch.object(Decoder, "forward", watch):
        result = train(config)
    steps = np.arange(result.resumed_from + 1, result.steps + 1).repeat(2).tolist()
    with open(f"{output}/received.jsonl", "a") as file:
        for step, documents in zip(steps, received[-len(steps) :], strict=True):
            for document in documents:
                print(json.dumps([step, rank, *document]), file=file, flush=True)
