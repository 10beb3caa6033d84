"""Overrides: the samples that a person keeps, drops or recaptions, whatever the rules decide.

    the recipe's CSV file ──┐
    the label `override`  ──┼─►  samples/<source>, amended for the dataset
    `source_state`        ──┤
    samples/<source>      ──┘

An override follows its file through a rename (see `renamed_samples`).
`nextscale explore` and the Python API write the label. The amended samples are another version of
the same table, with corrected captions and the columns `AMENDMENTS`. A part without changes keeps
its `version`, and each row its digests, so later tables only compute the changed rows again.
"""

import logging
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import AMENDMENTS, OVERRIDE, digest, sample_id
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.part_files import PARTS, part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import (
    RowFilter,
    TableRecord,
    lineage,
    load_record,
    load_variants,
    save_record,
)
from nextscale.infra.text import index_spellings
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.engine.id_search import Ids, read_matches
from nextscale.pipelines.engine.job import is_finished
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.row_inputs import (
    CONTENT_DIGEST,
    path_of,
    read_row_inputs,
    write_row_inputs,
)
from nextscale.pipelines.engine.table import Table, stored
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.engine.unit_reader import set_column
from nextscale.pipelines.sources.labels import read_labels, save_labels
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.missing_marks import remove_marks
from nextscale.pipelines.sources.parts import DatasetPart, dataset_parts
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.outdated_keeps import (
    OUTDATED_KEEP,
    find_outdated_keeps,
)
from nextscale.pipelines.stages.index_sources.override_file import (
    Line,
    Override,
    check_caption,
    read_overrides,
)
from nextscale.pipelines.stages.index_sources.renamed_samples import find_renamed, read_remembered
from nextscale.pipelines.stages.index_sources.source_state import (
    PartState,
    SourceState,
    leave_out_other_splits,
    read_state,
)
from nextscale.pipelines.stages.settings import IndexSettings

logger = logging.getLogger(__name__)

MAX_WARNINGS = 20
MAX_LOST_LABELS = 5  # After a move, all labels may have lost their samples.
_UNUSED = "unused_overrides"  # This key of the metadata has the arguments of `log_unused`.
# This key has a short hash of each name in the file that has ever matched. It is too short to
# reveal a name that a takedown has removed since.
_MATCHED = "matched_overrides"
_HASH_LENGTH = 8
_UNSTABLE_ID = (
    "is one of several rows with the same key, and may be another one in another workspace: write "
    "KEY#CAPTION instead"
)
# A name is an id, a key, or a key with the caption that the source gives.
_FIND_SAMPLES = """
    WITH named AS (
        SELECT sample_id, source, key, file_index, length, caption,
            key || '#' || caption AS captioned_key
        FROM {samples}
        WHERE sample_id IN (FROM wanted) OR key IN (FROM wanted) OR captioned_key IN (FROM wanted)
    ), counts AS (
        SELECT source, key, count(*) > 1 OR count(occurrence) > 0 AS has_repeated_key
        FROM {samples}
        SEMI JOIN named USING (source, key) GROUP BY ALL
    )
    SELECT sample_id, key, captioned_key, file_index, length, caption, has_repeated_key
    FROM named JOIN counts USING (source, key)
"""


class Match(NamedTuple):
    """A sample that has a given name."""

    sample_id: str
    origin: str  # The name of its part.
    length: int | None  # The size of its file in bytes.
    # A hash of its caption, if other rows of its source have the same key. An override then only
    # means this row, whose id depends on the order in which the workspace has seen the rows.
    caption_hash: str | None


class Resolved(NamedTuple):
    """The overrides that have found their sample, and the others."""

    by_origin: dict[str, dict[str, Override]]  # The inner keys are sample ids.
    # Both lists have indices instead of names, because takedowns do not purge records.
    problems: list[tuple[int, str]]  # The index of a line, and what is wrong with it.
    lost_labels: list[int]  # The indices among the sorted ids of the labels.
    matched: list[str]  # The value of `_MATCHED`.


