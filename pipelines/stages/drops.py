"""Extend each override `drop` from the named sample to its image, under any name.

The table ``dropped/<dataset>`` remembers what each dropped sample has shown, for as long as its
override exists. It also lists the *copies*: the other samples with this content or image.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import duckdb
import pyarrow as pa

from nextscale.infra.schema import CONTENT_HASHES, PATH_HASH_PREFIX, digest
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DROPPED
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, fingerprint, hide_table, load_record
from nextscale.pipelines.decisions.columns import ScoredPart, has_override_sql
from nextscale.pipelines.decisions.copies import (
    HASHED,
    find_copies,
    open_images,
    register_images,
    select_hashed,
)
from nextscale.pipelines.decisions.decide import COPIES
from nextscale.pipelines.engine.id_search import Ids, find_rows
from nextscale.pipelines.engine.whole_table import DriverTable, write_rows
from nextscale.pipelines.stages.context import Run, Scored
from nextscale.pipelines.stages.index_sources.overrides import find_dropped, list_drops
from nextscale.pipelines.stages.settings import FilterSettings

# A clip that is cut differently is a copy if its middle lies in the dropped span.
_SAME_CONTENT = """
    SELECT sample_id
    FROM (SELECT *, coalesce((start_s + end_s) / 2, start_s, 0) AS middle_s FROM contents) AS copies
    SEMI JOIN originals ON copies.content_hash = originals.content_hash
        AND middle_s >= coalesce(originals.start_s, 0)
        AND middle_s < coalesce(originals.end_s, 'inf')
"""


def follow_drops(run: Run[FilterSettings], scored: Scored) -> TableRecord | None:
    """Update the table of dropped images, and return its record if it lists any copies."""
    recipe = run.recipe
    table = Tables.DROPPED.of(recipe.dataset)
    if not any(record.row_filter.amended_for for record in scored.samples):
        return None
    names = list_drops(recipe)
    if not names:
        if run.steps and not run.is_dry:
            hide_table(recipe.storage, table)
        return None

    # The hash of one image does not describe an edit, or a whole clip.
    has_own_hash = recipe.modality.example == "image"
    hashed = [
        record
        for record in select_hashed(record for item in scored.parts for record in item.groups)
        if has_own_hash or "frame_changes" in score_names(record)
    ]
    inputs = {record.table: record for record in (*scored.samples, *scored.contents, *hashed)}
    record = run.update(
        DroppedTable(table, {}, tuple(inputs.values()), recipe, names, scored, tuple(hashed))
    )
    return record if record.metadata.get(COPIES) else None


@dataclass(frozen=True)
class DroppedTable(DriverTable):
    """The table ``dropped/<dataset>``."""

    recipe: FilterSettings
    names: frozenset[str]  # The keys and ids that overrides drop.
    scored: Scored
    hashed: tuple[TableRecord, ...]  # The score tables whose hashes describe whole samples.

    @cached_property
    def fingerprint(self) -> str:
        return digest(fingerprint(self.row_spec, self.inputs), *sorted(self.names))

    def write(self, storage: Storage) -> TableRecord:
        parts = self.scored.parts
        scores = (scan(storage, record) for record in self.scored.contents if record.parts)
        whole = f"sample_id, unnest({CONTENT_HASHES.name}[1])"
        contents = " UNION ALL ".join(f"SELECT {whole} FROM {rows}" for rows in scores)
        with databases.borrow(storage, *databases.machine_limits()) as con:
            con.execute(f"""
                CREATE TEMP VIEW contents AS FROM ({contents})
                WHERE NOT starts_with(content_hash, '{PATH_HASH_PREFIX}')
            """)
            originals = self._list_originals(con, storage)
            con.register("found", pa.table({"sample_id": self._find_copies(con, originals)}))
            is_decided = (has_override_sql(storage, parts, value) for value in ("keep", "drop"))
            copies = con.sql(
                f"SELECT DISTINCT sample_id FROM found WHERE NOT ({' OR '.join(is_decided)}) "
                "ORDER BY ALL"
            ).to_arrow_table()

        entries = enumerate([*originals.to_pylist(), *copies.to_pylist()])
        rows = pa.Table.from_pylist([row | {"entry": f"{n:09d}"} for n, row in entries], DROPPED)
        # The rows also depend on the earlier version of the table.
        version = digest(self.fingerprint, repr(rows.to_pylist()))
        record = write_rows(storage, self.table, version, rows)
        ids = frozenset(copies["sample_id"].to_pylist())
        metadata = {COPIES: dict(_digest_by_origin(storage, parts, ids))}
        return replace(record, fingerprint=self.fingerprint, metadata=metadata)

    def _list_originals(self, con: duckdb.DuckDBPyConnection, storage: Storage) -> pa.Table:
        """Return what the samples of the drops show now, and what they have shown before."""
        parts = self.scored.parts
        named = find_dropped(self.recipe, self.scored.samples, self.names)
        images = open_images(storage, self.hashed)
        columns = {"sample_id": list(named.values()), "name_hash": list(map(digest, named))}
        con.register("named", pa.table(columns, pa.schema(map(DROPPED.field, columns))))
        rows = con.sql(f"""
            SELECT DISTINCT * FROM named JOIN contents USING (sample_id)
            LEFT JOIN ({images.rows}) USING (sample_id)
            WHERE {has_override_sql(storage, parts, "drop")} ORDER BY ALL
        """).to_arrow_table()
        signatures = images.read_signatures(frozenset(named.values()))
        current = [
            row | {"appearance": signatures.get(row["sample_id"])} for row in rows.to_pylist()
        ]

        old = load_record(storage, self.table)
        earlier: list[dict[str, Any]] = []
        if old is not None and old.parts:
            con.register("names", pa.table({"name_hash": list(map(digest, self.names))}))
            query = f"""
                FROM {scan(storage, old)} SEMI JOIN names USING (name_hash)
                WHERE NOT {has_override_sql(storage, parts, "keep")}
            """
            earlier = con.sql(query).to_arrow_table().to_pylist()
        by_content = {
            (row["name_hash"], row["content_hash"], row["start_s"]): row
            for row in (*earlier, *current)
        }
        return pa.Table.from_pylist(list(by_content.values()), DROPPED)

    def _find_copies(self, con: duckdb.DuckDBPyConnection, originals: pa.Table) -> pa.Array:
        """Return the ids of the samples that have the content or the image of an original."""
        con.register("originals", originals)
        ids = [id_ for (id_,) in con.execute(_SAME_CONTENT).fetchall()]
        # A sample may have shown several images, so their numbers identify them.
        numbers = pa.array(map(str, range(len(originals))), pa.string())
        hashed = pa.table([numbers, originals["phash"], originals["appearance"]], HASHED)
        wanted = register_images(con, "dropped_images", hashed)
        searched = open_images(self.recipe.storage, self.hashed)
        ids += (id_ for _, id_ in find_copies(con, wanted, searched))
        return pa.array(ids, pa.string())


def _digest_by_origin(
    storage: Storage, parts: tuple[ScoredPart, ...], ids: frozenset[str]
) -> Iterator[tuple[str, str]]:
    """Yield the name of each part that has some of the samples, with a hash of their ids."""
    origins: Mapping[str, str] = {
        part.place.samples.path(part.place.part): part.place.origin for part in parts
    }
    for path, rows in find_rows(storage, list(origins), {"sample_id": Ids(ids)}).items():
        found = storage.read_rows(path, rows.tolist(), ["sample_id"])["sample_id"]
        yield origins[path], digest(*found.to_pylist())
