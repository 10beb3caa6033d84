"""Find the samples to which overrides have moved, because their files have been renamed.

An override is applied before any score is computed, so the files of new samples are read here. This
only happens while an override lacks its sample, and only for files of the right or of unknown size.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import CONTENT_HASHES, Content, digest, sample_id
from nextscale.infra.sql import databases
from nextscale.infra.sql.contents import select_contents
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import DROPPED
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.infra.tables.stored_files import list_stored_files
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.stored_sources import load_samples
from nextscale.pipelines.stages.settings import IndexSettings

_TASK_ROWS = 1024


def read_remembered(storage: Storage, dataset: str) -> dict[str, list[dict[str, Any]]]:
    """Return the rows of ``dropped/<dataset>`` for each override, by the hash of its name."""
    record = load_record(storage, Tables.DROPPED.of(dataset))
    rows_by_name: dict[str, list[dict[str, Any]]] = {}
    for path in record.paths() if record else ():
        for row in storage.read_table(path).to_pylist():
            # Without the column `image`, a row describes a sample that is one image.
            defaults = {"image": row["phash"] and row["content_hash"], "position": 0}
            row = dict.fromkeys(DROPPED.names) | defaults | row
            if row["name_hash"]:
                rows_by_name.setdefault(row["name_hash"], []).append(row)
    return rows_by_name


def find_renamed(
    recipe: IndexSettings,
    samples: Sequence[TableRecord],
    is_kept: Mapping[str, bool],
    taken: Collection[str],
) -> dict[str, str]:
    """Map names that match no sample to the id of a sample that has their content.

    Args:
        recipe: The dataset's recipe.
        samples: The table of each of its sources.
        is_kept: The decision for each name. The remembered drop of an image needs no sample,
            because it reaches all copies.
        taken: The ids of the samples that have an override of their own.
    """
    remembered = read_remembered(recipe.storage, recipe.dataset)
    wanted = {}
    for name, keeps in is_kept.items():
        rows = remembered.get(digest(name))
        if rows and (keeps or rows[-1]["caption_hash"]):
            wanted[name] = rows[-1]
    unknown = [name for name in is_kept if digest(name) not in remembered]
    if not wanted and not unknown:
        return {}

    contents = _select_stored_contents(recipe)
    wanted |= _find_former_contents(recipe, contents, unknown)
    holders: dict[Content, list[tuple[str, str]]] = {}
    for source, record in zip(recipe.sources, samples, strict=True) if wanted else ():
        rows = _select_candidates(recipe, record, contents, list(wanted.values()))
        tasks = ((source, pa.Table.from_batches([batch])) for batch in rows.to_batches(_TASK_ROWS))
        for hashed in parallel_map(_hash_samples, tasks):
            for content, id_, caption in hashed:
                holders.setdefault(content, []).append((id_, digest(caption or "")))

    renamed = {}
    for name, row in wanted.items():
        found = holders.get(Content(row["content_hash"], row["start_s"], row["end_s"]), ())
        ids = [
            id_
            for id_, caption_hash in found
            if id_ not in taken and row["caption_hash"] in (None, caption_hash)
        ]
        if ids:
            renamed[name] = row["sample_id"] if row["sample_id"] in ids else min(ids)
    return renamed


def _select_stored_contents(recipe: IndexSettings) -> str:
    """Return a query for the contents of whole samples in all versions of the scores."""
    storage = recipe.storage
    queries = [
        "SELECT '' AS sample_id, '' AS content_hash, 0.0 AS start_s, 0.0 AS end_s WHERE false"
    ]
    for source in recipe.sources:
        for group in storage.names(Tables.SCORES.of(source.name)):
            for files in list_stored_files(storage, Tables.SCORES.of(source.name, group)):
                if CONTENT_HASHES.name in files.columns:
                    rows = f"({select_contents(storage, files)}) WHERE is_whole"
                    queries.append(f"SELECT sample_id, content_hash, start_s, end_s FROM {rows}")
    return " UNION ALL ".join(queries)


def _find_former_contents(
    recipe: IndexSettings, contents: str, names: Sequence[str]
) -> dict[str, dict[str, Any]]:
    """Return rows like those of `read_remembered` for keys and ids that the scores have had."""
    name_by_id = {name: name for name in names}
    name_by_id |= {sample_id(item.name, name): name for item in recipe.sources for name in names}
    if not name_by_id:
        return {}
    with databases.borrow(recipe.storage, *databases.machine_limits()) as con:
        con.register("ids", pa.table({"sample_id": list(name_by_id)}))
        query = f"FROM ({contents}) SEMI JOIN ids USING (sample_id) ORDER BY ALL"
        rows = con.sql(query).to_arrow_table().to_pylist()
    return {name_by_id[row["sample_id"]]: dict.fromkeys(DROPPED.names) | row for row in rows}


def _select_candidates(
    recipe: IndexSettings, samples: TableRecord, contents: str, wanted: list[dict[str, Any]]
) -> pa.Table:
    """Return the rows of samples that have had a wanted content, or that are new and may have."""
    storage = recipe.storage
    decisions = load_record(storage, Tables.DECISIONS.of(recipe.dataset))
    is_new = "true"
    if decisions and decisions.parts:
        is_new = f"sample_id NOT IN (SELECT sample_id FROM {scan(storage, decisions)})"
    with databases.borrow(storage, *databases.machine_limits()) as con:
        con.register("wanted", pa.Table.from_pylist(wanted, DROPPED))
        holders = f"SELECT sample_id FROM ({contents}) SEMI JOIN wanted USING (content_hash)"
        return con.sql(f"""
            FROM {scan(storage, samples)} WHERE error IS NULL AND (
                sample_id IN ({holders})
                OR {is_new} AND (length IN (SELECT length FROM wanted)) IS NOT FALSE
            ) ORDER BY uri, "offset"
        """).to_arrow_table()


def _hash_samples(source: Source, samples: pa.Table) -> list[tuple[Content, str, str | None]]:
    """Return the content, the id and the caption of each sample that can be read."""
    hashed = []
    for loaded in load_samples(source, samples):
        contents = source.modality.hash_contents(source, loaded)
        rows = zip(
            contents, loaded["sample_id"].to_pylist(), loaded["caption"].to_pylist(), strict=True
        )
        hashed += [(items[0], id_, caption) for items, id_, caption in rows if items]
    return hashed
