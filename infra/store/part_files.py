"""The Parquet files of the parts of a table."""

import io

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

# Row groups are large for fast scans, and small for tables with media, to save readers' memory.
ROW_GROUP_ROWS = 16_384
ROW_GROUP_ROWS_WITH_MEDIA = 64
PARTS = "_parts"
"""The folder of a table with the files of all its versions (see `tables.current_files`)."""
WITHOUT_MEDIA = "_without_media"
"""The folder in it with copies of its parts that lack the columns with media."""


def part_file(origin: str, digest: str) -> str:
    """Return the file of a part, relative to its table."""
    return f"{PARTS}/{origin.replace('/', '-')}-{digest[:12]}.parquet"


def encode_part(
    table: pa.Table, schema: pa.Schema, key: str, name: str = "a part", *, is_unique: bool = True
) -> bytes:
    """Return a table as a Parquet file in canonical form: equal rows give equal bytes.

    Rows are sorted by ``key``. Raises AssertionError if a key repeats, although it ``is_unique``.
    """
    bare = pa.schema([field.remove_metadata() for field in schema])
    table = table.select(bare.names).cast(bare).replace_schema_metadata(None)
    table = table.take(pc.sort_indices(table[key])).combine_chunks()
    ids = table[key]
    repeated = pc.any(pc.equal(ids.slice(1), ids.slice(0, max(len(ids) - 1, 0)))).as_py()
    assert not (is_unique and repeated), f"{name}: {key} is not unique"
    return encode(table)


def encode(table: pa.Table) -> bytes:
    """Return a table as a Parquet file, with its rows and columns as they are."""
    buffer = io.BytesIO()
    rows = ROW_GROUP_ROWS_WITH_MEDIA if has_media(table.schema) else ROW_GROUP_ROWS
    pq.write_table(table, buffer, row_group_size=rows, compression="zstd")
    return buffer.getvalue()


def has_media(schema: pa.Schema) -> bool:
    """Return whether a table contains images or other files."""
    return "large_binary" in str(schema)


def without_media(part: str) -> str:
    """Return the path of the copy of a part that lacks the columns with media."""
    folder, _, name = part.rpartition("/")
    return f"{folder}/{WITHOUT_MEDIA}/{name}"
