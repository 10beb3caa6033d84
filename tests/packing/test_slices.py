"""Slicing is compared with a search over all cuts, and with the layout of each slice."""

from collections import Counter
from dataclasses import replace
from itertools import combinations, combinations_with_replacement
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.schema import TOKENS
from nextscale.infra.sequence.layout import NO_TARGET, Image, Segment, Text, count, layout
from nextscale.infra.sequence.segments import Counts
from nextscale.packing.cost import cost
from nextscale.packing.members import documents_from_tokens
from nextscale.packing.slices import (
    COUNTS,
    SLICES,
    Slicing,
    slice_documents,
)
from nextscale.packing.strategies import CostRange
from tests.attention_masks import dense_mask
from tests.packing.example_documents import (
    COST,
    NO_SLICING,
    UNLIMITED,
    VOCABULARY,
    as_row,
    documents,
    light_columns,
    make_image,
    tokens_table,
    words,
)

ALL = Slicing(drop_captions=1.0)
SPLIT = Slicing(drop_captions=0.0, split_at_images=True)


class Slice(NamedTuple):
    first_segment: int
    num_segments: int
    counts: Counts


def slices_alone(
    task: str, document: list[Segment], slicing: Slicing, cap: int, costs: CostRange
) -> list[Slice] | None:
    """Return the slices of a single document, or None if it does not fit into a pack."""
    slices = slice_documents(
        light_columns(tokens_table([(task, document)])), 1, slicing, cap, costs, COST
    )
    if slices["reason"].null_count < len(slices):
        return None
    return [
        Slice(row["first_segment"], row["num_segments"], Counts(*(row[name] for name in COUNTS)))
        for row in slices.to_pylist()
    ]


def cut(document: list[Segment], cap: int, costs: CostRange) -> list[Slice] | None:
    return slices_alone("interleaved", document, SPLIT, cap, costs)


def without_caption(document: list[Segment]) -> Slice:
    [document_slice] = slices_alone("t2i", document, ALL, 10**6, UNLIMITED) or []
    return document_slice


def cost_of(part: list[Segment]) -> float:
    return float(cost(count(part), COST))


def fits(part: list[Segment], cap: int, budget: float) -> bool:
    return count(part).num_tokens <= cap and cost_of(part) <= budget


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
cost_ranges = st.sampled_from(
    [CostRange(*pair) for pair in combinations_with_replacement([30.0, 200.0, 1e9], 2)]
)
limits = st.tuples(st.integers(5, 120), cost_ranges)


@pytest.mark.integration
@settings(max_examples=150, deadline=None)
@given(pages, limits)
def test_a_document_is_cut_into_the_fewest_possible_pieces(
    document: list[Segment], limit: tuple[int, CostRange]
) -> None:
    """`limit` is the token cap and the range of a pack's budget."""
    cap, costs = limit

    # Try every way to cut after images. Each piece must fit, and must have a target.
    def find_cuts(budget: float) -> list[list[list[Segment]]]:
        return [
            way
            for way in ways(document)
            if all(fits(part, cap, budget) and count(part).num_loss for part in way)
        ]

    valid_cuts = find_cuts(costs.lowest) or find_cuts(costs.highest)
    slices = cut(document, *limit)
    if not valid_cuts:
        assert slices is None
        return
    assert slices is not None
    pieces = [document[s.first_segment :][: s.num_segments] for s in slices]
    assert [segment for piece in pieces for segment in piece] == document
    assert [s.counts for s in slices] == [count(piece) for piece in pieces]
    # Among the cuts with the fewest pieces, the one with the longest first pieces wins.
    best = min((len(way), [-len(part) for part in way]) for way in valid_cuts)
    assert (len(slices), [-s.num_segments for s in slices]) == best


def test_the_end_of_text_token_never_becomes_its_own_piece() -> None:
    image = make_image(20, 2, "target", True)
    end_of_text = words(1, loss=True)
    document: list[Segment] = [image, image, end_of_text]
    cap = count([image, image]).num_tokens
    slices = cut(document, cap, UNLIMITED)
    assert slices is not None
    # Both images would fit into one piece, but the second stays with the end-of-text token.
    assert [s.num_segments for s in slices] == [1, 2]
    # If the token does not fit beside its image, the document is rejected.
    assert cut([image, end_of_text], count([image]).num_tokens, UNLIMITED) is None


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
    """A cap of one token too few would suffice for the pieces, or without the prompt."""
    slicing = replace(SPLIT, drop_captions=share)
    for task, document in WITH_INPUTS:
        tokens = tokens_table([(task, document)])
        size = count(document).num_tokens

        # With a cap of one token too few, the document is rejected.
        [row] = slice_documents(
            light_columns(tokens), 1, slicing, size - 1, UNLIMITED, COST
        ).to_pylist()
        assert row["reason"] == "cannot_be_cut"

        # If it fits exactly, it keeps all of its images.
        [row] = slice_documents(
            light_columns(tokens), 1, slicing, size, UNLIMITED, COST
        ).to_pylist()
        assert row["reason"] is None
        [whole] = documents_from_tokens(tokens)
        packed = whole.slice(row["first_segment"], row["num_segments"], row["without_text"])
        images = [as_row(s) for s in packed.segments if isinstance(s, Image)]
        assert images == [as_row(s) for s in document if isinstance(s, Image)]