def apply_overrides(
    run: Run[IndexSettings], samples: tuple[TableRecord, ...]
) -> tuple[TableRecord, ...]:
    """Return each source's amended samples, if the dataset has ever needed any amendment.

    Videos get the state of their source before they are cut, and their clips get the overrides.

    Raises:
        ConfigError: If the recipe's file of overrides is missing or malformed, or if one of its
            lines has never matched exactly one sample.
    """
    recipe = run.recipe
    overrides = Overrides(recipe, samples, {}, ())
    if Tables.SAMPLES.includes(samples[0].table):
        overrides = Overrides(recipe, samples, load_override_labels(recipe), read_overrides(recipe))
    tables = [
        AmendedSamples(record, overrides, _read_state(run, source, record))
        for source, record in zip(recipe.sources, samples, strict=True)
    ]
    has_state = any(table.state.identity for table in tables)
    has_amendments = overrides.labels or overrides.lines or has_state
    if not (has_amendments or tables[0].exists(recipe.storage)):
        return samples
    return tuple(map(run.update, tables))


def _read_state(run: Run[IndexSettings], source: Source, samples: TableRecord) -> SourceState:
    if Tables.SAMPLES.includes(samples.table) and run.recipe.index_kind(source) == Tables.VIDEOS:
        return SourceState(run.recipe.storage, source, samples)
    listing = run.listings[source.name] if run.listings else list_source(source)
    is_dry = run.is_dry or not run.steps
    return read_state(run.recipe.storage, source, samples, listing.split_lists, is_dry=is_dry)


