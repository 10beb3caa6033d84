"""Give the tokens and features of formats up to 10 the keys of their images.

Those formats found an image through the fingerprint of its part, which identifies a stored part of
documents. Only the small files with the digests of rows are written again.
"""

from collections.abc import Iterator

import pyarrow as pa

from nextscale.infra.store.part_files import SUFFIX
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.image_keys import IMAGE_KEYS, compute_keys
from nextscale.infra.tables.migrations.dropout import ParallelMap
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import (
    load_record,
    load_variants,
    load_versions,
    part_fingerprint,
)


def store_image_keys(storage: Storage, parallel_map: ParallelMap) -> None:
    """Add the keys to each part whose documents still exist. The others lose only their reuse."""
    tables = [
        kind.of(name) for kind in (Tables.FEATURES, Tables.TOKENS) for name in storage.names(kind)
    ]
    tasks = (
        (storage, path, documents)
        for table in tables
        for path, documents in dict(_pair_parts(storage, table)).items()
    )
    list(parallel_map(_add_keys, tasks))


def _pair_parts(storage: Storage, table: str) -> Iterator[tuple[str, str]]:
    """Yield the path of each part of a table, with that of the documents that it comes from."""
    for record in filter(None, [load_record(storage, table), *load_variants(storage, table)]):
        documents = {
            part_fingerprint(record.row_spec, record.row_filter, part.origin, [part.version]): path
            for name in filter(Tables.DOCUMENTS.includes, record.inputs)
            for version in load_versions(storage, name).values()
            for part, path in zip(version.parts, version.paths(), strict=True)
        }
        for part, path in zip(record.parts, record.paths(), strict=True):
            if part.fingerprint in documents:
                yield path, documents[part.fingerprint]


def _add_keys(storage: Storage, path: str, documents: str) -> None:
    digests_path = f"{path.removesuffix(SUFFIX)}.rows"
    digests = pa.ipc.open_stream(storage.read(digests_path)).read_all()
    if IMAGE_KEYS.name in digests.column_names:
        return
    keys = compute_keys(storage, documents, path, storage.read_table(path, ["doc_id", "error"]))
    digests = digests.append_column(IMAGE_KEYS, keys)
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, digests.schema) as stream:
        stream.write_table(digests)
    storage.write(digests_path, sink.getvalue().to_pybytes())
