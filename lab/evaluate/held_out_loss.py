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
from nextscale.packing.tensors import sequence_tensors
from nextscale.trainer.model import Decoder

Key = tuple[str, str, str]
"""The measure, grouping and group of a result, such as ("loss", "task", "t2i")."""


def read_packed(path: str, limit: int) -> list[Document]:
    """Return the first ``limit`` documents from the packs at ``path``."""
    packs = open_packs(path)
    documents = (document for number in range(len(packs)) for document in packs[number].documents)
    return list(islice(documents, limit))


def held_out_losses(
    model: Decoder, documents: Sequence[Document], topics: Mapping[str, str]
) -> dict[Key, list[float]]:
    """Compute each document's mean cross-entropy in nats, without weighting the scales.

    Args:
        model: The decoder to evaluate.
        documents: The held-out documents.
        topics: The topic of each document that has one, by doc_id.

    Returns:
        For each `Key`, a list with one value per document. The measure "loss" is grouped by task,
        source, topic and scale. "loss_rise_with_wrong_caption" is how much an image's loss grows
        with another document's caption, which shows whether the model uses captions.
    """
    values: dict[Key, list[float]] = defaultdict(list)
    for document, wrong_caption in zip(documents, _wrong_captions(documents), strict=True):
        # Both arrays have one value per target token. The scale is 0 for text, and from 1 for
        # images.
        losses, scales = _cross_entropy(model, document.segments)
        if not len(losses):
            continue

        groups = {"all": "", "task": document.task, "source": document.source}
        topic = topics.get(document.doc_id)
        if topic:
            groups["topic"] = topic
        for grouping, group in groups.items():
            values["loss", grouping, group].append(float(losses.mean()))

        for scale in np.unique(scales):
            name = f"{scale:02}" if scale else "text"
            values["loss", "scale", name].append(float(losses[scales == scale].mean()))
        if scales.any():
            values["loss", "scale", "images"].append(float(losses[scales > 0].mean()))

        if wrong_caption is not None and scales.any():
            wrong_losses, wrong_scales = _cross_entropy(
                model, (wrong_caption, *document.segments[1:])
            )
            rise = wrong_losses[wrong_scales > 0].mean() - losses[scales > 0].mean()
            values["loss_rise_with_wrong_caption", "all", ""].append(float(rise))
    return values


def _wrong_captions(documents: Sequence[Document]) -> Iterator[Text | None]:
    """Yield a wrong caption for each document: the next different one in the list, cyclically.

    Yields None if a document is not a captioned text-to-image document, or all captions are equal.
    """
    captions: list[Text | None] = []
    for document in documents:
        first_segment = document.segments[0] if document.task == "t2i" else None
        captions.append(first_segment if isinstance(first_segment, Text) else None)

    for number, caption in enumerate(captions):
        if caption is None:
            yield None
            continue
        others = captions[number + 1 :] + captions[:number]
        different = (
            other for other in others if other and not np.array_equal(other.ids, caption.ids)
        )
        yield next(different, None)


@torch.inference_mode()
def _cross_entropy(
    model: Decoder, segments: Sequence[Segment]
) -> tuple[NDArray[np.float32], NDArray[np.int64]]:
    """Return the loss and the scale of each target in a document. Text has the scale 0."""
    pack = sequence_tensors(layout([segments], model.vocabulary), scale_alpha=0.0)
    result = model(pack.to(model.lm_head.weight.device))
    return result.cross_entropy.cpu().numpy(), pack.target_scale.numpy()
