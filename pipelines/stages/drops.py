"""Remember what the sample of each override has shown, and extend each `drop` to its copies.

The table ``dropped/<dataset>`` has the content of these samples for as long as their overrides
exist, so that an override follows a renamed file (see `index_sources.renamed_samples`). It also
lists the *copies* of dropped samples: the other samples with this content or with these images.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import duckdb
import pyarrow as pa

from nextscale.infra.schema import (
    CONTENT_HASHES,
    OVERRIDE,
    PATH_HASH_PREFIX,
    UNCERTAIN_COPY,
    digest,
)
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.decision_schemas import DROPPED
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, fingerprint, hide_table, load_record
from nextscale.operators.same_image import Verdict
from nextscale.pipelines.decisions.columns import ScoredPart, has_override_sql
from nextscale.pipelines.decisions.copies import find_copies
from nextscale.pipelines.decisions.decide import COPIES
from nextscale.pipelines.decisions.hashed_images import Images, open_images, select_hashed
from nextscale.pipelines.engine.id_search import Ids, find_rows
from nextscale.pipelines.engine.whole_table import DriverTable, write_rows
from nextscale.pipelines.stages.context import Run, Scored
from nextscale.pipelines.stages.index_sources.overrides import Match, list_overrides, match_names
from nextscale.pipelines.stages.index_sources.renamed_samples import read_remembered
from nextscale.pipelines.stages.settings import FilterSettings

VERSION = 2  # Increase it when other samples are copies, so that the table is computed again.
# A clip that is cut differently is a copy if its middle lies in the dropped span.
_SAME_CONTENT = f"""
    SELECT copies.sample_id, '{OVERRIDE}' AS reason, drops.sample_id AS resembles
    FROM (SELECT *, coalesce((start_s + end_s) / 2, start_s, 0) AS middle_s FROM contents) AS copies
    JOIN drops ON copies.content_hash = drops.content_hash
        AND middle_s >= coalesce(drops.start_s, 0) AND middle_s < coalesce(drops.end_s, 'inf')
"""
# An edit is a copy if it shows each image of the dropped one at the same position.
_SAME_IMAGES = f"""
    WITH pairs AS (
        FROM matches UNION ALL SELECT image, image, '{Verdict.COPY}' FROM drops
    ), positions AS (
        SELECT images.sample_id, drops.sample_id AS resembles, content_hash, images.position,
            bool_or(verdict = '{Verdict.COPY}') AS is_copy
        FROM drops JOIN pairs ON drops.image = pairs.original
        JOIN ({{images}}) AS images ON images.image = pairs.image
            AND images.position = drops.position
        GROUP BY ALL
    ), sizes AS (
        SELECT content_hash, count(DISTINCT position) AS num_images FROM drops GROUP BY ALL
    )
    SELECT sample_id, if(bool_and(is_copy), '{OVERRIDE}', '{UNCERTAIN_COPY}') AS reason, resembles
    FROM positions JOIN sizes USING (content_hash)
    GROUP BY sample_id, resembles, content_hash, num_images HAVING count(*) = num_images