CLIP: list[Segment] = [OUTPUT] * 4


def test_a_clip_between_the_lowest_and_highest_cost_is_cut_only_with_split_at_images() -> None:
    costs = CostRange(lowest=cost_of(CLIP[:2]), highest=cost_of(CLIP))
    half = count(CLIP[:2])
    assert cut(CLIP, 10**6, costs) == [Slice(0, 2, half), Slice(2, 2, half)]
    whole = [Slice(0, 4, count(CLIP))]
    assert slices_alone("interleaved", CLIP, NO_SLICING, 10**6, costs) == whole
    # A clip that costs exactly the lowest budget stays whole.
    assert cut(CLIP, 10**6, CostRange(cost_of(CLIP), np.inf)) == whole


def test_a_clip_is_cut_at_the_highest_cost_if_a_single_image_exceeds_the_lowest() -> None:
    lowest = cost_of([OUTPUT]) - 1
    assert cut(CLIP, 10**6, CostRange(lowest, cost_of(CLIP))) == [Slice(0, 4, count(CLIP))]
    pieces = [Slice(0, 3, count(CLIP[:3])), Slice(3, 1, count([OUTPUT]))]
    assert cut(CLIP, 10**6, CostRange(lowest, cost_of(CLIP[:3]))) == pieces
    assert cut(CLIP, 10**6, CostRange(lowest, lowest)) is None


@pytest.mark.parametrize(("task", "document"), WITH_INPUTS)
def test_a_document_with_inputs_stays_whole_up_to_the_highest_cost(
    task: str, document: list[Segment]
) -> None:
    highest = cost_of(document)
    slices = slices_alone(task, document, SPLIT, 10**6, CostRange(highest - 2, highest))
    assert slices == [Slice(0, len(document), count(document))]
    assert slices_alone(task, document, SPLIT, 10**6, CostRange(highest - 2, highest - 1)) is None


@settings(max_examples=80, deadline=None)
@given(documents)
def test_dropping_a_caption_removes_only_the_text_before_a_predicted_image(
    document: list[Segment],
) -> None:
    first_image = next((i for i, s in enumerate(document) if isinstance(s, Image)), 0)
    image = document[first_image]
    document_slice = without_caption(document)
    # A document stays whole unless its first image is predicted and follows a text.
    if first_image == 0 or not (isinstance(image, Image) and image.has_loss):
        assert document_slice == Slice(0, len(document), count(document))
        return
    rest = document[first_image:]
    assert document_slice == Slice(first_image, len(rest), count(rest))
    sequence = layout([rest], VOCABULARY)
    assert document_slice.counts == sequence.counts
    assert document_slice.counts.num_pairs == int(dense_mask(sequence).sum())


