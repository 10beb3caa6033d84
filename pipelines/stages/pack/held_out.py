"""Hold samples out of the training packs, and pack them for validation.

A hash of a sample's *split key* decides whether it is held out. By default, the key identifies its
file, its video, the first input of an edit, or the first image of a conversation. The split thus
stays the same when rules change, a dataset grows or an image is renamed. Datasets that hold out the
same fraction choose the same files.

This hash is the key's *draw*, a number from 0 to 1. A better copy of an image has another key, but
must keep the split. The workspace therefore remembers the draws of all keys that were ever kept,
and a new key takes over the draw of a remembered key in its group of duplicates.

A sample that has a file or a group of duplicates in common with a validation sample is *related*.
Related samples would leak validation data, so they are in neither training nor validation packs.
"""

import logging
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import HELD_OUT, digest, uniform_sql
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.part_files import SUFFIX, encode
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables.names import DRAWS, Tables, parse_table
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import TableRecord, fingerprint
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.table import is_up_to_date, load_existing, load_input, stored
from nextscale.pipelines.engine.whole_table import DriverTable, write_rows
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.source import find_modality
from nextscale.pipelines.stages.pack.blocks import HELD_OUT_VERSIONS
from nextscale.pipelines.stages.pack.selection import has_documents
from nextscale.pipelines.stages.pack.write_packs import PackTable

logger = logging.getLogger(__name__)

# This differs from the seeds of balancing and inversion, so that their choices are independent.
_SEED = 6_271
MAX_SPLIT_KEYS = 100
"""A file that occurs under more split keys than this, such as a logo, does not relate samples."""
_DRAWS_PER_FILE = 1_000_000
# If a group has several remembered draws, the highest wins, because it is the likeliest to have
# been trained on. `own_draw` is the hash of a key, and also identifies it.
_DRAW_NEW_KEYS = """
    CREATE TEMP TABLE new_draws AS
    WITH keys AS (
        SELECT sample_id, own_draw, is_kept FROM links WHERE link = split_key
    ), groups AS (
        SELECT sample_id, link FROM links WHERE split_key IS NULL
    ), group_draws AS (
        SELECT link, max(draw) AS draw
        FROM groups JOIN keys USING (sample_id) JOIN draws USING (own_draw) GROUP BY link
    )
    SELECT own_draw, coalesce(max(group_draws.draw), own_draw) AS draw
    FROM keys ANTI JOIN draws USING (own_draw)
    LEFT JOIN groups USING (sample_id) LEFT JOIN group_draws USING (link)
    WHERE is_kept GROUP BY own_draw
"""


@dataclass(frozen=True)
class Split:
    """The samples of a dataset, and the fraction of them that is held out."""

    dataset: str
    # The dataset's samples, scores and duplicates. If its decisions are included, only kept samples
    # are chosen for validation.
    tables: tuple[TableRecord, ...]
    share: float = 0.0  # The fraction of the split keys to hold out.
    by: str | None = None  # An SQL expression that overrides the split key wherever it is not null.

    def of_kind(self, kind: Tables) -> list[TableRecord]:
        """Return the dataset's tables of one kind, such as scores, except tables without parts."""
        return [record for record in self.tables if kind.includes(record.table) and record.parts]


@dataclass(frozen=True)
class HeldOutTable(DriverTable):
    """The table ``held_out/<name>``, for one dataset or for all datasets of a mixture."""

    splits: tuple[Split, ...]

    @classmethod
    def from_splits(cls, table: str, splits: tuple[Split, ...]) -> "HeldOutTable":
        """Describe the held-out table at the path ``table``, with one split per dataset."""
        spec = {"splits": [{"share": split.share, "by": split.by} for split in splits]}
        inputs = tuple(record for split in splits for record in split.tables)
        return cls(table, spec, inputs, splits)

    @cached_property
    def fingerprint(self) -> str:
        # Packs and exports find their held-out samples by the names of the parts, which compaction
        # changes.
        samples = (record for split in self.splits for record in split.of_kind(Tables.SAMPLES))
        origins = (part.origin for record in samples for part in record.parts)
        return digest(fingerprint(self.row_spec, self.inputs), *origins)

    def write(self, storage: Storage) -> TableRecord:
        """Choose the validation samples and their related samples, and write them as the table.

        Raises:
            ConfigError: A custom split key is null for all samples.
        """
        with databases.borrow(storage, *databases.machine_limits()) as con:
            # This creates the SQL table `links` in `con`, which `_select_roles` reads.
            _create_links(con, storage, self.splits)
            _choose_samples(con, storage, self.table)
            rows = _select_roles(con).cast(HELD_OUT)
            digest_by_part = _digest_by_origin(con, storage, self.splits, rows)
        record = write_rows(storage, self.table, self.fingerprint, rows)
        return replace(record, metadata={**self.spec, HELD_OUT_VERSIONS: digest_by_part})


