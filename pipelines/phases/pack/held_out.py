"""Hold samples out of the training packs, and pack them for validation.

A hash of its *origin* decides whether a sample is held out: of its file, its video, the first input
of an edit, or the first image of a conversation. The split therefore stays the same when rules
change, a dataset grows or an image is renamed, and datasets with equal shares choose equal files.

Samples that share a file or a group of duplicates with a held-out sample are in neither kind of
packs.
"""

import logging
from collections.abc import Iterator
from dataclasses import dataclass, replace

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import HELD_OUT, uniform_sql
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.table import load_existing, load_input
from nextscale.pipelines.engine.whole_table import DriverTable, write_rows
from nextscale.pipelines.phases.pack.blocks import HELD_OUT_VERSIONS
from nextscale.pipelines.phases.pack.write_packs import PackTable
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.source import find_modality

logger = logging.getLogger(__name__)

_SEED = 6_271  # unlike the seeds of balancing and inversion, whose choices must be independent
MAX_ORIGINS = 100
"""A file in samples of more origins, such as a logo, does not make them related."""


@dataclass(frozen=True)
class Split:
    """The samples of a dataset, and the share of them that is held out."""

    dataset: str
    # Its samples, scores and duplicates. If its decisions are among them, only kept samples are
    # held out.
    tables: tuple[TableRecord, ...]
    share: float = 0.0
    by: str | None = None  # SQL expression that replaces the origin of a sample, unless it is null

    def of_kind(self, kind: Tables) -> list[TableRecord]:
        """Return the tables with files whose paths start with this folder."""
        return [r for r in self.tables if kind.includes(r.table) and r.parts]


@dataclass(frozen=True)
class HeldOutTable(DriverTable):
    """The table ``held_out/<name>``, for one dataset or for all datasets of a mixture."""

    splits: tuple[Split, ...]

    @classmethod
    def from_splits(cls, table: str, splits: tuple[Split, ...]) -> "HeldOutTable":
        spec = {"splits": [{"share": split.share, "by": split.by} for split in splits]}
        return cls(table, spec, tuple(r for split in splits for r in split.tables), splits)

    def write(self, storage: Storage) -> TableRecord:
        """Raises ConfigError if ``by`` is always null."""
        with catalog.connect(storage, *catalog.machine_limits(), views=False) as con:
            _create_links(con, storage, self.splits)
            rows = _select_roles(con).cast(HELD_OUT)
            versions = _digest_by_origin(con, storage, self.splits, rows)
        record = write_rows(storage, self.table, self.fingerprint, rows)
        return replace(record, metadata={**self.spec, HELD_OUT_VERSIONS: versions})


def _create_links(
    con: duckdb.DuckDBPyConnection, storage: Storage, splits: tuple[Split, ...]
) -> None:
    """Create the table ``links``: a row for each file, origin and group of duplicates of a sample.

    Equal values of ``link`` connect samples. ``is_chosen`` marks those for validation.
    """
    con.execute("""
        CREATE TEMP TABLE links (sample_id VARCHAR, origin UBIGINT, link UBIGINT, is_chosen BOOLEAN)
    """)
    for split in splits:
        _check_key(con, storage, split)
        is_chosen = f"{uniform_sql('origin', _SEED)} < {split.share}"
        for decisions in split.of_kind(Tables.DECISIONS):
            kept = f"SELECT sample_id FROM {scan(storage, decisions)} WHERE status = 'kept'"
            is_chosen += f" AND sample_id IN ({kept})"
        for origins in _select_origins(con, storage, split):
            con.execute(f"""
                INSERT INTO links SELECT sample_id, hash(origin), hash(file), is_chosen FROM (
                    SELECT sample_id, origin, {is_chosen} AS is_chosen,
                        unnest(list_distinct(list_append(files, origin))) AS file
                    FROM ({origins})
                )
            """)
        for duplicates in split.of_kind(Tables.DUPLICATES):
            con.execute(
                f"""INSERT INTO links SELECT sample_id, NULL, hash($table || "group"), false
                FROM {scan(storage, duplicates)} WHERE group_size > 1""",
                {"table": duplicates.table},
            )


def _check_key(con: duckdb.DuckDBPyConnection, storage: Storage, split: Split) -> None:
    """Raise ConfigError if no sample has a value for ``by``, as after a typo in a field's name."""
    if split.by is None:
        return
    has_key = f"{value_sql(split.by)} IS NOT NULL"
    queries = (
        f"FROM {scan(storage, r)} WHERE {has_key} LIMIT 1" for r in split.of_kind(Tables.SAMPLES)
    )
    if not any(con.sql(query).fetchall() for query in queries):
        raise ConfigError(
            f"hold_out_by is `{split.by}`, which is null for all samples of {split.dataset}: use a "
            "field of their `metadata`, which the view `samples` shows"
        )


