"""The counts of a range of segments equal those of its own layout."""

import io

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra.schema import TOKENS
from nextscale.infra.sequence.layout import Segment, Text, count, layout
from nextscale.infra.sequence.schedules import MAX_SCALES
from nextscale.infra.sequence.segments import STORED_COUNTS, Counts
from nextscale.packing.measures import COUNT_COLUMNS, count_rows, measure_rows
from tests.attention_masks import dense_mask
from tests.packing.example_documents import VOCABULARY, as_row, documents, make_image
from tests.schedules import first_scales


def column(rows: list[list[Segment] | None]) -> pa.ListArray:
    values = [None if row is None else [as_row(segment) for segment in row] for row in rows]
    return pa.array(values, TOKENS.field("segments").type)


@settings(max_examples=60, deadline=None)
@given(documents)
def test_every_range_of_segments_has_the_counts_of_its_own_layout(document: list[Segment]) -> None:
    measures, _ = measure_rows(column([document]))
    for start in range(len(document)):
        for stop in range(start + 1, len(document) + 1):
            part = document[start:stop]
            # The counts are the numbers of tokens, targets, pairs, cells and code targets.
            counts = measures.count(np.array([start]), np.array([stop]))[0].tolist()
            assert counts == list(count(part))
            if counts[0]:  # A pack never contains a document without tokens.
                sequence = layout([part], VOCABULARY)
                assert counts == list(sequence.counts)
                assert counts[2] == int(dense_mask(sequence).sum())


@settings(max_examples=40, deadline=None)
@given(st.lists(st.one_of(st.none(), documents), min_size=1, max_size=4))
def test_measures_do_not_depend_on_how_segments_are_divided_into_rows(
    rows: list[list[Segment] | None],
) -> None:
    all_segments = [segment for row in rows for segment in row or []]
    # The offsets of a sliced column do not start at 0.
    sliced_column = column([None, [Text(np.arange(3, dtype=np.int32))], *rows]).slice(2)
    measures, _ = measure_rows(column([all_segments]) if all_segments else column([]))
    for segments in (column(rows), sliced_column):
        row_measures, row_starts = measure_rows(segments)
        assert np.array_equal(row_measures.num_tokens, measures.num_tokens)
        assert np.array_equal(row_measures.num_pairs, measures.num_pairs)
        assert np.array_equal(row_measures.num_cells, measures.num_cells)
        assert np.array_equal(row_measures.num_code_targets, measures.num_code_targets)
        assert row_starts.tolist() == np.cumsum([0, *(len(row or []) for row in rows)]).tolist()


@settings(max_examples=40, deadline=None)
@given(st.lists(st.none() | documents.filter(lambda d: count(d).num_tokens > 0), max_size=5))
def test_each_row_has_the_counts_of_its_layout_and_a_failed_row_counts_0(
    rows: list[list[Segment] | None],
) -> None:
    expected = [
        Counts(0, 0, 0) if row is None else layout([row], VOCABULARY).counts for row in rows
    ]
    columns = {"segments": column(rows)}
    has_failed = np.array([row is None for row in rows], bool)
    for name in STORED_COUNTS:
        values = [getattr(counts, name) for counts in expected]
        columns[name] = pa.array(values, TOKENS.field(name).type, mask=has_failed)
    tokens = pa.table(columns)

    # Small row groups give the columns several chunks.
    file = io.BytesIO()
    pq.write_table(tokens, file, row_group_size=2)
    without_ids_and_codes = pq.ParquetFile(file).read(columns=COUNT_COLUMNS)
    fields = without_ids_and_codes["segments"].type.value_type
    assert {field.name for field in fields} == {"kind", "role", "loss", "schedule"}

    for table in (tokens, without_ids_and_codes):
        for start in range(len(rows) + 1):
            counts = count_rows(table.slice(start, 3))
            assert [tuple(row) for row in counts] == expected[start : start + 3]


def test_images_of_all_schedules_and_numbers_of_scales_are_measured() -> None:
    # The shapes combine 41 schedules, 1 to 18 scales, and both roles.
    shapes = [(s, k, r) for s in range(41) for k in range(1, 19) for r in ("target", "condition")]
    rows = [
        {"kind": "image", "role": r, "loss": True, "schedule": str(first_scales(s, k))}
        for s, k, r in shapes
    ]
    measures, _ = measure_rows(pa.array([rows], TOKENS.field("segments").type))
    assert MAX_SCALES == 18
    # Compare every seventh shape with the reference `count`.
    for i in range(0, len(shapes), 7):
        schedule, num_scales, role = shapes[i]
        with_text = count(
            [Text(np.zeros(1, np.int32), False), make_image(schedule, num_scales, role, True)]
        )
        image_counts = measures.num_tokens[i], measures.num_loss[i], measures.num_pairs[i]
        # The reference starts with one text token, to which every token attends.
        assert image_counts == (
            with_text.num_tokens - 1,
            with_text.num_loss,
            with_text.num_pairs - with_text.num_tokens,
        )
        assert measures.num_cells[i] == with_text.num_cells
        assert measures.num_code_targets[i] == with_text.num_code_targets


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("role", value) for value in ("system", None)),
        *(("schedule", value) for value in ("41", "", None, "2x2", "1x1 0x2")),
        ("schedule", " ".join(["1x1"] * 19)),
    ],
)
def test_an_image_with_an_invalid_role_or_schedule_is_refused(name: str, value: object) -> None:
    # Replace one field of a valid image. A schedule may have at most 18 scales.
    row = as_row(make_image(20, 2, "target", True)) | {name: value}
    with pytest.raises(ValueError, match=rf"invalid image \({name} "):
        measure_rows(pa.array([[row]], TOKENS.field("segments").type))
