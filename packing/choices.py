"""Let the repeats of a document use its captions in turn.

A text segment of the tokens may have ``choices``: text ids with weights. The choice of a repeat only
depends on the document's id and the repeat's number, so the plan does not need to store it.
"""

from functools import lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.schema import CHOICES, uniform

CHOICE_COLUMN = f"segments.list.element.{CHOICES}"
"""The Parquet column of the tokens. Files that were written before it existed do not have it."""
_NUM_TURNS = 2520  # after which the order repeats; all numbers up to 10 divide it


def has_choices(tokens: pa.Table) -> bool:
    """Return whether any document of a tokens table has several texts."""
    segments = pc.list_flatten(tokens["segments"])
    if CHOICES not in segments.type.names:
        return False
    return bool(pc.struct_field(segments, CHOICES).null_count < len(segments))


def choose_texts(tokens: pa.Table, repeats: ArrayLike) -> pa.Table:
    """Return rows of tokens with the ``text_ids`` of these repeats, one number for each row.

    Their counts of tokens are not updated.
    """
    if not has_choices(tokens):
        return tokens
    segments = tokens["segments"].combine_chunks()
    flat = segments.flatten()
    fields = dict(zip(flat.type.names, flat.flatten(), strict=True))
    choices = fields.pop(CHOICES)
    options = choices.flatten()
    weights, doc_ids = options.field("weight").to_pylist(), tokens["doc_id"].to_pylist()
    counts = pc.fill_null(pc.list_value_length(choices), 0).to_numpy()
    ends, rows = np.cumsum(counts), pc.list_parent_indices(segments).to_numpy()
    index, numbers = np.arange(len(flat)), np.asarray(repeats)
    for i in np.flatnonzero(counts).tolist():
        start, row = ends[i] - counts[i], rows[i]
        choice = choice_of(doc_ids[row], numbers[row], tuple(weights[start : ends[i]]))
        index[i] = len(flat) + start + choice
    ids = pa.concat_arrays([fields["text_ids"], options.field("text_ids")])
    fields["text_ids"] = ids.take(pa.array(index))
    offsets = pc.subtract(segments.offsets, segments.offsets[0])
    chosen = pa.ListArray.from_arrays(offsets, pa.table(fields).to_struct_array().combine_chunks())
    return tokens.set_column(tokens.column_names.index("segments"), "segments", chosen)


def choice_of(doc_id: str, repeat: int, weights: tuple[float, ...]) -> int:
    """Return the index of the text that a repeat uses.

    Each document starts at a random turn, so even a single repeat follows the weights.
    """
    first = int(uniform(f"{doc_id}/choice", 0) * _NUM_TURNS)
    return int(_turns(weights)[(first + repeat) % _NUM_TURNS])


@lru_cache(maxsize=1024)
def _turns(weights: tuple[float, ...]) -> NDArray[np.int64]:
    """Return the choice of each turn, by weighted round robin.

    Choice i has its turns at the times (k + 1/2) / weight, as in the apportionment method of
    Sainte-Laguë. For the weights 3 and 1, any four consecutive turns contain the second one once.
    """
    shares = np.array(weights) / sum(weights)
    times = [np.arange(0.5, share * _NUM_TURNS + 2) / share for share in shares]
    choices = np.repeat(np.arange(len(weights)), [*map(len, times)])
    return choices[np.argsort(np.concatenate(times), kind="stable")[:_NUM_TURNS]]
