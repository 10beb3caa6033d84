"""Give each row of a source its own id, although rows in any of its files may have equal keys.

Workers index their files independently, so equal keys get equal ids at first. When all parts are
written, DuckDB finds the repeated keys and numbers their *occurrences*. The number becomes a part
of the id, and only the parts whose numbers change are written again.

A row keeps the number that it had in the previous version. Deleting or reordering the other rows
with its key therefore never gives it their labels. With a ``key_column``, a key names one sample,
and all further occurrences fail.

Because ids do not depend on positions, a sample can move to another part. This step also logs such
moves in the table's record. Later tables then look for reusable rows and stored answers in the
logged parts (see `infra.tables.moves`). Code that stores anything by part must allow for moves.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace

import duckdb
import pyarrow as pa

from nextscale.infra.schema import REPEATED_KEY, SAMPLES, digest, sample_id
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.part_files import part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.moves import add_moves
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.engine.id_search import other_rows
from nextscale.pipelines.engine.pool import count_failed
from nextscale.pipelines.engine.row_inputs import (
    ROW_INPUTS,
    part_version,
    read_row_inputs,
    write_row_inputs,
)
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.records import Row, failure

# The queries read three views: `written` has the parts that this update wrote, `replaced` has the
# parts that only the previous version uses, and `unchanged` has the parts of both versions.
_ROWS = """
    SELECT {part} AS part, file_row_number AS row, sample_id, key, hash(key) AS key_hash,
        coalesce(occurrence, 0) AS occurrence,
        hash(content_hash) AS media, hash(caption) AS caption, hash(metadata) AS metadata,
        coalesce(rtrim(table_row, '0123456789'), uri) AS file,
        (part, file, len(table_row), table_row, "offset", turn) AS place
    FROM {files}
"""
_FIND_REPEATED_KEYS = """
    CREATE TABLE repeated AS
    SELECT key_hash FROM written GROUP BY key_hash HAVING count(*) > 1 OR max(occurrence) > 0
    UNION SELECT key_hash FROM replaced WHERE occurrence > 0
    UNION SELECT key_hash FROM unchanged
    WHERE key_hash IN (SELECT key_hash FROM written UNION ALL SELECT key_hash FROM replaced)
"""
# `numbered` collects the results: each row's `stored` occurrence, and the `number` it should have.
_COLLECT_EQUAL_KEYS = """
    CREATE TABLE new_rows AS FROM written SEMI JOIN repeated USING (key_hash);
    CREATE TABLE old_rows AS FROM replaced SEMI JOIN repeated USING (key_hash);
    CREATE TABLE numbered AS
    SELECT part, row, key, occurrence AS stored, occurrence AS number
    FROM unchanged SEMI JOIN repeated USING (key_hash);
"""
# Each pass pairs the remaining new and old rows that agree in the given columns, in source order.
# The flag states whether the pass also applies if some of these rows were deleted. The last passes,
# which find edited rows, give up in that case, because a wrong pair would move a label.
_MATCHES = (
    ("key, media, caption, metadata, file", True),
    ("key, media, caption, metadata", True),
    ("key, media, caption", True),
    ("key, metadata", False),
    ("key", False),
)
_MATCH_ROWS = """
    CREATE OR REPLACE TABLE pairs AS
    WITH ranked AS (
        SELECT *, row_number() OVER (equal ORDER BY place) AS nth, count(*) OVER equal AS size
        FROM (SELECT *, true AS is_new FROM new_rows UNION ALL SELECT *, false FROM old_rows)
        WINDOW equal AS (PARTITION BY is_new, {columns})
    )
    SELECT n.part, n.row, key, n.occurrence AS stored, o.occurrence AS number
    FROM ranked AS n JOIN ranked AS o USING ({columns}, nth)
    WHERE n.is_new AND NOT o.is_new AND ({allows_deletions} OR n.size >= o.size);

    INSERT INTO numbered FROM pairs;
    DELETE FROM new_rows AS n USING pairs WHERE n.part = pairs.part AND n.row = pairs.row;
    DELETE FROM old_rows AS o USING pairs WHERE o.key = pairs.key AND o.occurrence = pairs.number;