@dataclass(frozen=True)
class Overrides:
    """A dataset's overrides from labels and from its file, and the samples that they name."""

    recipe: IndexSettings
    samples: tuple[TableRecord, ...]  # One table for each source.
    labels: Mapping[str, Override]  # The keys are sample ids.
    lines: Sequence[Line]

    @cached_property
    def version(self) -> str:
        """A digest of all that `resolved` depends on. A key must be unique among all sources."""
        parts = (part for record in self.samples for part in record.parts)
        versions = (f"{part.origin} {part.version}" for part in parts)
        num_held = forgotten.count_all_rereads(self.recipe.storage)  # It may outdate a `keep`.
        held = [f"{num_held} held"] if num_held and (self.labels or self.lines) else []
        return digest(repr(self.labels), repr(self.lines), *versions, *held)

    @cached_property
    def resolved(self) -> Resolved:
        """The result of searching all samples for the names. The file wins against labels."""
        storage = self.recipe.storage
        by_name = {**self.labels, **{line.sample: line.override for line in self.lines}}
        is_kept = {name: override.keep for name, override in by_name.items()}
        matches = match_names(self.recipe, self.samples, is_kept)
        matched = self._require_matches(matches)
        overrides = {matches[id_][0]: label for id_, label in self.labels.items() if matches[id_]}

        problems = []
        for index, line in enumerate(self.lines):
            if len(matches[line.sample]) != 1:
                problems.append((index, _describe_mismatch(matches[line.sample])))
                continue
            [match] = matches[line.sample]
            if match.caption_hash and line.sample == match.sample_id:
                problems.append((index, _UNSTABLE_ID))
            earlier = overrides.get(match, line.override)
            caption = line.override.caption or earlier.caption
            overrides[match] = Override(line.override.keep, caption)
            if earlier.keep != line.override.keep or earlier.caption not in (None, caption):
                problems.append((index, "has another override, which this line replaces"))

        named_ids = {name: found[0].sample_id for name, found in matches.items() if len(found) == 1}
        kept_ids = {name: id_ for name, id_ in named_ids.items() if is_kept[name]}
        held = find_outdated_keeps(self.recipe, self.samples, kept_ids)
        overrides = {
            match: override
            for match, override in overrides.items()
            if not (override.keep and match.sample_id in held)
        }
        problems += (
            (index, OUTDATED_KEEP)
            for index, line in enumerate(self.lines)
            if kept_ids.get(line.sample) in held
        )

        # The row of a forgotten sample stays anonymous, although the file may still name its id.
        forgotten_ids = forgotten.find(storage, {*self.labels, *(m.sample_id for m in overrides)})
        by_origin: dict[str, dict[str, Override]] = defaultdict(dict)
        for match, override in overrides.items():
            if match.sample_id not in forgotten_ids:
                by_origin[match.origin][match.sample_id] = override
        lost_labels = [
            index
            for index, id_ in enumerate(sorted(self.labels))
            if not matches[id_] and id_ not in forgotten_ids
        ]
        return Resolved(by_origin, problems, lost_labels, matched)

    def _require_matches(self, matches: Mapping[str, Sequence[Match]]) -> list[str]:
        """Return the new `_MATCHED`. Raises ConfigError for a line that has never matched."""
        recipe = self.recipe
        storage = recipe.storage
        matched = {
            name_hash[:_HASH_LENGTH] for name_hash in read_remembered(storage, recipe.dataset)
        }
        for samples in self.samples:
            for record in (
                load_record(storage, samples.table),
                *load_variants(storage, samples.table),
            ):
                if record and record.row_filter.amended_for == recipe.dataset:
                    matched.update(record.metadata.get(_MATCHED, ()))

        hashes = {line.sample: digest(line.sample)[:_HASH_LENGTH] for line in self.lines}
        for line in self.lines:
            name = line.sample
            if len(matches[name]) == 1 or hashes[name] in matched:
                continue
            keys = {name, name.partition("#")[0]}
            ids = [sample_id(source.name, key) for source in recipe.sources for key in keys]
            if not forgotten.find(storage, [name, *ids]):
                raise ConfigError(
                    f"{recipe.overrides}, line {line.number}: `{name}` "
                    f"{self._describe_fix(name, matches[name])}, or delete the line"
                )
        return sorted(set(hashes.values()))

    def _describe_fix(self, key: str, matches: Sequence[Match]) -> str:
        """Return what is wrong with a line. Before a first run, `results` cannot show the ids."""
        found = {match.sample_id for match in matches if not match.caption_hash}
        ids = {source.name: sample_id(source.name, key) for source in self.recipe.sources}
        choices = [f"{id_} for source {source}" for source, id_ in ids.items() if id_ in found]
        if len(choices) < 2:
            return _describe_mismatch(matches, is_ignored=False)
        return f"matches {len(matches):,} samples: write the id {' or '.join(choices)}"

    def log_unused(self, problems: Sequence[tuple[int, str]], lost_labels: Sequence[int]) -> None:
        """Warn about the overrides that these fields of `Resolved` list."""
        if not problems and not lost_labels:
            return
        # A drop that has lost its sample still applies to its image (see `stages.drops`).
        remembered = read_remembered(self.recipe.storage, self.recipe.dataset)
        followed = {
            name_hash
            for name_hash in map(digest, list_drops(self.recipe))
            if name_hash in remembered and not remembered[name_hash][-1]["caption_hash"]
        }
        ids = sorted(self.labels)
        lost_labels = [index for index in lost_labels if digest(ids[index]) not in followed]
        problems = [
            (index, problem)
            for index, problem in problems
            if problem != _describe_mismatch(()) or digest(self.lines[index].sample) not in followed
        ]

        file = self.recipe.overrides
        for index, problem in problems[:MAX_WARNINGS]:
            line = self.lines[index]
            logger.warning(f"  {file}, line {line.number}: `{line.sample}` {problem}")
        if len(problems) > MAX_WARNINGS:
            logger.warning(f"  {file} has {len(problems) - MAX_WARNINGS:,} more such lines")
        if not lost_labels:
            return

        logger.warning(
            f"  {len(lost_labels):,} overrides from `explore` or Python have lost their sample, "
            "and are ignored: repeat them if it has a new key, and remove them with `undo(ID)` in "
            "Python"
        )
        shown = [ids[index] for index in lost_labels[:MAX_LOST_LABELS]]
        keys = _find_former_keys(self.recipe.storage, self.samples, shown)
        for id_ in shown:
            label = self.labels[id_]
            decision = "recaption" if label.caption else label.decision
            former_key = f", which had the key `{keys[id_]}`" if id_ in keys else ""
            logger.warning(f"    {decision} {id_}{former_key}")
        if len(lost_labels) > len(shown):
            logger.warning(f"    and {len(lost_labels) - len(shown):,} more")


