"""Find the documents of samples by the column ``sample_ids`` of documents, tokens and packs.

Tokens and packs may outlive all other rows of a sample, for example with `pack.outdated: keep`.
"""

from collections.abc import Iterable

from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.exports import list_exports, list_shard_lists
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.engine.id_search import Ids, read_matches
from nextscale.pipelines.stages.pack.packed_versions import block_name_of
from nextscale.tools.forget.stored import list_document_files


def find_documents(storage: Storage, samples: Iterable[str]) -> frozenset[str]:
    """Return the ids of the stored or packed documents that contain one of these samples."""
    files = _list_files(storage, Tables.DOCUMENTS, Tables.PACKS)
    rows = read_matches(storage, files, {"sample_ids": Ids(frozenset(samples))}, ["doc_id"])
    return frozenset(row["doc_id"] for row in rows)


def find_copied_samples(storage: Storage, samples: Iterable[str]) -> frozenset[str]:
    """Return the given sample ids that any documents, tokens, packs or exports contain."""
    wanted = Ids(frozenset(samples))
    files = _list_files(storage, Tables.DOCUMENTS, Tables.TOKENS, Tables.PACKS)
    ids = set()
    for row in read_matches(storage, files, {"sample_ids": wanted}, ["sample_ids"]):
        ids.update(row["sample_ids"])
    for export in list_exports(storage):
        rows = read_matches(export, list_shard_lists(export), {"sample_id": wanted}, ["sample_id"])
        ids.update(row["sample_id"] for row in rows)
    return wanted.values & ids


def list_packed_sources(storage: Storage) -> set[str]:
    """Return the sources of all packed documents, even if their tables were deleted."""
    # Packs store their sample ids in one file per block, whose name is `<source>.<part>`.
    return {block_name_of(path).rpartition(".")[0] for path in _list_files(storage, Tables.PACKS)}


def _list_files(storage: Storage, *kinds: Tables) -> list[str]:
    tables = catalog.table_paths(storage, set(kinds))
    return [path for table in tables for path in list_document_files(storage, table)]
