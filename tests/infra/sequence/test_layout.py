"""`layout` agrees with a slow reference implementation that handles one position at a time."""

from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.sequence.layout import (
    NO_TARGET,
    Counts,
    Image,
    Segment,
    Text,
    Vocabulary,
    count,
    layout,
)
from nextscale.infra.sequence.segments import add_counts
from tests.attention_masks import dense_mask
from tests.schedules import SQUARE_ROW, first_scales

VOCABULARY = Vocabulary(num_codes=50, text_size=100)
BOI = 100
EOI = 101
CODE = 102


@st.composite
def texts(draw: st.DrawFn) -> Text:
    ids = draw(st.lists(st.integers(0, 99), max_size=6))
    return Text(np.array(ids, np.int32), loss=draw(st.booleans()))


@st.composite
def images(draw: st.DrawFn) -> Image:
    schedule = draw(st.integers(0, 40))
    num_scales = draw(st.integers(1, 5))
    rng = np.random.default_rng(draw(st.integers(0, 1_000)))
    codes = rng.integers(0, 50, (2, first_scales(schedule, num_scales).num_codes))
    role = draw(st.sampled_from(["target", "condition"]))
    return Image(first_scales(schedule, num_scales), codes[0], codes[1], role, draw(st.booleans()))  # type: ignore[arg-type]


documents = st.lists(st.one_of(texts(), images()), min_size=1, max_size=5).filter(
    lambda segments: count(segments).num_tokens > 0
)
packs = st.lists(documents, min_size=1, max_size=3)


@dataclass
class Position:
    """One position of a sequence in the reference implementation."""

    document: int
    block: tuple[int, int] | None = None  # Image positions have a segment and a scale.
    token: int = -1
    target: int = NO_TARGET
    target_scale: int = -1
    cell: tuple[int, int] = (0, 0)


