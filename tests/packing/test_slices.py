"""Slices against brute force: every way to cut, and every slice laid out alone."""

import io
from collections import Counter
from dataclasses import replace
from itertools import combinations
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.schema import TOKENS, uniform
from nextscale.infra.sequence.layout import NO_TARGET, Image, Segment, Text, count, layout
from nextscale.infra.sequence.segments import Counts
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.members import documents_from_tokens
from nextscale.packing.slices import (
    COLUMNS,
    COUNTS,
    SLICES,
    Slicing,
    slice_documents,
)
from tests.packing.test_measures import VOCABULARY, as_row, documents, make_image

COST = Coefficients(per_token=1.0, per_pair=0.25, per_loss=0.5)
NONE = Slicing(drop_captions=0.0)
ALL = Slicing(drop_captions=1.0)
SPLIT = Slicing(drop_captions=0.0, split_at_images=True)


def words(length: int, loss: bool = False) -> Text:
    return Text(np.arange(length, dtype=np.int32), loss)


def table(rows: list[tuple[str, list[Segment] | None]]) -> pa.Table:
    """A table of tokens: task and segments of each row."""
    return pa.Table.from_pylist(
        [
            {"doc_id": f"{i:032x}", "task": task, "source": "here"}
            | ({} if part is None else {"segments": [as_row(segment) for segment in part]})
            | ({} if part is None else count(part)._asdict())
            for i, (task, part) in enumerate(rows)
        ],
        schema=TOKENS,
    )


def light(tokens: pa.Table) -> pa.Table:
    """What a reader of `COLUMNS` alone gets of it."""
    file = io.BytesIO()
    pq.write_table(tokens, file)
    return pq.ParquetFile(file).read(columns=COLUMNS)


class Slice(NamedTuple):
    first_segment: int
    num_segments: int
    counts: Counts


def slices_alone(
    task: str, document: list[Segment], slicing: Slicing, cap: int, budget: float
) -> list[Slice] | None:
    """The slices of a document; None where it fits no pack."""
    found = slice_documents(light(table([(task, document)])), 1, slicing, cap, budget, COST)
    if found["reason"].null_count < len(found):
        return None
    return [
        Slice(row["first_segment"], row["num_segments"], Counts(*(row[name] for name in COUNTS)))
        for row in found.to_pylist()
    ]


def cut(document: list[Segment], cap: int, budget: float) -> list[Slice] | None:
    return slices_alone("interleaved", document, SPLIT, cap, budget)


def without_caption(document: list[Segment]) -> Slice:
    [found] = slices_alone("t2i", document, ALL, 10**6, np.inf) or []
    return found


def fits(part: list[Segment], cap: int, budget: float) -> bool:
    counts = count(part)
    return counts.num_tokens <= cap and float(cost(*counts, COST)) <= budget


def ways(document: list[Segment]) -> list[list[list[Segment]]]:
    """Every way to cut a document after images."""
    inner = [i for i in range(1, len(document)) if isinstance(document[i - 1], Image)]
    return [
        [document[a:b] for a, b in zip([0, *places], [*places, len(document)], strict=True)]
        for n in range(len(inner) + 1)
        for places in combinations(inner, n)
    ]


def has_loss(segment: Segment) -> bool:
    return segment.has_loss if isinstance(segment, Image) else segment.loss


def predicted(document: list[Segment]) -> list[Segment]:
    """The document with loss on all segments, as videos and web pages have."""
    return [
        replace(s, loss=True, role="target") if isinstance(s, Image) else replace(s, loss=True)
        for s in document
    ]


pages = documents.map(predicted).filter(lambda d: count(d).num_loss > 0)
limits = st.tuples(st.integers(5, 120), st.sampled_from([30.0, 200.0, 1e9]))


