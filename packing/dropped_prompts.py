"""Let other documents of a pack lose their prompts in each later epoch.

The plan decides how many documents of a pack lose their prompt (`packing.slices`), and the pack
stores these prompts. An epoch may give one back, and drop that of another document of the task.
"""

from dataclasses import replace

import numpy as np

from nextscale.infra.sequence.segments import MAX_BITS, Image, Text, count
from nextscale.packing.members import Document, decode_members, encode_documents
from nextscale.packing.packs import Pack


def exchange_prompts(pack: Pack, epoch: int, seed: int, max_tokens: int) -> Pack:
    """Return the pack as an epoch reads it, with at most ``max_tokens``. Epoch 0 keeps it."""
    if not epoch or not any(record.dropped for record in pack.records):
        return pack
    rng = np.random.RandomState([*divmod(seed % 2**64, 2**32), epoch, pack.index])
    documents = list(pack.documents)
    room = max_tokens - sum(count(document.segments).num_tokens for document in documents)
    for i in [i for i, document in enumerate(documents) if document.dropped]:
        bare, documents[i] = documents[i], _with_prompt(documents[i])
        room -= _prompt_length(bare)
        # They include the document itself, which always makes enough room.
        candidates = {
            j: other
            for j, document in enumerate(documents)
            if document.task == bare.task and not document.dropped
            if (other := _without_prompt(document)).dropped and room + _prompt_length(other) >= 0
        }
        chosen = list(candidates)[rng.randint(len(candidates))]
        documents[chosen] = candidates[chosen]
        room += _prompt_length(documents[chosen])
    return Pack(pack.index, *decode_members(encode_documents(documents, 2**MAX_BITS)))


def _prompt_length(bare: Document) -> int:
    return sum(text.length for text in bare.dropped)


def _with_prompt(bare: Document) -> Document:
    if bare.task == "t2i":
        return replace(bare, segments=(*bare.dropped, *bare.segments), first_segment=0, dropped=())
    texts = iter(bare.dropped)
    segments = (next(texts) if isinstance(s, Text) and not s.loss else s for s in bare.segments)
    return replace(bare, segments=tuple(segments), dropped=())


def _without_prompt(document: Document) -> Document:
    """Return the document as `packing.slices` drops its prompt, or unchanged if it has none."""
    segments = document.segments
    if document.task != "t2i":
        return document.slice(0, len(segments), without_text=True)
    first = next((i for i, segment in enumerate(segments) if isinstance(segment, Image)), 0)
    image = segments[first]
    return (
        document.slice(first, len(segments))
        if isinstance(image, Image) and image.has_loss
        else document
    )