def _create_links(
    con: duckdb.DuckDBPyConnection, storage: Storage, splits: tuple[Split, ...]
) -> None:
    """Create the temporary table ``links``, in which an equal ``link`` connects related samples.

    A sample has a row for its split key, for each of its files, and for each of its groups of
    duplicates. The rows of groups have no ``split_key``. `_choose_samples` sets ``is_chosen``.
    """
    con.execute("""
        CREATE TEMP TABLE links (
            sample_id VARCHAR, split_key UBIGINT, link UBIGINT, own_draw DOUBLE, share DOUBLE,
            is_kept BOOLEAN, is_chosen BOOLEAN DEFAULT false
        )
    """)
    for split in splits:
        _check_key(con, storage, split)
        is_kept = "true"
        for decisions in split.of_kind(Tables.DECISIONS):
            kept = f"SELECT sample_id FROM {scan(storage, decisions)} WHERE status = 'kept'"
            is_kept += f" AND sample_id IN ({kept})"

        for query in _select_split_keys(con, storage, split):
            con.execute(f"""
                INSERT INTO links BY NAME
                SELECT sample_id, hash(split_key) AS split_key, hash(file) AS link, own_draw,
                    {split.share} AS share, is_kept
                FROM (
                    SELECT sample_id, split_key, {is_kept} AS is_kept,
                        {uniform_sql("split_key", _SEED)} AS own_draw,
                        unnest(list_distinct(list_append(files, split_key))) AS file
                    FROM ({query})
                )
            """)

        for duplicates in split.of_kind(Tables.DUPLICATES):
            con.execute(
                f"""INSERT INTO links BY NAME SELECT sample_id, hash($table || "group") AS link
                FROM {scan(storage, duplicates)} WHERE group_size > 1""",
                {"table": duplicates.table},
            )


def _choose_samples(con: duckdb.DuckDBPyConnection, storage: Storage, table: str) -> None:
    """Set ``is_chosen`` in the links of the validation samples, and remember the new draws.

    The draws of all datasets and mixtures count, so that these agree about their common samples.
    """
    con.execute("CREATE TEMP TABLE draws (own_draw DOUBLE, draw DOUBLE)")
    files = []
    for other_table in catalog.table_paths(storage, {Tables.HELD_OUT}):
        files += own_parquet_files(storage, f"{other_table}/{DRAWS}")
    if files:
        stored = scan_files(storage, files)
        con.execute(f"INSERT INTO draws SELECT own_draw, max(draw) FROM {stored} GROUP BY ALL")

    con.execute(_DRAW_NEW_KEYS)
    for batch in con.sql("FROM new_draws ORDER BY ALL").to_arrow_reader(_DRAWS_PER_FILE):
        data = encode(pa.Table.from_batches([batch]))
        storage.write(f"{table}/{DRAWS}/{content_digest(data)}{SUFFIX}", data)
    con.execute("INSERT INTO draws FROM new_draws")
    con.execute("""
        UPDATE links SET is_chosen = true FROM draws
        WHERE links.own_draw = draws.own_draw AND is_kept AND draw < share
    """)


def _check_key(con: duckdb.DuckDBPyConnection, storage: Storage, split: Split) -> None:
    """Raise ConfigError if the custom split key is null for all samples, as after a typo."""
    if split.by is None:
        return
    has_key = f"{value_sql(split.by)} IS NOT NULL"
    queries = (
        f"FROM {scan(storage, samples)} WHERE {has_key} LIMIT 1"
        for samples in split.of_kind(Tables.SAMPLES)
    )
    if not any(con.sql(query).fetchall() for query in queries):
        raise ConfigError(
            f"hold_out_by is `{split.by}`, which is null for all samples of {split.dataset}: use a "
            "field of their `metadata`, which the view `samples` shows"
        )


def _select_split_keys(
    con: duckdb.DuckDBPyConnection, storage: Storage, split: Split
) -> Iterator[str]:
    """Yield an SQL query for each source, with the columns sample_id, split_key and files.

    Samples with the same split key are held out together. The key is the user's expression, or else
    the modality's default (such as the video of a clip), or else the sample's id.

    ``files`` identifies the files that the sample uses. A source without content hashes is skipped.
    """
    for samples in split.of_kind(Tables.SAMPLES):
        if not samples.num_rows:
            continue
        source = parse_table(samples.table).name
        score_tables = [
            scores
            for scores in split.of_kind(Tables.SCORES)
            if parse_table(scores.table).name == source
        ]
        sha256_table = next((table for table in score_tables if _has_hashes(table)), None)
        if sha256_table is None:
            logger.warning(
                f"  note: dataset {split.dataset} has no scores, so its copies of held-out files "
                "are not found: add a score group to its recipe"
            )
            continue

        first_sample = con.sql(f"SELECT media FROM {scan(storage, samples)} LIMIT 1").fetchall()[0]
        modality = find_modality(first_sample[0])
        custom_key = f"{value_sql(split.by)}::VARCHAR" if split.by else "NULL"
        yield f"""
            SELECT sample_id,
                coalesce({custom_key}, {modality.split_key_sql}, sample_id) AS split_key,
                list_append({modality.files_sql}::VARCHAR[], sha256) AS files
            FROM {scan(storage, samples)} AS s
            LEFT JOIN {scan(storage, sha256_table)} USING (sample_id)
            WHERE s.error IS NULL
        """