@pytest.mark.integration
@settings(max_examples=150, deadline=None)
@given(pages, limits)
def test_a_cut_has_as_few_pieces_as_can_be(
    document: list[Segment], limit: tuple[int, float]
) -> None:
    fitting = [
        way
        for way in ways(document)
        if all(fits(part, *limit) and count(part).num_loss for part in way)
    ]
    found = cut(document, *limit)
    if not fitting:
        assert found is None
        return
    assert found is not None
    pieces = [document[s.first_segment :][: s.num_segments] for s in found]
    assert [segment for piece in pieces for segment in piece] == document
    assert [s.counts for s in found] == [count(piece) for piece in pieces]
    best = min((len(way), [-len(part) for part in way]) for way in fitting)
    assert (len(found), [-s.num_segments for s in found]) == best


def test_an_end_of_text_never_becomes_a_piece() -> None:
    image = make_image(20, 2, "target", True)
    end = words(1, loss=True)
    document: list[Segment] = [image, image, end]
    cap = count([image, image]).num_tokens
    found = cut(document, cap, np.inf)
    assert found is not None
    assert [s.num_segments for s in found] == [1, 2]
    assert cut([image, end], count([image]).num_tokens, np.inf) is None


INPUT, OUTPUT = (make_image(20, 3, role, role == "target") for role in ("condition", "target"))
WITH_INPUTS: list[tuple[str, list[Segment]]] = [
    ("edit", [INPUT, INPUT, words(5), OUTPUT, words(1, True)]),
    ("edit", [words(3), INPUT, words(5), OUTPUT, words(2, True), words(2)]),  # as a dialogue
    ("edit", [INPUT, words(5), OUTPUT, INPUT, words(5), OUTPUT, words(1, True)]),
    ("subject", [INPUT, INPUT, words(5), OUTPUT, words(1, True)]),
    ("conversation", [words(3), INPUT, INPUT, words(5), words(4, True), words(2)]),
    ("conversation", [words(5), OUTPUT, words(1, True), words(5), OUTPUT, words(1, True)]),
    ("i2t", [INPUT, words(9, True)]),
    ("t2i", [words(5, True), OUTPUT, words(2, True)]),
    ("interleaved", [INPUT, words(5, True), OUTPUT, words(5, True), OUTPUT]),
    ("interleaved", [words(5), OUTPUT, words(5, True), OUTPUT]),
]


@pytest.mark.parametrize("share", [0.0, 1.0])
def test_documents_with_inputs_are_whole_or_rejected(share: float) -> None:
    """One token less than the document needs would suffice for its pieces, or without a prompt."""
    slicing = replace(SPLIT, drop_captions=share)
    for task, document in WITH_INPUTS:
        tokens = table([(task, document)])
        size = count(document).num_tokens
        [row] = slice_documents(light(tokens), 1, slicing, size - 1, np.inf, COST).to_pylist()
        assert row["reason"] == "cannot_be_cut"
        [row] = slice_documents(light(tokens), 1, slicing, size, np.inf, COST).to_pylist()
        assert row["reason"] is None
        [whole] = documents_from_tokens(tokens)
        packed = whole.slice(row["first_segment"], row["num_segments"], row["without_text"])
        images = [as_row(s) for s in packed.segments if isinstance(s, Image)]
        assert images == [as_row(s) for s in document if isinstance(s, Image)]


@settings(max_examples=80, deadline=None)
@given(documents)
def test_a_dropped_caption_is_the_text_before_a_predicted_image(document: list[Segment]) -> None:
    at = next((i for i, s in enumerate(document) if isinstance(s, Image)), 0)
    image = document[at]
    found = without_caption(document)
    if at == 0 or not (isinstance(image, Image) and image.has_loss):
        assert found == Slice(0, len(document), count(document))
        return
    rest = document[at:]
    assert found == Slice(at, len(rest), count(rest))
    sequence = layout([rest], VOCABULARY)
    assert found.counts == sequence.counts
    assert found.counts.num_pairs == int(sequence.dense_mask().sum())