@dataclass(frozen=True)
class AmendedSamples(Table):
    """The samples of one source with a dataset's overrides."""

    samples: TableRecord
    overrides: Overrides
    state: SourceState

    @property
    def table(self) -> str:
        return self.samples.table

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        return (self.samples,)

    @property
    def row_spec(self) -> str:
        return self.samples.row_spec  # Another one would change the version of every row.

    @property
    def row_filter(self) -> RowFilter:
        return RowFilter(amended_for=self.overrides.recipe.dataset)

    @property
    def fingerprint(self) -> str:
        version = self.overrides.version
        return digest(version, *self.state.identity) if self.state.identity else version

    def exists(self, storage: Storage) -> bool:
        """Return whether an earlier run of the dataset has amended these samples."""
        old = stored(storage, self)
        return old is not None and old.row_filter == self.row_filter

    def reuse(self, storage: Storage, old: TableRecord) -> TableRecord:
        """Return the stored record, with the current metadata of the source, such as its path."""
        self._log_unused(old)
        own = {key: old.metadata[key] for key in (_UNUSED, _MATCHED) if key in old.metadata}
        return replace(old, metadata=self.samples.metadata | own)

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        """Write the parts whose samples or overrides have changed, and return the new record."""
        by_origin, problems, lost_labels, matched = self.overrides.resolved
        existing = set(storage.names(f"{self.table}/{PARTS}"))
        parts = []
        tasks = []
        for number, part in enumerate(self.samples.parts):
            overrides = by_origin.get(part.origin, {})
            state = self.state.of_part(number)
            fingerprint = digest(part.version, repr(sorted(overrides.items())), *state.identity)
            file = part_file(part.origin, fingerprint)
            version = fingerprint if overrides or state.identity else part.version
            parts.append(replace(part, file=file, fingerprint=fingerprint, version=version))
            if not is_finished(file, existing):
                target = f"{self.table}/{file}"
                path = self.samples.path(number)
                tasks.append((storage, self.state.source, path, target, overrides, state))
        list(parallel_map(_write_amended, tasks))

        unused = {"problems": problems, "lost_labels": lost_labels}
        record = replace(
            self.samples,
            fingerprint=self.fingerprint,
            parts=tuple(parts),
            metadata=self.samples.metadata | {_UNUSED: unused, _MATCHED: matched},
            inputs=lineage(self.inputs),
            row_filter=self.row_filter,
        )
        # It gets no record in `runs`, where readers look for the operators of the samples.
        save_record(storage, record)
        self._log_unused(record)
        return record

    def _log_unused(self, record: TableRecord) -> None:
        if self.samples is self.overrides.samples[0]:  # All sources have the same lists.
            self.overrides.log_unused(**record.metadata[_UNUSED])


def _write_amended(
    storage: Storage,
    source: Source,
    path: str,
    target: str,
    overrides: Mapping[str, Override],
    state: PartState,
) -> None:
    """Write a part of `samples` with its amendments, and then the digests of its rows."""
    rows = leave_out_other_splits(storage.read_table(path), state)
    if state.has_marks:
        rows = remove_marks(source, rows)
    positions = pc.index_in(rows["sample_id"], pa.array(list(overrides), pa.string()))
    decisions = pa.array([override.decision for override in overrides.values()], pa.string())
    captions = pa.array([override.caption for override in overrides.values()], pa.string())
    corrected = captions.take(positions)
    replaced = pc.if_else(corrected.is_valid(), rows["caption"], None)

    caption_index = rows.column_names.index("caption")
    caption = pc.coalesce(corrected, rows["caption"])
    rows = rows.set_column(caption_index, rows.field(caption_index), caption)
    amendments = (decisions.take(positions), corrected, replaced)
    for column, values in zip(AMENDMENTS, amendments, strict=True):
        rows = rows.append_column(column, values)
    storage.write_part(target, rows, rows.schema, "sample_id")
    if state.versions is None:
        storage.write(path_of(target), storage.read(path_of(path)))
        return
    digests = read_row_inputs(storage, path)
    versions = pa.array(digests[CONTENT_DIGEST].to_numpy() ^ state.versions)
    metadata = digests.schema.metadata
    write_row_inputs(storage, target, set_column(digests, CONTENT_DIGEST, versions), metadata)


def load_override_labels(recipe: IndexSettings) -> dict[str, Override]:
    """Return the overrides from `nextscale explore` and the Python API, by sample id."""
    rows = read_labels(recipe.storage, recipe.dataset, OVERRIDE).to_pylist()
    return {row["sample_id"]: Override(row["value"], row.get("caption")) for row in rows}


def list_overrides(recipe: IndexSettings) -> dict[str, Override]:
    """Return the last override for each key or id, in the order in which they apply."""
    overrides = load_override_labels(recipe)
    for line in read_overrides(recipe):
        overrides.pop(line.sample, None)
        overrides[line.sample] = line.override
    return overrides


def list_drops(recipe: IndexSettings) -> frozenset[str]:
    """Return the keys and ids whose last override is `drop`."""
    return frozenset(name for name, item in list_overrides(recipe).items() if not item.keep)


