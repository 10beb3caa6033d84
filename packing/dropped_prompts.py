"""Drop the prompts of different documents in each epoch, for classifier-free guidance.

The plan decides how many documents in a pack lose their prompt (`packing.slices`), and the pack
stores the dropped prompts separately. Later epochs restore each of them, and drop the prompt of a
random document with the same task instead.
"""

from dataclasses import replace

import numpy as np

from nextscale.infra.sequence.segments import MAX_BITS, Image, Segment, Text, count
from nextscale.packing.members import Document, decode_members, encode_documents
from nextscale.packing.packs import Pack


def exchange_prompts(pack: Pack, epoch: int, seed: int, max_tokens: int) -> Pack:
    """Return the pack with a new random choice of the documents that lack their prompt.

    Args:
        pack: The pack as it is stored.
        epoch: The epoch that reads the pack. Epoch 0 reads it unchanged.
        seed: The seed of the random choice, which also depends on the epoch and the pack.
        max_tokens: The number of tokens that the resulting pack must not exceed.
    """
    if not epoch or not any(record.dropped for record in pack.records):
        return pack

    seed_words = divmod(seed % 2**64, 2**32)  # RandomState takes 32-bit words.
    rng = np.random.RandomState([*seed_words, epoch, pack.index])
    documents = list(pack.documents)
    free_tokens = max_tokens - sum(count(document.segments).num_tokens for document in documents)
    # Restore each dropped prompt, and drop one from a random document with the same task instead.
    unprompted = [index for index, document in enumerate(documents) if document.dropped]
    for index in unprompted:
        stored = documents[index]
        documents[index] = _with_prompt(stored)
        free_tokens -= _prompt_length(stored)

        # There is always a candidate, because dropping the same prompt again makes enough room.
        candidates = {}
        for other_index, other in enumerate(documents):
            if other.task != stored.task or other.dropped:
                continue
            shortened = _without_prompt(other)
            if shortened.dropped and free_tokens + _prompt_length(shortened) >= 0:
                candidates[other_index] = shortened

        chosen = list(candidates)[rng.randint(len(candidates))]
        documents[chosen] = candidates[chosen]
        free_tokens += _prompt_length(documents[chosen])

    # Encoding and decoding converts the documents to the flat arrays that a `Pack` holds.
    records, segments = decode_members(encode_documents(documents, 2**MAX_BITS))
    return Pack(pack.index, records, segments)


def _prompt_length(document: Document) -> int:
    """Return the number of tokens in a document's dropped prompt."""
    return sum(text.length for text in document.dropped)


def _with_prompt(document: Document) -> Document:
    """Return the document with its dropped prompt restored."""
    if document.task == "t2i":
        restored = (*document.dropped, *document.segments)
        return replace(document, segments=restored, first_segment=0, dropped=())

    # In an edit, each dropped instruction has left an empty text in its place.
    instructions = iter(document.dropped)
    segments: list[Segment] = []
    for segment in document.segments:
        is_instruction = isinstance(segment, Text) and not segment.loss
        segments.append(next(instructions) if is_instruction else segment)
    return replace(document, segments=tuple(segments), dropped=())


def _without_prompt(document: Document) -> Document:
    """Move a document's prompt, if it has one, to ``dropped``, as `packing.slices` would.

    A text-to-image document ("t2i") loses the segments before its image. In any other document, the
    texts that are not predicted, such as editing instructions, become empty.
    """
    segments = document.segments
    if document.task != "t2i":
        return document.slice(0, len(segments), without_text=True)

    for index, segment in enumerate(segments):
        if isinstance(segment, Image):
            # The prompt is everything before the first image, if the model predicts that image.
            return document.slice(index, len(segments)) if segment.has_loss else document
    return document