def test_text_at_the_start_of_a_slice_has_no_predictor() -> None:
    image = make_image(20, 2, "target", True)
    document: list[Segment] = [words(2, loss=True), image, words(3, loss=True), image]
    found = cut(document, count(document[2:]).num_tokens, np.inf)
    assert found is not None
    assert found[1] == Slice(2, 2, count(document[2:]))
    sequence = layout([document[2:]], VOCABULARY)
    num_targets = int((sequence.targets != NO_TARGET).sum())
    assert found[1].counts.num_loss == num_targets == 2 + image.num_codes + 1
    assert sequence.targets[:2].tolist() == [1, 2]  # nothing predicts the id 0


tasks = st.sampled_from(["t2i", "interleaved", "edit"])


@pytest.mark.integration
@settings(max_examples=80, deadline=None)
@given(
    st.lists(st.tuples(tasks, documents | pages, st.integers(0, 3)), min_size=1, max_size=5),
    st.sampled_from([0.0, 0.5, 1.0]),
    st.booleans(),
    limits,
    st.integers(0, 5),
)
def test_a_table_is_sliced_as_its_documents(
    rows: list[tuple[str, list[Segment], int]],
    share: float,
    split: bool,
    limit: tuple[int, float],
    first: int,
) -> None:
    slicing = Slicing(drop_captions=share, split_at_images=split, seed=3)
    tokens = table([(task, document) for task, document, _ in rows])
    repeats = [n for _, _, n in rows]
    found = slice_documents(light(tokens), repeats, slicing, *limit, COST, first_repeat=first)
    assert found.schema == SLICES
    due = []
    for i, (task, document, times) in enumerate(rows):
        for repeat in range(first, first + times):
            whole = Slice(0, len(document), count(document))
            id_ = f"{i:032x}" + (f"/{repeat}" if repeat else "")
            loses_caption = task != "interleaved" and uniform(id_, 3) < share
            loses_caption &= fits(document, *limit)
            loses_text = task == "edit" and loses_caption
            if task == "t2i" and loses_caption:
                whole = without_caption(document)
            rest = document[whole.first_segment :]
            reason = None
            pieces = None
            if loses_text:
                rest = [s if isinstance(s, Image) or s.loss else words(0) for s in document]
                whole = Slice(0, len(rest), count(rest))
            if not fits(rest, *limit):
                over_cap = whole.counts.num_tokens > limit[0]
                reason = "over_token_cap" if over_cap else "over_budget"
                if split and any(isinstance(s, Image) for s in rest):
                    inputs = [s for s in rest if not has_loss(s) and count([s]).num_tokens]
                    if task == "interleaved" and not inputs:
                        pieces = cut(rest, *limit)
                    else:
                        reason = "cannot_be_cut"
            here = (
                [(whole, reason)]
                if pieces is None
                else [
                    (Slice(whole.first_segment + s.first_segment, s.num_segments, s.counts), None)
                    for s in pieces
                ]
            )
            for piece, (s, why) in enumerate(here):
                place = (s.first_segment, s.num_segments)
                due.append((i, repeat, piece, *place, loses_text, *s.counts, why))
    assert [tuple(row.values()) for row in found.to_pylist()] == due


@settings(max_examples=30, deadline=None)
@given(st.lists(documents | pages, min_size=1, max_size=4))
def test_codes_and_ids_of_a_slice_are_those_of_the_row(rows: list[list[Segment]]) -> None:
    tokens = table(
        [(("interleaved", "t2i", "edit")[i % 3], document) for i, document in enumerate(rows)]
    )
    slicing = Slicing(drop_captions=0.5, split_at_images=True)
    found = slice_documents(light(tokens), 2, slicing, 60, np.inf, COST)
    taken = tokens.take(found["row"])
    whole = documents_from_tokens(taken, found["repeat"].to_pylist())
    for document, row in zip(whole, found.to_pylist(), strict=True):
        without_text = row["without_text"]
        document = document.slice(row["first_segment"], row["num_segments"], without_text)
        assert (document.repeat, document.first_segment) == (row["repeat"], row["first_segment"])
        due = rows[row["row"]][row["first_segment"] :][: row["num_segments"]]
        for actual, expected in zip(document.segments, due, strict=True):
            is_empty = without_text and isinstance(expected, Text) and not expected.loss
            assert as_row(actual) == as_row(words(0) if is_empty else expected)
        assert count(document.segments) == tuple(row[name] for name in COUNTS)


