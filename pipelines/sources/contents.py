"""Give every sample its content hashes, and reject the content that a takedown has removed.

This is the only place that decides what a sample contains. It runs once for each sample, when the
first table of scores loads it. The view `contents` shows the result.
"""

import pyarrow as pa

from nextscale.infra.schema import CONTENT_HASHES
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.pipelines.sources.source import Source

VERSION = 1  # Increase it when `Modality.hash_contents` changes, so that samples are read again.


def identify_contents(storage: Storage, source: Source, rows: pa.Table) -> pa.Table:
    """Append `CONTENT_HASHES` to loaded samples. A forgotten sample gets an error instead.

    Args:
        storage: The workspace, which has the takedown list.
        source: The source that contains the samples.
        rows: The result of `read_media`.
    """
    contents = source.modality.hash_contents(source, rows)
    rows = rows.append_column(CONTENT_HASHES.name, pa.array(contents, CONTENT_HASHES.type))
    is_forgotten = forgotten.are_listed(storage, contents)
    if not any(is_forgotten):
        return rows

    for name in (*source.modality.loaded.names, CONTENT_HASHES.name, "error"):
        replacement = forgotten.ERROR if name == "error" else None
        pairs = zip(rows[name].to_pylist(), is_forgotten, strict=True)
        values = [replacement if is_listed else value for value, is_listed in pairs]
        column = pa.array(values, rows[name].type)
        rows = rows.set_column(rows.column_names.index(name), name, column)
    return rows
