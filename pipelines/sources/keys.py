"""The key of a sample, which identifies it wherever its row is.

The id of a sample is a hash of its source's name and its key. Scores, answers of models, labels and
random choices belong to the id, so the key must not change when a table is edited. It is the first
of these that exists:

1. the value of the source's ``key_column``;
2. the path or URL of the media;
3. a hash of the media that the row contains.

Only a row that cannot be read keeps its position as its key. `occurrences` separates rows with
equal keys.
"""

import hashlib
import json
from typing import Any

from nextscale.infra.schema import digest, sample_id
from nextscale.pipelines.sources.source import Row, Source, failure

HASH_KEY_CHARS = 32
MAX_KEY_CHARS = 2048  # Longer names, such as data URIs, are replaced by their hash.
NO_KEY = "no_key"


def table_sample(source: Source, table: str, position: int | str, **values: Any) -> Row:
    """Return a row of `samples` for a row of a table. Its key is its position until `set_key`.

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
    """Identify a row by its media, or by the path or URL that it contains instead of them."""
    if isinstance(content, bytes):
        row["content_hash"] = hashlib.sha256(content).hexdigest()
        key = row["content_hash"][:HASH_KEY_CHARS]
    else:
        key = content
    if not source.key_column:
        set_key(row, key)
    elif not row.get("content_hash"):
        # `forget` must recognise the path or URL, also when it appears with another key.
        row["content_hash"] = digest(source.name, key)


def identify_by_column(source: Source, row: Row) -> None:
    """Identify a row by the source's ``key_column``. A row without a usable value fails."""
    fields = json.loads(row.get("metadata") or "{}")
    key = parse_key(fields.get(source.key_column))
    if key is not None:
        set_key(row, source.modality.sample_key(source, key, row))
    elif not row.get("error"):
        row["error"] = failure("index", NO_KEY, _explain_missing_key(source, row, fields))


def parse_key(value: Any) -> str | None:
    """Return a text or a whole number as a key, and None for any other value."""
    # pandas converts a column of integers to floats as soon as one value is missing.
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        value = int(value)
    if type(value) in (int, str) and str(value).strip():
        return str(value)
    return None


def _explain_missing_key(source: Source, row: Row, fields: dict[str, Any]) -> str:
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
