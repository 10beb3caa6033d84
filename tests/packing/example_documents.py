"""Segments, random documents, token tables and costs for the tests of measures and slices."""

import io

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from hypothesis import strategies as st

from nextscale.infra.schema import TOKENS
from nextscale.infra.sequence.layout import Image, Segment, Text, Vocabulary, count
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.packing.cost import Coefficients
from nextscale.packing.slices import COLUMNS, Slicing
from nextscale.packing.strategies import CostRange
from tests.schedules import first_scales

VOCABULARY = Vocabulary(num_codes=64, text_size=100)
texts = st.builds(
    lambda length, loss: Text(np.arange(length, dtype=np.int32), loss),
    st.integers(0, 5),
    st.booleans(),
)
COST = Coefficients(
    per_token=1.0, per_pair=0.25, per_loss=0.5, per_cell=0.125, per_code_target=0.375
)
UNLIMITED = CostRange(np.inf, np.inf)
NO_SLICING = Slicing(drop_captions=0.0)


def make_image(schedule: int, num_scales: int, role: str, loss: bool) -> Image:
    codes = np.arange(first_scales(schedule, num_scales).num_codes, dtype=np.int32) % 64
    return Image(first_scales(schedule, num_scales), codes, codes[::-1], role, loss)  # type: ignore[arg-type]


images = st.builds(
    make_image,
    st.integers(0, len(ROWS) - 1),
    st.integers(1, 4),
    st.sampled_from(["target", "condition"]),
    st.booleans(),
)
documents = st.lists(st.one_of(texts, images), min_size=1, max_size=7)


def as_row(segment: Segment) -> dict[str, object]:
    """Return a segment in the format of the tokens table."""
    if isinstance(segment, Text):
        return {"kind": "text", "loss": segment.loss, "text_ids": segment.ids.tolist()}
    return {
        "kind": "image",
        "role": segment.role,
        "loss": segment.loss,
        "schedule": str(segment.schedule),
        "input_xor": (segment.input_codes ^ segment.target_codes).tolist(),
        "target_codes": segment.target_codes.tolist(),
    }


def words(length: int, loss: bool = False) -> Text:
    return Text(np.arange(length, dtype=np.int32), loss)


def tokens_table(rows: list[tuple[str, list[Segment] | None]]) -> pa.Table:
    """Return a tokens table with the given task and segments in each row."""
    return pa.Table.from_pylist(
        [
            {"doc_id": f"{i:032x}", "task": task, "source": "here"}
            | ({} if part is None else {"segments": [as_row(segment) for segment in part]})
            | ({} if part is None else count(part)._asdict())
            for i, (task, part) in enumerate(rows)
        ],
        schema=TOKENS,
    )


def light_columns(tokens: pa.Table) -> pa.Table:
    """Return only the `COLUMNS` of a table, as they are read from Parquet."""
    file = io.BytesIO()
    pq.write_table(tokens, file)
    return pq.ParquetFile(file).read(columns=COLUMNS)
