"""Let the repeats of a document use its captions in turn.

A tokenized text segment may have ``choices``: alternative texts, each with a weight. Which text a
repeat uses depends only on the document's id and the repeat number, so the plan need not store it.
"""

from functools import lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.schema import CHOICES

CHOICE_COLUMN = f"segments.list.element.{CHOICES}"
"""The Parquet column of a tokens table that contains the alternative texts."""
_NUM_TURNS = 2520  # Length of the cycle of choices. All numbers up to 10 divide it.


def has_choices(tokens: pa.Table) -> bool:
    """Return whether any document of a tokens table has several texts."""
    segments = pc.list_flatten(tokens["segments"])
    if CHOICES not in segments.type.names:
        return False
    return bool(pc.struct_field(segments, CHOICES).null_count < len(segments))


def choose_texts(tokens: pa.Table, repeats: ArrayLike) -> pa.Table:
    """Replace the ``text_ids`` of each segment with the alternative that a repeat uses.

    Args:
        tokens: Rows of a tokens table. Their token counts are not updated.
        repeats: The repeat number of each row.
    """
    if not has_choices(tokens):
        return tokens

    segments = tokens["segments"].combine_chunks()
    all_segments = segments.flatten()
    fields = dict(zip(all_segments.type.names, all_segments.flatten(), strict=True))
    options_by_segment = fields.pop(CHOICES)
    all_options = options_by_segment.flatten()
    weights = all_options.field("weight").to_pylist()
    doc_ids = tokens["doc_id"].to_pylist()
    num_options = pc.fill_null(pc.list_value_length(options_by_segment), 0).to_numpy()
    option_ends = np.cumsum(num_options)
    row_of_segment = pc.list_parent_indices(segments).to_numpy()
    repeat_numbers = np.asarray(repeats)

    # Each segment points into `all_texts`, which lists the default texts and then all options.
    text_index = np.arange(len(all_segments))
    for segment in np.flatnonzero(num_options).tolist():
        row = row_of_segment[segment]
        end = option_ends[segment]
        start = end - num_options[segment]
        choice = choice_of(doc_ids[row], repeat_numbers[row], tuple(weights[start:end]))
        text_index[segment] = len(all_segments) + start + choice
    all_texts = pa.concat_arrays([fields["text_ids"], all_options.field("text_ids")])
    fields["text_ids"] = all_texts.take(pa.array(text_index))

    offsets = pc.subtract(segments.offsets, segments.offsets[0])
    chosen = pa.ListArray.from_arrays(offsets, pa.table(fields).to_struct_array().combine_chunks())
    return tokens.set_column(tokens.column_names.index("segments"), "segments", chosen)


def choice_of(doc_id: str, repeat: int, weights: tuple[float, ...]) -> int:
    """Return the index of the alternative text that one repeat of a document uses.

    The repeats cycle through the texts in proportion to ``weights``. Each document starts at a
    random point of the cycle, so the weights also hold over documents that are used only once.
    """
    first_turn = int(uniform(Purpose.CAPTION_CHOICE, doc_id) * _NUM_TURNS)
    return int(_turns(weights)[(first_turn + repeat) % _NUM_TURNS])


@lru_cache(maxsize=1024)
def _turns(weights: tuple[float, ...]) -> NDArray[np.int64]:
    """Return a cycle of `_NUM_TURNS` indices into ``weights``, in weighted round-robin order.

    Index i occurs at the times (k + 1/2) / weights[i], as in the apportionment method of
    Sainte-Laguë. For the weights 3 and 1, any four consecutive entries contain index 1 once.
    """
    fractions = np.array(weights) / sum(weights)
    times = [np.arange(0.5, fraction * _NUM_TURNS + 2) / fraction for fraction in fractions]
    turns_per_choice = [len(choice_times) for choice_times in times]
    choices = np.repeat(np.arange(len(weights)), turns_per_choice)
    by_time = np.argsort(np.concatenate(times), kind="stable")
    return choices[by_time[:_NUM_TURNS]]
