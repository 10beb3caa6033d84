"""The captions of repeats against counting, and their slices against documents with one text."""

import io
from collections import Counter

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.schema import TOKENS
from nextscale.infra.sequence.layout import count
from nextscale.packing.choices import choice_of, choose_texts
from nextscale.packing.members import documents_from_tokens
from nextscale.packing.slices import COLUMNS, COUNTS, Slicing, slice_documents
from tests.packing.example_documents import (
    COST,
    NO_SLICING,
    UNLIMITED,
    light_columns,
    make_image,
    tokens_table,
    words,
)

LENGTHS = 2, 9, 5


@pytest.mark.parametrize("weights", [(1, 1), (1, 1, 1), (3, 1), (2, 5, 1), (1,) * 7])
def test_each_full_round_of_repeats_uses_the_captions_by_their_weights(weights):
    """A round has `sum(weights)` repeats, and `choice_of` returns the index of a caption."""
    shares = tuple(weight / sum(weights) for weight in weights)
    for doc_id in map(str, range(50)):
        for first_repeat in (0, 5):
            repeats = range(first_repeat, first_repeat + sum(weights))
            counts = Counter(choice_of(doc_id, repeat, shares) for repeat in repeats)
            assert counts == dict(enumerate(weights))


def test_single_repeats_follow_the_weights():
    weights = 0.613, 0.337, 0.05
    frequencies = np.bincount([choice_of(str(i), 0, weights) for i in range(20_000)]) / 20_000
    assert frequencies == pytest.approx(weights, abs=0.011)  # This is 3 standard deviations.


@pytest.fixture
def tokens():
    """A document with one text, a failed one, and one with three texts."""
    image = make_image(0, 2, "target", True)
    rows = tokens_table(
        [("t2i", [words(4, True), image]), ("t2i", None), ("t2i", [words(9, True), image])]
    )
    rows = rows.to_pylist()
    rows[2]["segments"][0]["choices"] = [{"text_ids": [*range(n)], "weight": 1} for n in LENGTHS]
    return pa.Table.from_pylist(rows, TOKENS)


def test_slices_have_the_token_counts_of_their_chosen_captions(tokens):
    slicing = Slicing(drop_captions=0.4)

    # The rows are used 2, 0 and 12 times. The token cap of 100 and the budget do not bind.
    slices = slice_documents(
        light_columns(tokens), [2, 0, 12], slicing, 100, UNLIMITED, COST, first_repeat=3
    )
    chosen = choose_texts(tokens.take(slices["row"]), slices["repeat"].to_numpy())
    documents = documents_from_tokens(chosen)
    # The keys are caption lengths. The first document's caption of 4 tokens appears twice, and
    # each of the third document's captions appears 4 times.
    assert Counter(d.segments[0].length for d in documents) == {4: 2, 2: 4, 9: 4, 5: 4}
    assert slices["repeat"].to_pylist() == [3, 4, *range(3, 15)]

    # A slice starts at segment 1 if its caption is dropped.
    assert set(slices["first_segment"].to_pylist()) == {0, 1}
    for row, document in zip(slices.to_pylist(), documents, strict=True):
        packed = document.slice(row["first_segment"], row["num_segments"])
        assert tuple(row[name] for name in COUNTS) == count(packed.segments)


def test_only_the_repeats_with_a_too_long_caption_are_rejected(tokens):
    # The row's count is for its longest caption, so only that caption exceeds the cap.
    cap = tokens["num_tokens"][2].as_py() - 1

    # Only the third row is used, once for each of its three captions.
    slices = slice_documents(light_columns(tokens), [0, 0, 3], NO_SLICING, cap, UNLIMITED, COST)
    assert Counter(slices["reason"].to_pylist()) == {None: 2, "over_token_cap": 1}


def test_files_without_the_choices_field_give_the_same_slices(tokens):
    # Write the first row to a Parquet file whose segments lack the field `choices`.
    fields = [f for f in TOKENS.field("segments").type.value_type if f.name != "choices"]
    position = TOKENS.names.index("segments")
    schema = TOKENS.set(position, pa.field("segments", pa.list_(pa.struct(fields))))
    file = io.BytesIO()
    pq.write_table(tokens.slice(0, 1).cast(schema), file)
    old_table = pq.ParquetFile(file).read(columns=COLUMNS)

    # The row is used three times, with a token cap of 100 and no dropped captions.
    slices = [
        slice_documents(t, 3, NO_SLICING, 100, UNLIMITED, COST)
        for t in (old_table, light_columns(tokens[:1]))
    ]
    assert slices[0] == slices[1]