def read_slowly(pack: list[list[Segment]]) -> list[Position]:
    out: list[Position] = []
    for d, segments in enumerate(pack):
        for i, segment in enumerate(segments):

            def predict(token: int, scale: int, d: int = d) -> None:
                if out and out[-1].document == d:
                    out[-1].target = token
                    out[-1].target_scale = scale

            if isinstance(segment, Text):
                for token in segment.ids.tolist():
                    if segment.loss:
                        predict(token, 0)
                    out.append(Position(d, token=token))
                continue
            loss = segment.loss and segment.role == "target"
            if loss:
                predict(BOI, 0)
            out.append(Position(d, token=BOI))
            codes = iter(segment.target_codes.tolist())
            if loss:
                out[-1].target = CODE + next(codes)
                out[-1].target_scale = 1
            grids = segment.schedule.grids
            for s, (h, w) in enumerate(grids, 1):
                if s == 1 and segment.role == "target":
                    continue
                for cell in range(h * w):
                    position = Position(d, block=(i, s), cell=(cell // w, cell % w))
                    if loss:
                        position.target = CODE + next(codes)
                        position.target_scale = s
                    out.append(position)
            out.append(Position(d, token=EOI))
    return out


def read_mask_slowly(positions: list[Position]) -> np.ndarray:
    n = len(positions)
    mask = np.zeros((n, n), bool)
    for q, query in enumerate(positions):
        for k, key in enumerate(positions):
            same_block = query.block is not None and query.block == key.block
            mask[q, k] = query.document == key.document and (k <= q or same_block)
    return mask


@settings(max_examples=60, deadline=None)
@given(packs)
def test_the_layout_matches_the_reference_implementation(pack: list[list[Segment]]) -> None:
    sequence = layout(pack, VOCABULARY)
    reference = read_slowly(pack)
    assert sequence.token_ids.tolist() == [p.token for p in reference]
    assert sequence.targets.tolist() == [p.target for p in reference]
    assert sequence.target_scale.tolist() == [p.target_scale for p in reference]
    assert sequence.document.tolist() == [p.document for p in reference]

    # A block is (segment, scale), and positions outside a block have the scale 0.
    assert sequence.scale.tolist() == [p.block[1] if p.block else 0 for p in reference]

    # The first two arrays of `cells` are the row and the column in the grid.
    assert list(zip(*sequence.cells[:2], strict=True)) == [p.cell for p in reference]
    mask = read_mask_slowly(reference)
    assert np.array_equal(dense_mask(sequence), mask)

    expected = Counts(
        num_tokens=len(reference),
        num_loss=sum(p.target != NO_TARGET for p in reference),
        num_pairs=int(mask.sum()),
        num_cells=sum(p.block is not None for p in reference),
        num_code_targets=sum(p.target >= CODE for p in reference),
    )
    summed_counts = np.sum([count(segments) for segments in pack], axis=0)
    assert sequence.counts == expected == tuple(summed_counts)
    assert add_counts(map(count, pack)) == expected


@settings(max_examples=30, deadline=None)
@given(packs, documents)
def test_a_document_does_not_depend_on_its_neighbours(
    pack: list[list[Segment]], document: list[Segment]
) -> None:
    alone = layout([document], VOCABULARY)
    packed = layout([*pack, document], VOCABULARY)
    last_document = slice(packed.num_tokens - alone.num_tokens, None)
    for name in (
        "token_ids",
        "targets",
        "target_scale",
        "text_position",
        "num_scales",
    ):
        assert np.array_equal(getattr(packed, name)[last_document], getattr(alone, name))

    # The attention ranges only move by the length of the earlier documents.
    shift = packed.num_tokens - alone.num_tokens
    assert np.array_equal(packed.key_start[last_document], alone.key_start + shift)
    assert np.array_equal(packed.key_end[last_document], alone.key_end + shift)


def test_a_small_document_has_the_expected_value_at_every_position() -> None:
    """The document has a text, an image with the scales 1 x 1 and 2 x 2, and another text."""
    # The input codes are 10 to 14, and the target codes are 20 to 24.
    image = Image(first_scales(SQUARE_ROW, 2), [10, 11, 12, 13, 14], [20, 21, 22, 23, 24])  # type: ignore[arg-type]
    document: list[Segment] = [Text([1, 2], loss=False), image, Text([3])]  # type: ignore[arg-type]
    sequence = layout([document], VOCABULARY)
    # <boi> predicts the first scale, and the four positions with -1 are the second scale.
    assert sequence.token_ids.tolist() == [1, 2, BOI, -1, -1, -1, -1, EOI, 3]

    # `CODE` is the id of the first image code in the vocabulary.
    codes = [CODE + c for c in (20, 21, 22, 23, 24)]
    assert sequence.targets.tolist() == [NO_TARGET, BOI, *codes, 3, NO_TARGET]

    # The scale of a target is 0 for text and <boi>, and -1 if there is no target.
    assert sequence.target_scale.tolist() == [-1, 0, 1, 2, 2, 2, 2, 0, -1]
    # The four positions of the second scale attend to each other.
    assert sequence.key_end.tolist() == [1, 2, 3, 7, 7, 7, 7, 8, 9]

    # The image's cells share the text position of <boi>.
    assert sequence.text_position.tolist() == [0, 1, 2, 2, 2, 2, 2, 3, 4]

    # Positions outside the image have 0 scales and the image index -1.
    assert sequence.num_scales.tolist() == [0, 0, 2, 2, 2, 2, 2, 0, 0]
    assert sequence.image.tolist() == [-1, -1, 0, 0, 0, 0, 0, 0, -1]
    assert sequence.input_codes.tolist() == [10, 11, 12, 13, 14]
    # The image belongs to document 0, covers the positions 2 to 7, and starts at code 0.
    assert sequence.images == ((0, image.schedule, "target", True, 2, 8, 0, None),)


def test_the_last_code_of_the_largest_codebook_is_the_last_int32() -> None:
    # The codes follow 100 text ids, <boi> and <eoi>. The image has 1 + 4 codes.
    largest = Vocabulary(2**31 - 102, 100)
    codes = np.full(5, largest.num_codes - 1, np.int32)
    sequence = layout([[Image(first_scales(SQUARE_ROW, 2), codes, codes)]], largest)
    assert sequence.targets.max() == 2**31 - 1
    assert sequence.counts.num_loss == 5


def test_an_empty_pack_is_an_empty_sequence() -> None:
    assert layout([], VOCABULARY).counts == add_counts([]) == (0, 0, 0, 0, 0)


def test_invalid_ids_and_empty_documents_are_named_in_the_error() -> None:
    codes = np.zeros(5, np.int32)
    # The vocabulary has 50 codes, so the code 50 is out of range.
    with pytest.raises(ValueError, match="input codes are between 0 and 50"):
        layout(
            [[Image(first_scales(SQUARE_ROW, 2), np.array([0, 0, 0, 0, 50]), codes)]], VOCABULARY
        )
    with pytest.raises(ValueError, match="text ids are between 100 and 100"):
        layout([[Text(np.array([100]))]], VOCABULARY)  # The id 100 is <boi>, not text.
    with pytest.raises(ValueError, match="document 1"):
        layout([[Text(np.array([1]))], [Text(np.array([], np.int32))]], VOCABULARY)