"""
# Rows without a match get numbers above all that their key has in either version.
_NUMBER_NEW_ROWS = """
    INSERT INTO numbered
    WITH used AS (
        SELECT key, max(number) AS highest
        FROM (SELECT key, number FROM numbered UNION ALL SELECT key, occurrence FROM old_rows)
        GROUP BY key
    )
    SELECT part, row, key, occurrence,
        coalesce(highest, -1)
            + row_number() OVER (PARTITION BY key ORDER BY place, caption, metadata)
    FROM new_rows LEFT JOIN used USING (key)
"""
# If the sample with a key was deleted, the next row with this key becomes the sample.
_PROMOTE_LOWEST = """
    UPDATE numbered SET number = 0
    FROM (SELECT key, min(number) AS lowest FROM numbered GROUP BY key) AS keys
    WHERE numbered.key = keys.key AND number = lowest
"""


def assign_ids(
    storage: Storage, record: TableRecord, previous: TableRecord | None, key_column: str = ""
) -> TableRecord:
    """Make the sample ids of a table unique, and return its updated record.

    The record also logs which parts have received rows from other parts.

    Args:
        storage: The workspace.
        record: The new version, which is not saved yet. Its new parts may repeat ids.
        previous: The version before this update, if there is one.
        key_column: The column that the keys come from. If it is set, repeated keys fail.
    """
    if not record.parts:
        return record
    with databases.borrow(storage) as con:
        _create_views(con, storage, record, previous)
        # Rows with equal keys get distinct ids from their occurrence numbers. Only the parts in
        # which such a number changes are rewritten.
        tasks = (
            (storage, record.table, record.parts[part], numbers, key_column)
            for part, numbers in _changed_numbers(con, is_unique=bool(key_column))
        )
        renumbered = {part.origin: part for part in parallel_map(_renumber_part, tasks)}
        parts = tuple(renumbered.get(part.origin, part) for part in record.parts)
        record = replace(record, parts=parts)
        if previous is None:
            return record

        if renumbered:  # The views must read the rewritten files.
            _create_views(con, storage, record, previous)
        # A sample may have moved if it is in both a newly written part and a replaced one.
        query = "SELECT DISTINCT w.part, r.part FROM written w JOIN replaced r USING (sample_id)"
        part_pairs = con.execute(query).fetchall()

    # Each pair is (name of the new part, name of the old part).
    origins = [(parts[new].origin, previous.parts[old].origin) for new, old in part_pairs]
    return add_moves(record, previous, origins)


def number_in_order(rows: list[Row], key_column: str = "") -> None:
    """Give rows with equal keys distinct ids by numbering them in list order, in place.

    This is the in-memory form of `assign_ids`, for a few rows without a previous version.
    """
    seen: Counter[str] = Counter()
    for row in rows:
        _set_occurrence(row, seen[row["key"]], key_column)
        seen[row["key"]] += 1


def _create_views(
    con: duckdb.DuckDBPyConnection,
    storage: Storage,
    record: TableRecord,
    previous: TableRecord | None,
) -> None:
    """Create the SQL views ``written``, ``unchanged`` and ``replaced`` over a table's parts.

    They contain the rows of parts that are only in ``record``, in both versions, and only in
    ``previous``, respectively.
    """
    new_parts = _numbers_by_path(record)
    old_parts = _numbers_by_path(previous) if previous else {}
    views = {
        "written": {path: part for path, part in new_parts.items() if path not in old_parts},
        "unchanged": {path: part for path, part in new_parts.items() if path in old_parts},
        "replaced": {path: part for path, part in old_parts.items() if path not in new_parts},
    }
    for name, parts in views.items():
        # A view without files still needs the types of the columns.
        files = scan_files(storage, parts or [record.path(0)])
        # DuckDB's 0-based `file_index` looks up the part's number in a 1-based SQL list.
        part_number_sql = f"({list(parts.values())}::INTEGER[])[file_index::BIGINT + 1]"
        rows = _ROWS.format(part=part_number_sql, files=files)
        con.execute(f"CREATE OR REPLACE VIEW {name} AS {rows} WHERE {bool(parts)}")


def _numbers_by_path(record: TableRecord) -> Mapping[str, int]:
    """Map the file path of each part of a table to the part's number."""
    return {record.path(number): number for number in range(len(record.parts))}