def test_the_first_token_of_a_slice_is_not_a_target() -> None:
    image = make_image(20, 2, "target", True)
    document: list[Segment] = [words(2, loss=True), image, words(3, loss=True), image]
    # The token cap only fits the second text and its image.
    slices = cut(document, count(document[2:]).num_tokens, UNLIMITED)
    assert slices is not None
    # The second slice starts at segment 2, and has 2 segments.
    assert slices[1] == Slice(2, 2, count(document[2:]))
    sequence = layout([document[2:]], VOCABULARY)
    num_targets = int((sequence.targets != NO_TARGET).sum())
    # The targets are the last 2 of the 3 text tokens, the codes and <boi>.
    assert slices[1].counts.num_loss == num_targets == 2 + image.num_codes + 1
    assert sequence.targets[:2].tolist() == [1, 2]  # No position predicts the first id, 0.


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
def test_slicing_a_table_equals_slicing_each_document_alone(
    rows: list[tuple[str, list[Segment], int]],
    share: float,
    split: bool,
    limit: tuple[int, CostRange],
    first: int,
) -> None:
    """Each row is (task, segments, repeats), and `limit` is (token cap, cost range)."""
    cap, costs = limit
    slicing = Slicing(drop_captions=share, split_at_images=split, seed=3)
    tokens = tokens_table([(task, document) for task, document, _ in rows])
    repeats = [n for _, _, n in rows]
    slices = slice_documents(
        light_columns(tokens), repeats, slicing, *limit, COST, first_repeat=first
    )
    assert slices.schema == SLICES

    # Compute the expected slices for each repeat of each document.
    expected = []
    for i, (task, document, num_repeats) in enumerate(rows):
        for repeat in range(first, first + num_repeats):
            whole = Slice(0, len(document), count(document))
            id_ = f"{i:032x}" + (f"/{repeat}" if repeat else "")
            # First decide whether this repeat loses its caption or instruction.
            loses_caption = (
                task != "interleaved" and uniform(Purpose.DROPPED_PROMPT, id_, 3) < share
            )
            loses_caption &= fits(document, cap, costs.highest)
            loses_text = task == "edit" and loses_caption
            if task == "t2i" and loses_caption:
                whole = without_caption(document)
            rest = document[whole.first_segment :]
            reason = None
            pieces = None
            if loses_text:
                rest = [s if isinstance(s, Image) or s.loss else words(0) for s in document]
                whole = Slice(0, len(rest), count(rest))

            # A document that does not fit is cut if possible, and rejected otherwise.
            may_be_cut = split and any(isinstance(s, Image) for s in rest)
            inputs = [s for s in rest if not has_loss(s) and count([s]).num_tokens]
            is_page = task == "interleaved" and not inputs
            if not fits(rest, cap, costs.highest):
                over_cap = whole.counts.num_tokens > cap
                reason = "over_token_cap" if over_cap else "over_budget"
                if may_be_cut and not is_page:
                    reason = "cannot_be_cut"
            # A page is also cut if it only exceeds the lowest budget.
            if may_be_cut and is_page and not fits(rest, cap, costs.lowest):
                pieces = cut(rest, cap, costs)
            document_slices = (
                [(whole, reason)]
                if pieces is None
                else [
                    (Slice(whole.first_segment + s.first_segment, s.num_segments, s.counts), None)
                    for s in pieces
                ]
            )
            for piece, (s, slice_reason) in enumerate(document_slices):
                segment_range = (s.first_segment, s.num_segments)
                expected.append(
                    (i, repeat, piece, *segment_range, loses_text, *s.counts, slice_reason)
                )
    assert [tuple(row.values()) for row in slices.to_pylist()] == expected


@settings(max_examples=30, deadline=None)
@given(st.lists(documents | pages, min_size=1, max_size=4))
def test_a_slice_has_the_codes_and_text_ids_of_its_row(rows: list[list[Segment]]) -> None:
    tokens = tokens_table(
        [(("interleaved", "t2i", "edit")[i % 3], document) for i, document in enumerate(rows)]
    )
    slicing = Slicing(drop_captions=0.5, split_at_images=True)
    # Each row has 2 repeats. The token cap is 60, and the cost is not limited.
    slices = slice_documents(light_columns(tokens), 2, slicing, 60, UNLIMITED, COST)
    token_rows = tokens.take(slices["row"])
    whole_documents = documents_from_tokens(token_rows, slices["repeat"].to_pylist())
    for document, row in zip(whole_documents, slices.to_pylist(), strict=True):
        without_text = row["without_text"]
        document = document.slice(row["first_segment"], row["num_segments"], without_text)
        assert (document.repeat, document.first_segment) == (row["repeat"], row["first_segment"])
        expected_segments = rows[row["row"]][row["first_segment"] :][: row["num_segments"]]
        for actual, expected in zip(document.segments, expected_segments, strict=True):
            is_empty = without_text and isinstance(expected, Text) and not expected.loss
            assert as_row(actual) == as_row(words(0) if is_empty else expected)
        assert count(document.segments) == tuple(row[name] for name in COUNTS)


def test_captions_are_dropped_independently_for_each_repeat() -> None:
    document: list[Segment] = [words(4), make_image(20, 2, "target", True), words(1, True)]
    tokens = light_columns(tokens_table([("t2i", document)] * 200))
    # Each of the 200 documents has 10 repeats. A slice without caption starts after segment 0.
    slices = slice_documents(tokens, 10, Slicing(seed=7), 10**6, UNLIMITED, COST)
    num_dropped = Counter(row["row"] for row in slices.to_pylist() if row["first_segment"])
    # By default, 10% of the 2,000 repeats lose their caption: 200, with a standard deviation of 13.
    assert 130 < num_dropped.total() < 270
    # No document loses its caption in all of its repeats.
    assert max(num_dropped.values()) < 10

    # Repeats 6 to 9 are the same if they are computed alone, but depend on the seed.
    later_repeats = slice_documents(
        tokens, 4, Slicing(seed=7), 10**6, UNLIMITED, COST, first_repeat=6
    )
    assert later_repeats.to_pylist() == [row for row in slices.to_pylist() if row["repeat"] >= 6]
    other_seed = slice_documents(tokens, 10, Slicing(seed=8), 10**6, UNLIMITED, COST)
    assert not other_seed.equals(slices)


