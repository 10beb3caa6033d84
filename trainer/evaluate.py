"""The loss of a model on held-out documents, and how much it depends on their captions."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

import numpy as np
import torch
from numpy.typing import NDArray

from nextscale.infra.sequence.layout import Segment, Text, layout
from nextscale.packing.members import Document
from nextscale.packing.packs import open_packs
from nextscale.trainer.batch import pack_tensors
from nextscale.trainer.model import Decoder

Key = tuple[str, str, str]
"""Measure, grouping and group of a result."""


def read_packed(path: str, limit: int) -> list[Document]:
    """Return the first ``limit`` documents of packs."""
    packs = open_packs(path)
    documents = (document for number in range(len(packs)) for document in packs[number].documents)
    return list(islice(documents, limit))


def held_out_losses(
    model: Decoder, documents: Sequence[Document], topics: Mapping[str, str]
) -> dict[Key, list[float]]:
    """Return the mean cross-entropy in nats of each document, in all groups that it belongs to.

    ``topics`` are by the id of a document. Scales are not weighted.
    """
    values: dict[Key, list[float]] = defaultdict(list)
    for document, wrong in zip(documents, _wrong_captions(documents), strict=True):
        losses, scales = _cross_entropy(model, document.segments)
        if not len(losses):
            continue
        groups = {"all": "", "task": document.task, "source": document.source}
        if topic := topics.get(document.doc_id):
            groups["topic"] = topic
        for grouping, group in groups.items():
            values["loss", grouping, group].append(float(losses.mean()))
        for scale in np.unique(scales):
            name = f"{scale:02}" if scale else "text"
            values["loss", "scale", name].append(float(losses[scales == scale].mean()))
        if scales.any():
            values["loss", "scale", "images"].append(float(losses[scales > 0].mean()))
        if wrong is not None and scales.any():
            others, other_scales = _cross_entropy(model, (wrong, *document.segments[1:]))
            rise = others[other_scales > 0].mean() - losses[scales > 0].mean()
            values["loss_rise_with_wrong_caption", "all", ""].append(float(rise))
    return values


def _wrong_captions(documents: Sequence[Document]) -> Iterator[Text | None]:
    """Yield the next different caption for each text-to-image document, and None for others."""
    captions = [
        first
        if document.task == "t2i" and isinstance(first := document.segments[0], Text)
        else None
        for document in documents
    ]
    for number, own in enumerate(captions):
        others = captions[number + 1 :] + captions[:number]
        yield own and next((c for c in others if c and not np.array_equal(c.ids, own.ids)), None)


@torch.inference_mode()
def _cross_entropy(
    model: Decoder, segments: Sequence[Segment]
) -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Return the loss of each target of a document, and its scale, which is 0 for text."""
    pack = pack_tensors(layout([segments], model.vocabulary), model.config, 0.0)
    result = model(pack.to(model.lm_head.weight.device))
    return result.cross_entropy.cpu().numpy(), pack.target_scale.numpy()
