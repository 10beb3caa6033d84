"""Choose the key that identifies a sample, independently of its position in the source.

A sample's id is a hash of its source's name and its key. Scores, model answers, labels and random
choices are tied to the id, so the key must not change when a table is edited. The key is the first
available value in this list:

1. the value of the source's ``key_column``;
2. the resolved path or the URL of the media;
3. a hash of the media that the row contains. If they name further files, as a conversation names
   its images, the hash also covers the folder of the table.

Only a row that cannot be read keeps its position as its key. `occurrences` separates rows with
equal keys.
"""

import json
import posixpath
from typing import Any

from nextscale.infra.schema import PATH_HASH_PREFIX, digest, hash_file, sample_id
from nextscale.pipelines.sources.records import (
    Row,
    failure,
)
from nextscale.pipelines.sources.source import Source

HASH_KEY_CHARS = 32
MAX_KEY_CHARS = 2048  # Longer names, such as data URIs, are replaced by their hash.
NO_KEY = "no_key"


def table_sample(source: Source, table: str, position: int | str, **values: Any) -> Row:
    """Create a row of `samples` for a row of an input table, with its position as a temporary key.

    Args:
        source: The source of the table.
        table: The table's file, relative to the source.
        position: The number of the row, or the first byte of its line.
        values: Other columns of `samples`. The default ``uri`` is the table.
    """
    table_row = f"{table}#{position}"
    row = {"source": source.name, "media": source.media, "uri": table, "table_row": table_row}
    set_key(row, table_row)
    return row | values


def set_key(row: Row, key: str) -> None:
    """Set the key of a row of `samples`, and the id that follows from it."""
    if len(key) > MAX_KEY_CHARS:
        key = digest(key)
    row["key"] = key
    row["sample_id"] = sample_id(row["source"], key)


def identify_by_content(source: Source, row: Row, content: bytes | str) -> None:
    """Derive a sample's key from its content, and update the row in place.

    Args:
        source: The sample's source. If it has a ``key_column``, only ``content_hash`` is set.
        row: The sample's row.
        content: Bytes, which are hashed, or a resolved path or a URL, which is used as it is.
    """
    if isinstance(content, str):
        key = content
    elif source.modality.names_files(content):
        # In another folder, the same names mean other files.
        key = digest(posixpath.dirname(row["uri"]), hash_file(content))
    else:
        row["content_hash"] = hash_file(content)
        key = row["content_hash"][:HASH_KEY_CHARS]

    if not source.key_column:
        set_key(row, key)
    elif not row.get("content_hash"):
        # A takedown must recognise the path or URL even if it reappears under another key.
        row["content_hash"] = PATH_HASH_PREFIX + digest(source.name, key)


def identify_by_column(source: Source, row: Row) -> None:
    """Identify a row by the source's ``key_column``. A row without a usable value fails."""
    fields = json.loads(row.get("metadata") or "{}")
    key = parse_key(fields.get(source.key_column))
    if key is not None:
        set_key(row, source.modality.sample_key(source, key, row))
    elif not row.get("error"):
        row["error"] = failure("index", NO_KEY, _explain_missing_key(source, row, fields))


def parse_key(value: Any) -> str | None:
    """Convert a non-blank string or a whole number to a key. Return None for other values."""
    # pandas converts a column of integers to floats as soon as one value is missing.
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        value = int(value)
    if type(value) in (int, str) and str(value).strip():
        return str(value)
    return None


def _explain_missing_key(source: Source, row: Row, fields: dict[str, Any]) -> str:
    """Return the error message for a row whose metadata ``fields`` lack a valid key."""
    name = source.key_column
    if name in fields:
        value = json.dumps(fields[name])[:50]
        return f"`{name}` is {value} in {row['key']}: a key must be a text or a whole number"
    usable = [field for field, value in fields.items() if parse_key(value) is not None]
    alternative = f", or set it to one of {', '.join(usable)[:100]}" if usable else ""
    return (
        f"{row['key']} has no metadata `{name}`: remove `key_column` to identify rows by their "
        f"URL, path or content{alternative}"
    )


def sample_row(source: Source, key: str, uri: str, **values: Any) -> Row:
    """Create a row of the table `samples`.

    Args:
        source: The source that contains the sample.
        key: The string that identifies the sample in its source. The id is derived from it.
        uri: The file that contains the sample, relative to the source.
        values: Further columns. Omitted columns are stored as null.
    """
    return {
        "sample_id": sample_id(source.name, key),
        "source": source.name,
        "key": key,
        "uri": uri,
        "media": source.media,
        **values,
    }
