"""Find the documents of samples by the column ``sample_ids`` of documents, tokens and packs.

Tokens and packs may outlive all other rows of a sample, for example with `pack.outdated: keep`.
"""

import logging
from collections.abc import Iterable
from itertools import chain
from typing import Any

import duckdb

from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.pipelines.engine.id_search import Ids, read_matches
from nextscale.pipelines.phases.pack.packed_versions import VERSIONS, block_name_of

logger = logging.getLogger(__name__)


def find_documents(storage: Storage, samples: Iterable[str]) -> frozenset[str]:
    """Return the ids of the stored or packed documents that contain one of these samples."""
    return frozenset(_read_matching(storage, [Tables.DOCUMENTS], frozenset(samples), "doc_id"))


def find_samples_in_documents(storage: Storage, samples: Iterable[str]) -> frozenset[str]:
    """Return the given sample ids that any documents, tokens or packs contain."""
    wanted = frozenset(samples)
    lists = _read_matching(storage, [Tables.DOCUMENTS, Tables.TOKENS], wanted, "sample_ids")
    return wanted.intersection(chain.from_iterable(lists))


def list_packed_sources(storage: Storage) -> set[str]:
    """Return the sources of all packed documents, even if their tables were deleted."""
    # Packs store their sample ids in one file per block, whose name is `<source>.<part>`.
    return {block_name_of(path).rpartition(".")[0] for path in _list_packed_versions(storage)}


def warn_about_unknown_samples(con: duckdb.DuckDBPyConnection, storage: Storage) -> None:
    """Warn about packed samples that the view `samples` lacks, because --where cannot see them."""
    files = _list_packed_versions(storage)
    if not files:
        return
    [(num_unknown,)] = con.sql(f"""
        SELECT count(DISTINCT sample_id)
        FROM (SELECT unnest(sample_ids) AS sample_id FROM {scan_files(storage, files)})
        ANTI JOIN samples USING (sample_id)
    """).fetchall()
    if num_unknown:
        logger.warning(
            f"note: --where cannot test {num_unknown:,} packed samples, because they have left all "
            "versions of `samples`. To remove any of them, list their ids or keys in --ids FILE"
        )


def _read_matching(
    storage: Storage, kinds: list[Tables], samples: frozenset[str], column: str
) -> list[Any]:
    """Read ``column`` for every document that contains one of the samples.

    The search covers all packs, and all tables of the given kinds.
    """
    if not samples:
        return []
    files = []
    for kind in kinds:
        files += own_parquet_files(storage, kind)
    files += _list_packed_versions(storage)
    rows = read_matches(storage, files, {"sample_ids": Ids(samples)}, [column])
    return [row[column] for row in rows]


def _list_packed_versions(storage: Storage) -> list[str]:
    """List the files in which packs record the version and the sample ids of their documents."""
    files = own_parquet_files(storage, Tables.PACKS)
    return [path for path in files if path.split("/")[-2] == VERSIONS]