def _select_origins(
    con: duckdb.DuckDBPyConnection, storage: Storage, split: Split
) -> Iterator[str]:
    """Yield a query for each source, with the columns sample_id, origin and files."""
    for samples in (record for record in split.of_kind(Tables.SAMPLES) if record.num_rows):
        source = parse_table(samples.table).name
        groups = [r for r in split.of_kind(Tables.SCORES) if parse_table(r.table).name == source]
        hashes = next((group for group in groups if _has_hashes(group)), None)
        if hashes is None:
            logger.warning(
                f"  note: dataset {split.dataset} has no scores, so its copies of held-out files "
                "are not found: add a score group to its recipe"
            )
            continue
        [(media,)] = con.sql(f"SELECT media FROM {scan(storage, samples)} LIMIT 1").fetchall()
        modality = find_modality(media)
        chosen = f"{value_sql(split.by)}::VARCHAR" if split.by else "NULL"
        yield f"""
            SELECT sample_id, coalesce({chosen}, {modality.origin_sql}, sample_id) AS origin,
                list_append({modality.files_sql}::VARCHAR[], sha256) AS files
            FROM {scan(storage, samples)} AS s LEFT JOIN {scan(storage, hashes)} USING (sample_id)
            WHERE s.error IS NULL
        """


def _has_hashes(scores: TableRecord) -> bool:
    return any(name == "sha256" for name, *_ in scores.metadata["columns"])


def _select_roles(con: duckdb.DuckDBPyConnection) -> pa.Table:
    """Return the chosen samples of ``links``, and those that share a link with one."""
    return con.sql(f"""
        WITH validation AS (SELECT DISTINCT sample_id FROM links WHERE is_chosen),
        used AS (SELECT link FROM links SEMI JOIN validation USING (sample_id)),
        shared AS (FROM links SEMI JOIN used USING (link)),
        relating AS (
            SELECT link FROM shared GROUP BY link
            HAVING count(DISTINCT origin) <= {MAX_ORIGINS} OR bool_or(is_chosen AND link = origin)
        )
        SELECT sample_id, 'validation' AS role FROM validation
        UNION
        SELECT sample_id, 'related' FROM shared
        SEMI JOIN relating USING (link) ANTI JOIN validation USING (sample_id)
    """).to_arrow_table()


def _digest_by_origin(
    con: duckdb.DuckDBPyConnection, storage: Storage, splits: tuple[Split, ...], held_out: pa.Table
) -> dict[str, str]:
    """Return the `HELD_OUT_VERSIONS` of these rows."""
    con.register("held_out", held_out)
    versions: dict[str, str] = {}
    for samples in (record for split in splits for record in split.of_kind(Tables.SAMPLES)):
        rows = con.sql(f"""
            SELECT part, md5(string_agg(sample_id || role ORDER BY sample_id))
            FROM (SELECT file_index AS part, sample_id FROM {scan(storage, samples)})
            JOIN held_out USING (sample_id) GROUP BY part
        """)
        versions |= {samples.parts[part].origin: version for part, version in rows.fetchall()}
    return versions


def load_split(storage: Storage, dataset: str, share: float = 0.0, by: str | None = None) -> Split:
    """Return the split of a dataset as its decisions were made. Raises ConfigError without them."""
    decisions = load_existing(storage, Tables.DECISIONS.of(dataset), "run `nextscale curate` first")
    tables = (
        load_input(storage, decisions, table)
        for table in sorted(decisions.inputs)
        if parse_table(table).kind in (Tables.SAMPLES, Tables.SCORES, Tables.DUPLICATES)
    )
    return Split(dataset, (*tables, decisions), share, by)


def held_out_table(recipe: Recipe) -> HeldOutTable:
    """Return the held-out samples of a recipe whose decisions are up to date."""
    split = load_split(recipe.storage, recipe.dataset, recipe.hold_out, recipe.hold_out_by)
    return HeldOutTable.from_splits(Tables.HELD_OUT.of(recipe.dataset), (split,))


def validation_packs(name: str, training: PackTable) -> PackTable:
    """Return the packs with each held-out document once, always with its prompt."""
    components = tuple(
        replace(c, noise_variants=(), decisions=(), repeats=1, max_epochs=1, is_validation=True)
        for c in training.components
    )
    return replace(
        training,
        name=name,
        components=components,
        slicing=replace(training.slicing, drop_captions=0.0),
        num_tokens=None,
        append=False,
    )