def match_names(
    recipe: IndexSettings, samples: tuple[TableRecord, ...], is_kept: Mapping[str, bool]
) -> dict[str, list[Match]]:
    """Return the samples for the name of each override, also if their files have been renamed.

    ``samples`` has the tables without amendments, and ``is_kept`` has each name's decision.
    """
    parts = dataset_parts(recipe.sources, samples)
    matches = _find_samples(recipe.storage, parts, set(is_kept))
    lost = {name: is_kept[name] for name, found in matches.items() if not found}
    if lost:
        taken = {match.sample_id for found in matches.values() for match in found}
        renamed = find_renamed(recipe, samples, lost, taken)
        by_id = _find_samples(recipe.storage, parts, set(renamed.values()))
        matches |= {name: by_id[id_] for name, id_ in renamed.items()}
    return matches


def save_overrides(
    recipe: IndexSettings, samples: Collection[str], keep: bool | None, caption: str | None = None
) -> None:
    """Store overrides as labels, which the next run applies. Unknown samples get a warning.

    Args:
        recipe: The recipe of a curated dataset.
        samples: Keys or sample ids.
        keep: Whether to keep the samples. None removes their overrides, including captions.
        caption: Their corrected caption. With None, an earlier correction stays.

    Raises:
        ConfigError: If the dataset has not been curated, or the caption cannot be used.
    """
    if not all(isinstance(name, str) for name in samples):
        raise ConfigError("samples must be keys or ids: unpack a list, as in `keep(*keys)`")
    if caption is not None:
        check_caption(recipe, caption)

    storage = recipe.storage
    decided = snapshot.decided(storage, recipe.dataset, recipe.sources)
    with leases.use_workspace(storage):
        matches = _find_samples(storage, [part.place for part in decided.parts], set(samples))
        # The override of a sample that no longer exists can still be removed by its id.
        removable = load_override_labels(recipe) if keep is None else {}
        values = {}
        for name in samples:
            if len(matches[name]) == 1:
                values[matches[name][0].sample_id] = keep
            elif name in removable:
                values[name] = None
            else:
                logger.warning(f"`{name}` {_describe_mismatch(matches[name])}")
        save_labels(storage, recipe.dataset, OVERRIDE, values, caption)


def _find_samples(
    storage: Storage, parts: Sequence[DatasetPart], names: set[str]
) -> dict[str, list[Match]]:
    """Return for each name the samples that have it as their id, key or `KEY#CAPTION`."""
    matches: dict[str, list[Match]] = {name: [] for name in names}
    if not names:
        return matches

    name_by_spelling = index_spellings(names)
    samples = scan_files(storage, [part.samples.path(part.part) for part in parts])
    with databases.borrow(storage, *databases.machine_limits()) as con:
        con.register("wanted", pa.table({"name": list(name_by_spelling)}))
        rows = con.execute(_FIND_SAMPLES.format(samples=samples)).fetchall()
    for id_, key, captioned_key, file_index, length, caption, has_repeated_key in rows:
        caption_hash = digest(caption or "") if has_repeated_key else None
        match = Match(id_, parts[file_index].origin, length, caption_hash)
        for spelling in {id_, key, captioned_key} & name_by_spelling.keys():
            matches[name_by_spelling[spelling]].append(match)
    return matches


def _find_former_keys(
    storage: Storage, current: Sequence[TableRecord], ids: Collection[str]
) -> dict[str, str]:
    """Return the keys of samples that the tables ``current`` no longer have, by sample id."""
    paths: set[str] = set()
    for table in catalog.table_paths(storage, {Tables.SAMPLES}):
        paths.update(own_parquet_files(storage, table))
    for record in current:
        paths.difference_update(record.paths())
    wanted = {"sample_id": Ids(frozenset(ids))}
    rows = read_matches(storage, sorted(paths), wanted, ["sample_id", "key"])
    return {row["sample_id"]: row["key"] for row in rows}


def _describe_mismatch(matches: Sequence[Match], *, is_ignored: bool = True) -> str:
    """Return the message for a name that does not match exactly one sample, without the name."""
    effect = ", and is ignored" if is_ignored else ""
    if matches:
        return (
            f"matches {len(matches):,} samples{effect}: write KEY#CAPTION, or use a `sample_id` "
            "of `results`"
        )
    return f"matches no sample{effect}: use a `key` or `sample_id` of `results`"
