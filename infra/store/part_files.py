"""Name and encode the Parquet files (parts) in which a table is stored.

A part with images has a second copy without them. In the full file, the small columns are far
apart, so reading them would need one request per row group.
"""

import io

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

# Row groups are large for fast scans, and small for tables with media, to save readers' memory.
ROW_GROUP_ROWS = 16_384
ROW_GROUP_ROWS_WITH_MEDIA = 64
SUFFIX = ".pq"
"""The suffix of the Parquet files in a table's subfolders.

Given a folder, DuckDB reads all files below it that end in ``.parquet``. Only the links to the
current parts have that suffix, so that it finds each row once (see `tables.current_files`).
"""
PARQUET_SUFFIXES = (".parquet", SUFFIX)
PARTS = "_parts"
"""The subfolder of a table with the files of all its versions (see `tables.current_files`)."""
WITHOUT_MEDIA = "_without_media"
"""The subfolder of `PARTS` with copies of the parts that omit the media columns."""
# A dictionary would enlarge the nearly random codes. Split into bytes, their zeros take no space.
_CODE_OPTIONS = {
    "use_dictionary": False,
    "column_encoding": {
        f"segments.list.element.{name}.list.element": "BYTE_STREAM_SPLIT"
        for name in ("input_xor", "target_codes")
    },
}
# An update of the duplicates needs the thumbnails of few, scattered samples. With small pages and
# their index, DuckDB skips the others. Small row groups would multiply the requests of all scans.
_THUMBNAILS = {"tiny_thumbnail", "smooth_thumbnail", "frame_changes", "pair_thumbnails"}
_THUMBNAIL_OPTIONS = {
    "max_rows_per_page": 64,
    "write_page_index": True,
    "write_statistics": ["sample_id"],
    "use_dictionary": False,
}


def part_file(origin: str, digest: str) -> str:
    """Return the file of a part, relative to its table.

    ``origin`` is the stable name of the source part from which it derives, and ``digest`` is a hash
    that distinguishes its versions.
    """
    return f"{PARTS}/{origin.replace('/', '-')}-{digest[:12]}{SUFFIX}"


def encode_part(
    table: pa.Table, schema: pa.Schema, key: str, name: str = "a part", *, is_unique: bool = True
) -> bytes:
    """Return the result of `to_stored_form` as a Parquet file."""
    return encode(to_stored_form(table, schema, key, name, is_unique=is_unique))


def to_stored_form(
    table: pa.Table, schema: pa.Schema, key: str, name: str = "a part", *, is_unique: bool = True
) -> pa.Table:
    """Return a table in the canonical form of a part, in which equal rows give equal bytes.

    Args:
        table: The rows, in any order.
        schema: The columns to write, with their order and types. Metadata is dropped.
        key: The column by which the rows are sorted.
        name: The name of the part in the error message.
        is_unique: Whether to raise AssertionError if two rows have the same key.
    """
    bare_schema = pa.schema([field.remove_metadata() for field in schema])
    table = table.select(bare_schema.names).cast(bare_schema).replace_schema_metadata(None)
    order = pc.sort_indices(table[key]).to_numpy()
    if (order[1:] < order[:-1]).any():  # A sorted part of scores is too large to copy needlessly.
        table = table.take(order)
    table = table.combine_chunks()

    keys = table[key]
    previous_keys = keys.slice(0, max(len(keys) - 1, 0))
    has_duplicates = pc.any(pc.equal(keys.slice(1), previous_keys)).as_py()
    assert not (is_unique and has_duplicates), f"{name}: {key} is not unique"
    return table


def encode(table: pa.Table) -> bytes:
    """Return a table as a Parquet file, with its rows and columns as they are."""
    buffer = io.BytesIO()
    rows_per_group = ROW_GROUP_ROWS_WITH_MEDIA if has_media(table.schema) else ROW_GROUP_ROWS
    options = _CODE_OPTIONS if "target_codes" in str(table.schema) else {}
    if _THUMBNAILS.intersection(table.column_names):
        options = _THUMBNAIL_OPTIONS
    pq.write_table(table, buffer, row_group_size=rows_per_group, compression="zstd", **options)
    return buffer.getvalue()


def has_media(schema: pa.Schema) -> bool:
    """Return whether a table contains images or other files."""
    return "large_binary" in str(schema)


def without_media(part: str) -> str:
    """Return the path of a part's copy that omits the media columns."""
    folder, _, name = part.rpartition("/")
    return f"{folder}/{WITHOUT_MEDIA}/{name}"
