"""The digest of rows follows their values, and neither their memory nor their file."""

import io

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.store.row_digest import digest_rows

SEGMENT = pa.struct({"image": pa.large_binary(), "codes": pa.list_(pa.int32()), "loss": pa.bool_()})
SCHEMA = pa.schema(
    {
        "text": pa.string(),
        "score": pa.float32(),
        "vector": pa.list_(pa.float16()),
        "segments": pa.list_(SEGMENT),
        "names": pa.map_(pa.string(), pa.int64()),
    }
)
ROWS = [
    {"text": "ab", "score": 1.0, "segments": [{"image": b"x", "codes": [1, 2], "loss": True}]},
    {"text": "c", "vector": [np.float16(1)], "segments": [None, {"codes": [3]}]},
    {"text": None, "score": 0.0, "segments": [], "names": [("a", 1)]},
]


def digest_of(rows):
    return digest_rows(pa.Table.from_pylist(rows, SCHEMA))


def test_chunks_slices_and_files_give_the_same_digest():
    table = pa.Table.from_pylist(ROWS, SCHEMA)
    longer = pa.Table.from_pylist(ROWS * 3, SCHEMA)
    file = io.BytesIO()
    pq.write_table(table, file, row_group_size=2)
    chunked = pa.concat_tables([longer[3:4], table[:0], longer[1:3]])
    assert {*map(digest_rows, (longer[3:6], chunked, pq.read_table(file)))} == {digest_of(ROWS)}
    assert digest_rows(table[:0]) == digest_rows(pa.Table.from_batches([], SCHEMA))


def test_each_change_gives_another_digest():
    first, second, third = ROWS
    variants = [
        ROWS,
        ROWS[::-1],
        [first | {"text": "a"}, second | {"text": "bc"}, third],
        [first, second, third | {"text": ""}],
        [first, second | {"score": 0.0}, third | {"score": None}],
        [first, second, third | {"segments": None}],
        [first, second | {"segments": [{}, {"codes": [3]}]}, third],
        [first, second | {"segments": [None, {"codes": [4]}]}, third],
        [first, second | {"vector": [np.float16(2)]}, third],
        [first, second, third | {"names": [("a", 2)]}],
    ]
    assert len({*map(digest_of, variants)}) == len(variants)
