"""Extend a takedown from the requested samples to their content, and to all samples that have it.

The view `contents` says what a sample contains, in the same way for all modalities. A sample that
contains a whole requested sample is an *identical* copy, such as a conversation about a requested
photograph. A sample that only has one file of it is *related*, such as a page with the same logo.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import pyarrow as pa

from nextscale.infra.schema import CONTENT_HASHES, PATH_HASH_PREFIX, Content
from nextscale.infra.sql.queries import quote
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.engine.id_search import Ids, Rows, find_rows
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.stored_sources import load_samples
from nextscale.tools.forget.stored import READ_NOW, Stored

_FIND_CONTENTS = """
    SELECT DISTINCT sample_id, content_hash, start_s, end_s, is_whole, is_current, is_read
    FROM stored_contents WHERE sample_id IN (FROM ids)
"""
_FIND_HOLDERS = """
    SELECT DISTINCT sample_id, wanted.number, is_whole, is_current, is_read
    FROM stored_contents AS held JOIN wanted USING (content_hash)
    WHERE coalesce(held.start_s, 0) < coalesce(wanted.end_s, 'inf')
        AND coalesce(wanted.start_s, 0) < coalesce(held.end_s, 'inf')
"""


class Holding(NamedTuple):
    """The fact that a sample contains some content, or has contained it."""

    sample_id: str
    content: Content
    is_whole: bool  # Whether the content is the whole sample, and not one of its files.
    is_current: bool
    is_read: bool  # Whether the hash was computed when the sample was read, and not before.

    @property
    def is_path(self) -> bool:
        """Whether the hash only stands for a path or URL, and therefore finds no copies."""
        return self.content.content_hash.startswith(PATH_HASH_PREFIX)


def find_contents(stored: Stored, ids: Iterable[str]) -> dict[str, list[Holding]]:
    """Return all that the samples with these ids contain or have contained, by id."""
    holdings: dict[str, list[Holding]] = {}
    for id_, *content, is_whole, is_current, is_read in stored.select_rows(_FIND_CONTENTS, ids=ids):
        holding = Holding(id_, Content(*content), is_whole, is_current, is_read)
        holdings.setdefault(id_, []).append(holding)
    return holdings


def read_contents(stored: Stored, sources: Sequence[Source], ids: frozenset[str]) -> None:
    """Hash the media of these samples of the ``sources``, and add them to ``stored_contents``."""
    storage = stored.storage
    for source in sources:
        samples = load_record(storage, Tables.SAMPLES.of(source.name))
        found = find_rows(storage, samples.paths() if samples else (), {"sample_id": Ids(ids)})
        tasks = ((storage, source, path, rows) for path, rows in found.items())
        for hashed in parallel_map(_hash_rows, tasks):
            stored.con.register("hashed", hashed)
            stored.con.execute(f"""
                INSERT INTO {READ_NOW} BY NAME
                SELECT source, sample_id, unnest(hashes, recursive := true),
                    generate_subscripts(hashes, 1) = 1 AS is_whole,
                    true AS is_read, true AS is_current
                FROM hashed
            """)


def _hash_rows(storage: Storage, source: Source, path: str, rows: Rows) -> pa.Table:
    """Return the source, id and content ``hashes`` for some rows of a part of the samples."""
    tables = []
    for loaded in load_samples(source, storage.read_rows(path, rows.tolist())):
        hashes = pa.array(source.modality.hash_contents(source, loaded), CONTENT_HASHES.type)
        tables.append(loaded.select(["source", "sample_id"]).append_column("hashes", hashes))
    return pa.concat_tables(tables)


def present_contents(holdings: list[Holding]) -> list[Holding]:
    """Return what one sample contains now, or all that it has contained if that is unknown."""
    if not any(holding.is_current and holding.is_read for holding in holdings):
        return holdings
    return [holding for holding in holdings if holding.is_current]


def replaced_contents(holdings: list[Holding]) -> list[Holding]:
    """Return what one sample contained before its files were replaced."""
    present = {holding.content for holding in present_contents(holdings)}
    return [holding for holding in holdings if holding.content not in present]


def find_holders(stored: Stored, contents: Iterable[Content]) -> list[Holding]:
    """Return which samples contain or have contained these contents. Clips only need to overlap."""
    wanted = list(set(contents))
    table = pa.Table.from_struct_array(pa.array(wanted, CONTENT_HASHES.type.value_type))
    numbers = pa.array(range(len(wanted)), pa.int64())
    stored.con.register("wanted", table.append_column("number", numbers))
    return [
        Holding(id_, wanted[number], is_whole, is_current, is_read)
        for id_, number, is_whole, is_current, is_read in stored.select_rows(_FIND_HOLDERS)
    ]


def find_near_duplicates(stored: Stored, ids: frozenset[str]) -> frozenset[str]:
    """Return the ids of other samples that deduplication has grouped with these."""
    views = "SELECT view_name FROM duckdb_views() WHERE starts_with(view_name, 'duplicates_')"
    members: set[str] = set()
    for view in map(quote, stored.select(views)):
        groups = f"SELECT dataset, duplicate_group FROM {view} WHERE sample_id IN (FROM ids)"
        sql = f"SELECT sample_id FROM {view} SEMI JOIN ({groups}) USING (dataset, duplicate_group)"
        members |= stored.select(sql, ids=ids)
    return frozenset(members - ids)
