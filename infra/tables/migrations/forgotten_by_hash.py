"""Format 10 has called a sample forgotten if only its perceptual hash was on the takedown list."""

import pyarrow.compute as pc

from nextscale.infra.schema import CONTENT_HASHES, FORGOTTEN
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.migrations.dropout import ParallelMap
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_versions


def reread_forgotten(storage: Storage, parallel_map: ParallelMap) -> None:
    """Let the next run read such samples again, which then holds them as uncertain copies.

    Their rows fail before any operator, so no network runs.
    """
    if not forgotten.list_images(storage).images:
        return
    paths: set[str] = set()
    for source in storage.names(Tables.SCORES):
        for group in storage.names(Tables.SCORES.of(source)):
            for record in load_versions(storage, Tables.SCORES.of(source, group)).values():
                columns = (name for name, *_ in record.metadata.get("columns", ()))
                if CONTENT_HASHES.name in columns:
                    pairs = zip(record.parts, record.paths(), strict=True)
                    paths.update(path for part, path in pairs if part.num_failed)
    found = parallel_map(_list_forgotten, ((storage, path) for path in sorted(paths)))
    ids = {id_ for part_ids in found for id_ in part_ids}
    if ids:  # A repeated call writes the same file.
        forgotten.add(storage, (), reread=ids)


def _list_forgotten(storage: Storage, path: str) -> list[str]:
    rows = storage.read_table(path, ["sample_id", "error"])
    is_forgotten = pc.equal(pc.struct_field(rows["error"], "type"), FORGOTTEN)
    return list(rows.filter(is_forgotten)["sample_id"].to_pylist())