def test_repeats_are_drawn_each_on_its_own() -> None:
    document: list[Segment] = [words(4), make_image(20, 2, "target", True), words(1, True)]
    tokens = light(table([("t2i", document)] * 200))
    found = slice_documents(tokens, 10, Slicing(seed=7), 10**6, np.inf, COST)
    lost = Counter(row["row"] for row in found.to_pylist() if row["first_segment"])
    assert 130 < lost.total() < 270  # 200 of 2,000 with a standard deviation of 13
    assert max(lost.values()) < 10
    later = slice_documents(tokens, 4, Slicing(seed=7), 10**6, np.inf, COST, first_repeat=6)
    assert later.to_pylist() == [row for row in found.to_pylist() if row["repeat"] >= 6]
    other = slice_documents(tokens, 10, Slicing(seed=8), 10**6, np.inf, COST)
    assert not other.equals(found)


def test_rows_that_stay_whole_are_not_looked_into() -> None:
    """Their segments may even be wrong: only their number counts. Those of others may not be."""
    document: list[Segment] = [words(4), make_image(20, 2, "target", True)]
    tokens = table([("t2i", document), ("text", [words(9)])])
    place = tokens.schema.get_field_index("num_loss")
    wrong = tokens.set_column(place, TOKENS.field(place), pa.array([2, 2], pa.int32()))
    assert slice_documents(wrong, 1, NONE, 10**6, np.inf, COST)["num_segments"].to_pylist() == [
        2,
        1,
    ]
    with pytest.raises(
        ValueError, match=rf"{0:032x}: its segments have \[.*\] tokens.*its row has"
    ):
        slice_documents(wrong, 1, ALL, 10**6, np.inf, COST)
    with pytest.raises(ValueError, match="its segments have"):
        slice_documents(wrong, [0, 1], ALL, 8, np.inf, COST)


def test_rows_that_failed_and_empty_tables() -> None:
    tokens = light(table([("t2i", None), ("text", [words(3)])]))
    assert slice_documents(tokens, [0, 2], ALL, 10, np.inf, COST)["row"].to_pylist() == [1, 1]
    with pytest.raises(ValueError, match="has no segments"):
        slice_documents(tokens, 1, ALL, 10, np.inf, COST)
    empty = slice_documents(tokens.slice(0, 0), 1, ALL, 10, np.inf, COST)
    assert (len(empty), empty.schema) == (0, SLICES)


def test_how_a_table_is_cut_into_chunks_does_not_matter() -> None:
    document: list[Segment] = [words(4, True), OUTPUT, words(2, True)] * 3
    tokens = light(table([("t2i", document), ("text", [words(5)]), ("interleaved", document)]))
    chunks = pa.concat_tables([tokens.slice(0, 1), tokens.slice(1)])
    arguments = 2, Slicing(drop_captions=0.5, split_at_images=True), 60, np.inf, COST
    assert slice_documents(chunks, *arguments).equals(slice_documents(tokens, *arguments))


@pytest.mark.parametrize("share", [-0.1, 1.1, float("nan")])
def test_a_share_that_is_none_is_refused(share: float) -> None:
    with pytest.raises(ValueError, match=f"drop_captions is {share}: use a fraction from 0 to 1"):
        Slicing(drop_captions=share)
