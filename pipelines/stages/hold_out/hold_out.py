"""Choose the samples that are held out of the training packs, for validation.

A hash of a sample's *split key* decides whether it is held out. By default, the key identifies its
file, its video, the first input of an edit, or the first image of a conversation. The split thus
stays the same when rules change, a dataset grows or an image is renamed. Datasets that hold out the
same fraction choose the same files.

This hash is the key's *draw*, a number from 0 to 1. A better copy of an image has another key, but
must keep the split. The workspace therefore remembers the draws of all keys that were ever kept,
and a new key takes over the draw of a remembered key in its group of duplicates.

A sample that has a file, an image or a group of duplicates in common with a validation sample is
*related*. It would leak validation data, so it is in neither training nor validation packs. Neither
is an uncertain copy of a validation image, unless the override `keep` admits it.

`split_roles` has the algorithm.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import CONTENT_HASHES, digest
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import connect_in_memory, literal, scan, scan_files
from nextscale.infra.sql.results import score_names
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.decision_schemas import HELD_OUT
from nextscale.infra.tables.held_out import HELD_OUT_VERSIONS
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, fingerprint
from nextscale.pipelines.decisions.copies import select_kept_sql
from nextscale.pipelines.decisions.hashed_images import (
    CLIP,
    UNKNOWN,
    Images,
    open_earlier_images,
    open_images,
    select_hashed,
)
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.table import load_existing, load_input
from nextscale.pipelines.engine.whole_table import DriverTable, write_rows
from nextscale.pipelines.sources.source import find_modality
from nextscale.pipelines.stages.hold_out.split_roles import SplitPart, choose_roles
from nextscale.pipelines.stages.settings import SplitSettings

VERSION = 3  # Increase it when other samples are related, so that splits are computed again.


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
        return digest(fingerprint(self.row_spec, self.inputs), str(VERSION), *origins)

    def write(self, storage: Storage) -> TableRecord:
        """Choose the validation samples and their related samples, and write them as the table.

        Raises:
            ConfigError: A custom split key is null for all samples.
        """
        with databases.borrow(storage) as con:
            for split in self.splits:
                _check_key(con, storage, split)
            parts = tuple(
                part
                for number, split in enumerate(self.splits)
                for part in _list_parts(con, storage, split, number)
            )
        scores = (record for split in self.splits for record in split.of_kind(Tables.SCORES))
        hashed = select_hashed(scores)
        images = open_images(storage, hashed) if hashed else None
        gone_parts = []
        for number, split in enumerate(self.splits):
            gone = _open_gone_files(storage, split)
            if images and gone:
                images |= gone
                gone_parts.append(_as_rejected(gone, split, number))
        samples = (record for split in self.splits for record in split.of_kind(Tables.SAMPLES))
        all_parts = (*parts, *gone_parts)
        admitted = select_kept_sql(storage, samples)
        roles = choose_roles(storage, self.table, self.fingerprint, all_parts, images, admitted)
        roles = roles.filter(pc.field("part") < len(parts))

        rows = roles.group_by(HELD_OUT.names, use_threads=False).aggregate([]).cast(HELD_OUT)
        record = write_rows(storage, self.table, self.fingerprint, rows)
        metadata = {**self.spec, HELD_OUT_VERSIONS: _digest_by_origin(parts, roles)}
        return replace(record, metadata=metadata)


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


def _list_parts(
    con: duckdb.DuckDBPyConnection, storage: Storage, split: Split, dataset: int
) -> Iterator[SplitPart]:
    """Yield the parts of the dataset with a number, each with the query for its samples."""
    for samples in split.of_kind(Tables.SAMPLES):
        if not samples.num_rows:
            continue
        scan_parts = partial(_scan_parts, storage, samples, _is_aligned(split, samples))
        decisions = list(map(scan_parts, split.of_kind(Tables.DECISIONS)))
        duplicates = {
            record.table: scan_parts(record) for record in split.of_kind(Tables.DUPLICATES)
        }
        hashes = _find_hashes(split, samples)
        scores = scan_parts(hashes)
        [(media,)] = con.sql(f"SELECT media FROM {scan(storage, samples)} LIMIT 1").fetchall()
        modality = find_modality(media)
        default_key = "NULL"
        files = f"[content.content_hash FOR content IN {CONTENT_HASHES.name}]"
        if "sha256" in score_names(hashes):
            default_key = modality.split_key_sql
            files = f"list_append({modality.files_sql}::VARCHAR[], sha256)"
        keys = f"""
            {value_sql(split.by) if split.by else "NULL"} AS custom_key,
            {default_key} AS default_key, {files} AS files
        """

        for number, part in enumerate(samples.parts):
            tables = f"{scan_files(storage, [samples.path(number)])} AS s"
            tables += f" LEFT JOIN {scores[number]} USING (sample_id)"
            rows = f"""(
                SELECT sample_id, s."group" AS session, s.turn, {keys}
                FROM {tables} WHERE s.error IS NULL
            )"""
            groups = []
            for index, (table, scans) in enumerate(duplicates.items()):
                rows += f"""
                    LEFT JOIN (FROM {scans[number]} WHERE group_size > 1) AS d{index}
                    USING (sample_id)
                """
                groups.append(f'{literal(table)} || d{index}."group"')
            kept = [
                f"sample_id IN (SELECT sample_id FROM {scans[number]} WHERE status = 'kept')"
                for scans in decisions
            ]
            query = f"""
                SELECT sample_id, session, turn, custom_key, default_key, files,
                    [{", ".join(groups)}] AS groups, {" AND ".join(["true", *kept])} AS is_kept,
                    {split.share} AS share, {dataset} AS dataset
                FROM {rows}
            """
            yield SplitPart(part.origin, part.num_rows, query)


def _open_gone_files(storage: Storage, split: Split) -> Images | None:
    """Return the images that have been replaced or deleted, with their split keys as ids.

    Their draws are remembered, so a copy of one must get its split.
    """
    if not split.share or split.by is not None:
        return None
    hashed = select_hashed(split.of_kind(Tables.SCORES))
    earlier = open_earlier_images(storage, hashed)
    if earlier is None:
        return None
    # A file that is in two versions is compared under the id of its sample.
    present = f"SELECT image FROM ({open_images(storage, hashed).rows})"
    is_file = f"NOT starts_with(image, '{CLIP}') AND NOT starts_with(image, '{UNKNOWN}')"
    gone = earlier.where(f"is_whole AND {is_file} AND image NOT IN ({present})")
    return Images(f"SELECT * REPLACE (image AS sample_id, NULL AS source) FROM ({gone.rows})")


def _as_rejected(gone: Images, split: Split, dataset: int) -> SplitPart:
    """Return a part with a rejected sample for each result of `_open_gone_files`."""
    query = f"""
        SELECT DISTINCT sample_id, NULL::VARCHAR AS session, NULL::INTEGER AS turn,
            NULL AS custom_key, sample_id AS default_key, [] AS files, [] AS groups,
            false AS is_kept, {split.share} AS share, {dataset} AS dataset
        FROM ({gone.rows}) WHERE sample_id IS NOT NULL
    """
    return SplitPart("", 0, query)


def _parts_from(samples: TableRecord, record: TableRecord) -> list[int]:
    """Return the numbers of a later table's parts that come from one source's samples."""
    prefix = f"{parse_table(samples.table).name}/"
    return [number for number, part in enumerate(record.parts) if part.origin.startswith(prefix)]


def _is_aligned(split: Split, samples: TableRecord) -> bool:
    """Return whether the decisions have the parts of a source, except for rows at its end.

    Another recipe may have extended or compacted the source since.
    """
    sizes = [part.num_rows for part in samples.parts]
    for record in split.of_kind(Tables.DECISIONS):
        decided = [record.parts[number].num_rows for number in _parts_from(samples, record)]
        count = len(decided)
        if count and (
            count > len(sizes)
            or decided[:-1] != sizes[: count - 1]
            or decided[-1] > sizes[count - 1]
        ):
            return False
    return True


def _scan_parts(
    storage: Storage, samples: TableRecord, is_aligned: bool, record: TableRecord
) -> list[str]:
    """Return for each part of ``samples`` an SQL expression that has its rows of a later table.

    Parts are matched by position, because a table that a compaction does not change keeps its old
    origins. If they are not aligned, each part has to search all of the source's rows.
    """
    paths = [record.path(number) for number in _parts_from(samples, record)]
    if paths and not is_aligned:
        return [scan_files(storage, paths)] * len(samples.parts)
    no_rows = f"(FROM {scan_files(storage, [record.path(0)])} LIMIT 0)"
    scans = [scan_files(storage, [path]) for path in paths]
    return scans + [no_rows] * (len(samples.parts) - len(scans))


def _find_hashes(split: Split, samples: TableRecord) -> TableRecord:
    """Return the score table with a source's ``sha256``, or else the one with its contents."""
    source = parse_table(samples.table).name
    own = [item for item in split.of_kind(Tables.SCORES) if parse_table(item.table).name == source]
    names = ("sha256", CONTENT_HASHES.name)
    return next(record for name in names for record in own if name in score_names(record))


def _digest_by_origin(parts: Sequence[SplitPart], roles: pa.Table) -> dict[str, str]:
    """Map each source part's name, such as ``photos/00003``, to a hash of its held-out samples.

    Later phases use the hashes to recompute only the parts whose held-out samples have changed.
    """
    origins = pa.array([part.origin for part in parts], pa.string()).take(roles["part"])
    with connect_in_memory() as con:
        con.register("roles", roles.drop_columns("part").append_column("origin", origins))
        rows = con.sql("""
            SELECT origin, md5(string_agg(sample_id || role ORDER BY sample_id))
            FROM (SELECT DISTINCT * FROM roles) GROUP BY origin ORDER BY origin
        """)
        return dict(rows.fetchall())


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


def held_out_table(recipe: SplitSettings) -> HeldOutTable:
    """Describe the held-out table of a recipe, whose decisions must be up to date."""
    split = load_split(recipe.storage, recipe.dataset, recipe.hold_out, recipe.hold_out_by)
    return HeldOutTable.from_splits(Tables.HELD_OUT.of(recipe.dataset), (split,))