"""
_NAMED = pa.schema(map(DROPPED.field, ("sample_id", "name_hash", "length", "caption_hash")))


def follow_drops(run: Run[FilterSettings], scored: Scored) -> TableRecord | None:
    """Update the table of dropped images, and return its record if it lists any copies."""
    recipe = run.recipe
    table = Tables.DROPPED.of(recipe.dataset)
    if not any(record.row_filter.amended_for for record in scored.samples):
        return None
    is_kept = {name: override.keep for name, override in list_overrides(recipe).items()}
    if not is_kept:
        if run.steps and not run.is_dry:
            hide_table(recipe.storage, table)
        return None

    if recipe.storage.as_of and load_record(recipe.storage, table) is None:
        return None

    # A page or a conversation is more than its images, and one frame does not describe a clip.
    modality = recipe.modality
    hashed = [
        record
        for record in select_hashed(record for item in scored.parts for record in item.groups)
        if modality.has_captions
        and (not modality.is_streamed or "frame_changes" in score_names(record))
    ]
    inputs = {record.table: record for record in (*scored.samples, *scored.contents, *hashed)}
    hashed = list({record.table: record for record in hashed}.values())
    record = run.update(
        DroppedTable(table, {}, tuple(inputs.values()), recipe, is_kept, scored, tuple(hashed))
    )
    return record if record.metadata.get(COPIES) else None


@dataclass(frozen=True)
class DroppedTable(DriverTable):
    """The table ``dropped/<dataset>``."""

    recipe: FilterSettings
    is_kept: Mapping[str, bool]  # The decision for each key or id in the overrides.
    scored: Scored
    hashed: tuple[TableRecord, ...]  # The score tables whose hashes describe whole samples.

    @cached_property
    def fingerprint(self) -> str:
        decisions = repr(sorted(self.is_kept.items()))
        return digest(fingerprint(self.row_spec, self.inputs), str(VERSION), decisions)

    def write(self, storage: Storage) -> TableRecord:
        parts = self.scored.parts
        scores = (scan(storage, record) for record in self.scored.contents if record.parts)
        whole = f"sample_id, unnest({CONTENT_HASHES.name}[1])"
        contents = " UNION ALL ".join(f"SELECT {whole} FROM {rows}" for rows in scores)
        images = open_images(storage, self.hashed)
        with databases.borrow(storage, *databases.machine_limits()) as con:
            con.execute(f"""
                CREATE TEMP VIEW contents AS FROM ({contents})
                WHERE NOT starts_with(content_hash, '{PATH_HASH_PREFIX}')
            """)
            dropped, others = self._list_named(con, storage, images)
            copies = self._list_copies(con, storage, images, dropped)

        entries = enumerate([*dropped, *others, *copies])
        rows = pa.Table.from_pylist([row | {"entry": f"{n:09d}"} for n, row in entries], DROPPED)
        # The rows also depend on the earlier version of the table.
        version = digest(self.fingerprint, repr(rows.to_pylist()))
        record = write_rows(storage, self.table, version, rows)
        reasons = {row["sample_id"]: row["reason"] for row in copies}
        metadata = {COPIES: dict(_digest_by_origin(storage, parts, reasons))}
        return replace(record, fingerprint=self.fingerprint, metadata=metadata)

    def _list_named(
        self, con: duckdb.DuckDBPyConnection, storage: Storage, images: Images
    ) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Return the rows for the drops that reach copies, and those for the other overrides.

        A drop keeps all that its sample has ever shown. Other overrides keep the latest content.
        """
        amended = self.scored.samples
        indexed = [load_record(storage, item.table, item.inputs[item.table]) for item in amended]
        matches = match_names(self.recipe, tuple(filter(None, indexed)), self.is_kept)
        named = [
            found[0]._asdict() | {"name_hash": digest(name)}
            for name, found in matches.items()
            if len(found) == 1
        ]
        con.register("named", pa.Table.from_pylist(named, _NAMED))
        is_dropped = has_override_sql(storage, self.scored.parts, "drop")
        current = con.sql(f"""
            SELECT DISTINCT named.*, content_hash, start_s, end_s, image, position, phash,
                signature AS appearance
            FROM named JOIN contents USING (sample_id)
            LEFT JOIN (FROM ({images.rows}) WHERE {is_dropped}) USING (sample_id) ORDER BY ALL
        """).to_arrow_table()

        by_name: dict[str, list[dict[str, Any]]] = {}
        for row in current.to_pylist():
            by_name.setdefault(row["name_hash"], []).append(row)
        earlier = read_remembered(storage, self.recipe.dataset)
        kept_ids = self._list_kept_ids(matches)
        dropped: list[dict[str, Any]] = []
        others = []
        for name, is_kept in sorted(self.is_kept.items()):
            rows = by_name.get(digest(name), [])
            old_rows = earlier.get(digest(name), [])
            latest = rows or old_rows
            if is_kept and latest:
                admits = old_rows[-1]["admits"] if old_rows else None
                admits = admits or forgotten.name_admission(storage, latest[-1]["content_hash"])
                latest = [row | {"admits": admits} for row in latest]
            if is_kept or any(
                row["caption_hash"] or row["sample_id"] in kept_ids for row in latest
            ):
                others += latest
                continue
            present = {(row["content_hash"], row["start_s"]) for row in rows}
            dropped += (
                row for row in old_rows if (row["content_hash"], row["start_s"]) not in present
            )
            dropped += rows
        return dropped, others

    def _list_kept_ids(self, matches: Mapping[str, list[Match]]) -> set[str]:
        """Return the samples whose last override is `keep`, whichever name it uses."""
        last = {
            match.sample_id: is_kept
            for name, is_kept in self.is_kept.items()
            for match in matches[name]
        }
        return {sample_id for sample_id, is_kept in last.items() if is_kept}

    def _list_copies(
        self,
        con: duckdb.DuckDBPyConnection,
        storage: Storage,
        images: Images,
        dropped: list[dict[str, Any]],
    ) -> list[dict[str, Any]]:
        """Return a row for each sample that has the content or the images of a dropped one."""
        if not dropped:
            return []
        con.register("drops", pa.Table.from_pylist(dropped, DROPPED))
        # A renamed file is read from the sample that has it now.
        wanted = images.where("image IN (SELECT image FROM drops)") | Images("""
            SELECT NULL, sample_id, image, phash, position, true, false, appearance
            FROM drops WHERE phash IS NOT NULL
        """)
        con.register("matches", find_copies(con, storage, wanted, images))
        parts = self.scored.parts
        is_decided = (has_override_sql(storage, parts, value) for value in ("keep", "drop"))
        copies = con.sql(f"""
            FROM (FROM ({_SAME_CONTENT}) UNION ALL FROM ({_SAME_IMAGES.format(images=images.rows)}))
            WHERE NOT ({" OR ".join(is_decided)})
            QUALIFY row_number() OVER (PARTITION BY sample_id ORDER BY reason, resembles) = 1
            ORDER BY sample_id
        """)
        return list(copies.to_arrow_table().to_pylist())


def _digest_by_origin(
    storage: Storage, parts: tuple[ScoredPart, ...], reasons: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield the name of each part that has some copies, with a hash of their ids and reasons."""
    origins: Mapping[str, str] = {
        part.place.samples.path(part.place.part): part.place.origin for part in parts
    }
    wanted = {"sample_id": Ids(frozenset(reasons))}
    for path, rows in find_rows(storage, list(origins), wanted).items():
        ids = storage.read_rows(path, rows.tolist(), ["sample_id"])["sample_id"].to_pylist()
        yield origins[path], digest(*(f"{id_} {reasons[id_]}" for id_ in ids))