def test_segments_are_only_validated_for_rows_that_do_not_stay_whole() -> None:
    """A wrong `num_loss` is noticed if a row loses its caption or exceeds the token cap."""
    document: list[Segment] = [words(4), make_image(20, 2, "target", True)]
    tokens = tokens_table([("t2i", document), ("text", [words(9)])])
    column_index = tokens.schema.get_field_index("num_loss")
    wrong_counts = tokens.set_column(
        column_index, TOKENS.field(column_index), pa.array([2, 2], pa.int32())
    )

    # `NO_SLICING` drops no captions, so both rows stay whole.
    slices = slice_documents(wrong_counts, 1, NO_SLICING, 10**6, UNLIMITED, COST)
    assert slices["num_segments"].to_pylist() == [2, 1]

    # `ALL` drops every caption. The message names the id of row 0.
    with pytest.raises(
        ValueError, match=rf"{0:032x}: its segments have \[.*\] tokens.*its row has"
    ):
        slice_documents(wrong_counts, 1, ALL, 10**6, UNLIMITED, COST)
    # Only the text is used here, and its 9 tokens exceed the cap of 8.
    with pytest.raises(ValueError, match="its segments have"):
        slice_documents(wrong_counts, [0, 1], ALL, 8, UNLIMITED, COST)


def test_a_failed_row_is_only_accepted_without_repeats_and_a_table_may_be_empty() -> None:
    # Row 0 has failed, so it has no segments.
    tokens = light_columns(tokens_table([("t2i", None), ("text", [words(3)])]))
    # Row 0 has no repeats, and row 1 has two.
    assert slice_documents(tokens, [0, 2], ALL, 10, UNLIMITED, COST)["row"].to_pylist() == [1, 1]
    with pytest.raises(ValueError, match="has no segments"):
        slice_documents(tokens, 1, ALL, 10, UNLIMITED, COST)

    # An empty table gives no slices.
    empty = slice_documents(tokens.slice(0, 0), 1, ALL, 10, UNLIMITED, COST)
    assert (len(empty), empty.schema) == (0, SLICES)


def test_slices_do_not_depend_on_the_chunks_of_the_table() -> None:
    document: list[Segment] = [words(4, True), OUTPUT, words(2, True)] * 3
    tokens = light_columns(
        tokens_table([("t2i", document), ("text", [words(5)]), ("interleaved", document)])
    )
    chunks = pa.concat_tables([tokens.slice(0, 1), tokens.slice(1)])
    # The arguments are the repeats, slicing, token cap, cost range and cost model.
    arguments = 2, Slicing(drop_captions=0.5, split_at_images=True), 60, UNLIMITED, COST
    assert slice_documents(chunks, *arguments).equals(slice_documents(tokens, *arguments))


@pytest.mark.parametrize("share", [-0.1, 1.1, float("nan")])
def test_a_drop_fraction_outside_of_0_to_1_is_refused(share: float) -> None:
    with pytest.raises(ValueError, match=f"drop_captions is {share}: use a fraction from 0 to 1"):
        Slicing(drop_captions=share)


@pytest.mark.parametrize("length", [10, 11, 12, 20, 21, 95])
def test_a_long_plain_text_is_cut_between_tokens(length: int) -> None:
    text = Text(np.arange(length, dtype=np.int32))
    [whole] = documents_from_tokens(tokens_table([("text", [text])]))
    slices = slices_alone("text", [text], NO_SLICING, 10, UNLIMITED) or []
    pieces = [whole.slice(s.first_segment, s.num_segments).segments for s in slices]
    assert [id_ for [piece] in pieces for id_ in piece.ids] == list(range(length))
    assert [count(piece) for piece in pieces] == [s.counts for s in slices]
    assert all(s.counts.num_tokens <= 10 and s.counts.num_loss for s in slices)


def test_a_long_chat_is_not_cut() -> None:
    assert slices_alone("text", [words(3), words(20, loss=True)], SPLIT, 10, UNLIMITED) is None