def _has_hashes(scores: TableRecord) -> bool:
    """Return whether a score table has the column ``sha256``."""
    return any(name == "sha256" for name, *_ in scores.metadata["columns"])


def _select_roles(con: duckdb.DuckDBPyConnection) -> pa.Table:
    """Return the ``sample_id`` and ``role`` of all held-out samples, from the table ``links``.

    A link is the hash of a file, a group of duplicates or a split key (which decides the split).
    Chosen samples have the role "validation". Samples that have a link in common with them are
    "related". A very common link, such as a logo, only counts if it is itself a chosen split key.
    """
    return con.sql(f"""
        WITH validation AS (SELECT DISTINCT sample_id FROM links WHERE is_chosen),
        validation_links AS (SELECT link FROM links SEMI JOIN validation USING (sample_id)),
        candidates AS (FROM links SEMI JOIN validation_links USING (link)),
        counted_links AS (
            SELECT link FROM candidates GROUP BY link
            HAVING count(DISTINCT split_key) <= {MAX_SPLIT_KEYS}
                OR bool_or(is_chosen AND link = split_key)
        )
        SELECT sample_id, 'validation' AS role FROM validation
        UNION
        SELECT sample_id, 'related' FROM candidates
        SEMI JOIN counted_links USING (link) ANTI JOIN validation USING (sample_id)
    """).to_arrow_table()


def _digest_by_origin(
    con: duckdb.DuckDBPyConnection, storage: Storage, splits: tuple[Split, ...], held_out: pa.Table
) -> dict[str, str]:
    """Map each source part's name, such as ``photos/00003``, to a hash of its held-out samples.

    Later phases use the hashes to recompute only the parts whose held-out samples have changed.
    """
    con.register("held_out", held_out)
    hashes: dict[str, str] = {}
    sample_tables = [record for split in splits for record in split.of_kind(Tables.SAMPLES)]
    for samples in sample_tables:
        rows = con.sql(f"""
            SELECT part, md5(string_agg(sample_id || role ORDER BY sample_id))
            FROM (SELECT file_index AS part, sample_id FROM {scan(storage, samples)})
            JOIN held_out USING (sample_id) GROUP BY part
        """)
        hashes |= {samples.parts[part].origin: md5 for part, md5 in rows.fetchall()}
    return hashes


def load_split(storage: Storage, dataset: str, share: float = 0.0, by: str | None = None) -> Split:
    """Return the split of a dataset, with the table versions on which its decisions are based.

    Args:
        storage: The workspace.
        dataset: The name of the dataset.
        share: The fraction to hold out.
        by: An SQL expression for a custom split key.

    Raises:
        ConfigError: The dataset has no decisions yet.
    """
    decisions = load_existing(storage, Tables.DECISIONS.of(dataset), "run `nextscale curate` first")
    tables = (
        load_input(storage, decisions, table)
        for table in sorted(decisions.inputs)
        if parse_table(table).kind in (Tables.SAMPLES, Tables.SCORES, Tables.DUPLICATES)
    )
    return Split(dataset, (*tables, decisions), share, by)


def held_out_table(recipe: Recipe) -> HeldOutTable:
    """Describe the held-out table of a recipe, whose decisions must be up to date."""
    split = load_split(recipe.storage, recipe.dataset, recipe.hold_out, recipe.hold_out_by)
    return HeldOutTable.from_splits(Tables.HELD_OUT.of(recipe.dataset), (split,))


def validation_packs(name: str, training: PackTable) -> PackTable:
    """Describe the validation packs that go with the ``training`` packs.

    They contain each validation document once, and always with its prompt.
    """
    # The decisions are dropped, because they determine how often each sample is repeated.
    components = tuple(
        replace(
            component,
            noise_variants=(),
            decisions=(),
            duplicates=None,
            repeats=1,
            max_epochs=1,
            is_validation=True,
        )
        for component in training.components
    )
    return replace(
        training,
        name=name,
        components=components,
        slicing=replace(training.slicing, drop_captions=0.0),
        num_tokens=None,
        exclude=(),
        append=False,
    )


def is_empty(storage: Storage, validation: PackTable) -> bool:
    """Return whether a dataset's validation packs would have no document."""
    if is_up_to_date(validation, stored(storage, validation)):
        return False
    [component] = validation.components
    return not has_documents(storage, component, validation.packing.token_cap)
