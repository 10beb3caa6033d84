"""Find tokenized or packed documents that no stored version of the documents contains.

Their samples may have left all tables, so that a request cannot select them any more.
"""

import duckdb

from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import TableRecord, load_versions
from nextscale.pipelines.phases.curate.inputs import DocumentInput
from nextscale.pipelines.phases.pack.purge_packs import pack_folders


def find_orphans(con: duckdb.DuckDBPyConnection, storage: Storage) -> frozenset[str]:
    """Return their ids. Reads no files if the records show that all documents are still stored."""
    known = _made_from_stored_documents(storage)
    packs = catalog.table_paths(storage, {Tables.PACKS})
    folders = {folder for table in packs for folder in pack_folders(storage, table)} - known
    files = [path for path in own_parquet_files(storage, Tables.TOKENS) if path not in known]
    files += [path for folder in folders for path in own_parquet_files(storage, f"{folder}/plan")]
    if not files:
        return frozenset()
    sql = f"SELECT DISTINCT doc_id FROM {scan_files(storage, files, by_name=True)} AS used"
    stored = set(own_parquet_files(storage, Tables.DOCUMENTS))
    if documents := sorted(path for path in stored if without_media(path) not in stored):
        sql += f" ANTI JOIN {scan_files(storage, documents, by_name=True)} AS kept USING (doc_id)"
    return frozenset(id_ for (id_,) in con.execute(sql).fetchall() if id_ is not None)


def _made_from_stored_documents(storage: Storage) -> set[str]:
    """Return files of tokens and folders of packs whose inputs are all stored."""
    inputs = {
        DocumentInput(record).part(number)
        for record in _all_versions(storage, Tables.DOCUMENTS)
        for number in range(len(record.parts))
    }
    tokens = _all_versions(storage, Tables.TOKENS)
    specs = {record.row_spec for record in tokens}
    fingerprints = {part.fingerprint(spec) for part in inputs for spec in specs}
    known, versions = set[str](), set[str]()
    for record in tokens:
        files = [f"{record.table}/{p.file}" for p in record.parts if p.fingerprint in fingerprints]
        known.update(files)
        if len(files) == len(record.parts):
            versions.add(record.version)
    for record in _all_versions(storage, Tables.PACKS):
        used = {version for c in record.metadata["components"] for version in c["versions"]}
        if used <= versions and not record.metadata.get("num_outdated"):
            known.update(f"{record.table}/{part.file.partition('/')[0]}" for part in record.parts)
    return known


def _all_versions(storage: Storage, kind: Tables) -> list[TableRecord]:
    tables = catalog.table_paths(storage, {kind})
    return [record for table in tables for record in load_versions(storage, table).values()]