def _changed_numbers(
    con: duckdb.DuckDBPyConnection, *, is_unique: bool
) -> Iterator[tuple[int, pa.Table]]:
    """Number the rows with equal keys, and yield the numbers that differ from the stored ones.

    Args:
        con: A connection with the views of `_create_views`.
        is_unique: Whether only occurrence 0 of a key is valid, so that some row must get it.

    Yields:
        A part number, and a table with the ``row`` in this part and its new occurrence ``number``.
    """
    [(num_repeated,)] = con.execute(_FIND_REPEATED_KEYS).fetchall()
    if not num_repeated:
        return

    # New rows inherit the numbers of old rows, matched by fewer columns in each pass. Rows without
    # a match then get unused numbers.
    con.execute(_COLLECT_EQUAL_KEYS)  # Creates `old_rows`, `new_rows` and the result, `numbered`.
    for columns, allows_deletions in _MATCHES:
        if not con.execute("FROM old_rows LIMIT 1").fetchall():
            break
        con.execute(_MATCH_ROWS.format(columns=columns, allows_deletions=allows_deletions))
    con.execute(_NUMBER_NEW_ROWS)
    if is_unique:
        con.execute(_PROMOTE_LOWEST)  # The lowest number of each key becomes 0.

    # The order lets DuckDB skip the rows of all other parts in the loop.
    con.execute("CREATE TABLE changes AS FROM numbered WHERE number <> stored ORDER BY part")
    for (part,) in con.execute("SELECT DISTINCT part FROM changes").fetchall():
        query = f"SELECT row, number FROM changes WHERE part = {part} ORDER BY row"
        yield part, con.sql(query).to_arrow_table()


def _renumber_part(
    storage: Storage, table: str, part: Part, numbers: pa.Table, key_column: str
) -> Part:
    """Rewrite a part of `samples` with new occurrence numbers and ids, and return the new part.

    The occurrence numbers 0, 1, ... distinguish rows with the same key.

    ``numbers`` has the position (``row``) and the new occurrence (``number``) of each changed row.
    """
    old_path = f"{table}/{part.file}"
    rows = storage.read_table(old_path)
    # The rows' input digests are in a separate file, and must follow the rows' new order.
    inputs = read_row_inputs(storage, old_path)
    for name in ROW_INPUTS.names:
        rows = rows.append_column(name, inputs[name])

    changed = rows.take(numbers["row"]).to_pylist()
    for row, number in zip(changed, numbers["number"].to_pylist(), strict=True):
        _set_occurrence(row, number, key_column)
    unchanged = rows.filter(other_rows(len(rows), numbers["row"].to_numpy()))
    rows = pa.concat_tables([unchanged, pa.Table.from_pylist(changed, rows.schema)])
    rows = rows.sort_by("sample_id")

    # The new file has the part's stable name (`origin`) and a new hash, so the old file stays.
    file = part_file(part.origin, digest(part.version, str(numbers.to_pydict())))
    path = f"{table}/{file}"
    content_version = part_version(storage.write_part(path, rows, SAMPLES, "sample_id"), rows)
    num_failed = count_failed(rows)
    write_row_inputs(
        storage, path, rows, {"version": content_version, "num_failed": str(num_failed)}
    )
    return replace(part, file=file, version=content_version, num_failed=num_failed)


def _set_occurrence(row: Row, number: int, key_column: str) -> None:
    """Make a row the occurrence ``number`` of its key (0 is the first), and update its id.

    Values of a ``key_column`` must be unique, so all later occurrences get an error.
    """
    row["occurrence"] = number or None
    row["sample_id"] = sample_id(row["source"], row["key"], number)
    if not key_column:
        return

    # Clear the error of an earlier numbering, because the row may now be the first with its key.
    if row["error"] and row["error"]["type"] == REPEATED_KEY:
        row["error"] = None
    if number and not row["error"]:
        message = (
            f"{row['table_row'] or row['uri']}: another row has the `{key_column}` "
            f"{row['key'][:100]!r}: make the values unique, or remove `key_column`"
        )
        row["error"] = failure("index", REPEATED_KEY, message)
