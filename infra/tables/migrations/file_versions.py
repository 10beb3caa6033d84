"""Up to format 10, the version of a part was a hash of its file, and not of its rows.

No migration replaces these versions, because the fingerprints of all later tables contain them.
Instead, a part that is computed again with the same rows keeps its earlier version.
"""

from collections.abc import Callable

import pyarrow as pa

from nextscale.infra.store.row_digest import OF_ROWS, digest_rows
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, TableRecord


def list_file_versions(record: TableRecord | None) -> dict[str, Part]:
    """Return the parts of a table whose versions are not derived from rows, by their origin."""
    parts = record.parts if record else ()
    return {part.origin: part for part in parts if not part.version.endswith(OF_ROWS)}


def has_rows(
    storage: Storage,
    table: str,
    part: Part,
    rows: pa.Table,
    has_same_inputs: Callable[[str], bool] = lambda path: True,
) -> bool:
    """Return whether a stored part with the version of a file has these rows, in this order.

    ``has_same_inputs`` gets the path of the part. The file is only read if it returns True.
    """
    if not part.version or part.version.endswith(OF_ROWS) or part.num_rows != len(rows):
        return False
    path = f"{table}/{part.file}"
    try:
        return has_same_inputs(path) and digest_rows(storage.read_table(path)) == digest_rows(rows)
    except FileNotFoundError, pa.ArrowInvalid:  # The new part replaces a missing or damaged one.
        return False
