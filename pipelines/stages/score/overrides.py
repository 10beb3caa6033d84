"""Overrides: the samples that a person keeps, drops or recaptions, whatever the rules decide.

    the recipe's CSV file ──┐
    the label `override`  ──┴─►  overrides/<dataset>  ─►  scores, duplicates, decisions, captions

`nextscale explore` and the Python API write the label. The table is partitioned like the dataset,
so that an override only outdates its own part of the later tables.
"""

import csv
import io
import logging
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import NamedTuple

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import OVERRIDE, OVERRIDES, digest
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases, records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.engine.id_search import Ids, read_matches
from nextscale.pipelines.engine.table import TableAction
from nextscale.pipelines.engine.whole_table import DriverTable, WholeTable
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.parts import DatasetPart, dataset_parts
from nextscale.pipelines.stages.score.fitted.labels import read_labels, save_labels

logger = logging.getLogger(__name__)

HEADER = ["sample", "decision", "caption"]
MAX_WARNINGS = 20
MAX_LOST_LABELS = 5  # After a move, all labels may have lost their samples.
_UNSTABLE_ID = (
    "is one of several rows with the same key, and may be another one in another workspace: write "
    "KEY#CAPTION instead"
)
# A name is an id, a key, or a key with the caption that the source gives.
_FIND_SAMPLES = """
    WITH named AS (
        SELECT sample_id, source, key, file_index, key || '#' || caption AS captioned_key
        FROM {samples}
        WHERE sample_id IN (FROM wanted) OR key IN (FROM wanted) OR captioned_key IN (FROM wanted)
    ), counts AS (
        SELECT source, key, count(*) > 1 OR count(occurrence) > 0 AS has_repeated_key
        FROM {samples}
        SEMI JOIN named USING (source, key) GROUP BY ALL
    )
    SELECT sample_id, key, captioned_key, file_index, has_repeated_key
    FROM named JOIN counts USING (source, key)
"""


class Override(NamedTuple):
    """What a person has decided about a sample."""

    keep: bool
    caption: str | None = None


class Line(NamedTuple):
    """An override in the recipe's file."""

    number: int
    sample: str  # A key, a sample id or `KEY#CAPTION`.
    override: Override


class Match(NamedTuple):
    """A sample that has a given name."""

    sample_id: str
    origin: str  # The name of its part.
    # Whether other rows of its source have the same key. Its id then depends on the order in which
    # the workspace has seen these rows.
    has_repeated_key: bool


@dataclass(frozen=True)
class OverridesTable(DriverTable):
    """The overrides from a file and from labels that apply to the dataset's current samples."""

    parts: tuple[DatasetPart, ...]
    labels: Mapping[str, Override]  # The keys are sample ids.
    lines: Sequence[Line]
    file: str | None

    @cached_property
    def fingerprint(self) -> str:
        # Overrides are not in `spec`, because takedowns do not purge the records of runs.
        samples = records.fingerprint(self.row_spec, self.inputs)
        # Scores find their overrides by the names of the parts, which compaction changes.
        origins = (part.origin for part in self.parts)
        return digest(samples, repr(self.labels), repr(self.lines), *origins)

    def write(self, storage: Storage) -> TableRecord:
        """Find the overridden samples, write them, and warn about the unusable overrides."""
        names = {*self.labels, *(line.sample for line in self.lines)}
        matches = _find_samples(storage, self.parts, names)
        overrides = {matches[id_][0]: label for id_, label in self.labels.items() if matches[id_]}

        problems = []
        for index, line in enumerate(self.lines):
            if len(matches[line.sample]) != 1:
                problems.append([index, _describe_mismatch(matches[line.sample])])
                continue
            [match] = matches[line.sample]
            if match.has_repeated_key and line.sample == match.sample_id:
                problems.append([index, _UNSTABLE_ID])
            earlier = overrides.get(match, line.override)
            caption = line.override.caption or earlier.caption
            overrides[match] = Override(line.override.keep, caption)
            if earlier.keep != line.override.keep or earlier.caption not in (None, caption):
                problems.append([index, "has another override, which this line replaces"])

        rows = defaultdict(list)
        for match, override in overrides.items():
            rows[match.origin].append({"sample_id": match.sample_id, **override._asdict()})
        writer = WholeTable(storage, self.table, self.fingerprint, OVERRIDES, "sample_id")
        parts = tuple(
            writer.write(part.origin, partial(pa.Table.from_pylist, rows[part.origin], OVERRIDES))
            for part in self.parts
        )
        # This stays set, or the scores would return to an outdated version without corrections.
        previous = records.load_record(storage, self.table)
        has_captions = previous is not None and previous.metadata["has_captions"]
        has_captions |= any(override.caption for override in overrides.values())
        metadata = {"problems": problems, "has_captions": has_captions}
        record = TableRecord(self.table, self.fingerprint, "", "sample_id", parts, metadata)
        self._log_problems(record)
        self._log_lost_labels(storage, record)
        return record

    def reuse(self, storage: Storage, old: TableRecord) -> TableRecord:
        self._log_problems(old)
        self._log_lost_labels(storage, old)
        return old

    def _log_problems(self, record: TableRecord) -> None:
        problems = record.metadata["problems"]
        for index, problem in problems[:MAX_WARNINGS]:
            line = self.lines[index]
            logger.warning(f"  {self.file}, line {line.number}: `{line.sample}` {problem}")
        if len(problems) > MAX_WARNINGS:
            logger.warning(f"  {self.file} has {len(problems) - MAX_WARNINGS:,} more such lines")

    def _log_lost_labels(self, storage: Storage, record: TableRecord) -> None:
        """Warn about the labels that the table lacks, because their sample no longer exists."""
        lost = set(self.labels)
        for path, part in zip(record.paths(), record.parts, strict=True):
            if lost and part.num_rows:
                lost -= set(storage.read_table(path, ["sample_id"])["sample_id"].to_pylist())
        lost -= forgotten.find(storage, lost)
        if not lost:
            return

        logger.warning(
            f"  {len(lost):,} overrides from `explore` or Python have lost their sample, and are "
            "ignored: repeat them if it has a new key, and remove them with `undo(ID)` in Python"
        )
        shown = sorted(lost)[:MAX_LOST_LABELS]
        keys = _find_former_keys(storage, self.inputs, shown)
        for id_ in shown:
            label = self.labels[id_]
            decision = "recaption" if label.caption else "keep" if label.keep else "drop"
            former_key = f", which had the key `{keys[id_]}`" if id_ in keys else ""
            logger.warning(f"    {decision} {id_}{former_key}")
        if len(lost) > len(shown):
            logger.warning(f"    and {len(lost) - len(shown):,} more")


def update_overrides(
    recipe: Recipe, samples: tuple[TableRecord, ...], run: TableAction
) -> TableRecord | None:
    """Apply ``run`` to the table of overrides, or return None if the dataset never had any.

    Raises:
        ConfigError: If the recipe's file of overrides is missing or malformed.
    """
    table = Tables.OVERRIDES.of(recipe.dataset)
    labels = load_override_labels(recipe)
    lines = _read_lines(recipe)
    if not labels and not lines and records.load_record(recipe.storage, table) is None:
        return None
    parts = dataset_parts(recipe.sources, samples)
    overrides = OverridesTable(table, {}, samples, parts, labels, lines, recipe.overrides)
    return run(recipe.storage, overrides)


def load_override_labels(recipe: Recipe) -> dict[str, Override]:
    """Return the overrides from `nextscale explore` and the Python API, by sample id."""
    rows = read_labels(recipe.storage, recipe.dataset, OVERRIDE).to_pylist()
    return {row["sample_id"]: Override(row["value"], row.get("caption")) for row in rows}


def save_overrides(
    recipe: Recipe, samples: Collection[str], keep: bool | None, caption: str | None = None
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


def check_caption(recipe: Recipe, caption: str, place: str = "caption") -> None:
    """Raise ConfigError, starting with ``place``, if a corrected caption cannot be used."""
    if not recipe.modality.has_captions:
        raise ConfigError(
            f"{place}: {recipe.media} samples have no captions: keep or drop the sample, or edit "
            "its source"
        )
    if not caption.strip():
        raise ConfigError(f"{place}: the text is empty: write a caption, or drop the sample")


def _read_lines(recipe: Recipe) -> list[Line]:
    """Parse the recipe's file of overrides, if it has one. Raises ConfigError."""
    path = recipe.overrides
    if path is None:
        return []
    file = Storage(path)
    try:
        text = file.fs.cat_file(file.root).decode("utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"overrides: cannot read {path} ({error}): use a UTF-8 file") from None

    lines = []
    reader = csv.reader(io.StringIO(text, newline=""), skipinitialspace=True, strict=True)
    try:
        for row in reader:
            cells = [cell.strip() for cell in row]
            if any(cells) and cells not in (HEADER, HEADER[:2]):
                lines.append(_parse_line(recipe, reader.line_num, cells))
    except csv.Error as error:
        raise ConfigError(f"{path}, line {reader.line_num}: {error}: check the quotes") from None
    return lines


def _parse_line(recipe: Recipe, number: int, cells: list[str]) -> Line:
    """Return the override in the cells of one line. Raises ConfigError if they are invalid."""
    place = f"{recipe.overrides}, line {number}"
    if len(cells) not in (2, 3) or cells[1] not in ("keep", "drop"):
        raise ConfigError(
            f"{place}: {','.join(cells)!r} is invalid: write `KEY,keep`, `KEY,drop` or "
            "`KEY,keep,CAPTION`, with double quotes around a text that contains commas"
        )
    caption = cells[2] if len(cells) == 3 else ""
    if caption:
        check_caption(recipe, caption, place)
    return Line(number, cells[0], Override(cells[1] == "keep", caption or None))


def _find_samples(
    storage: Storage, parts: Sequence[DatasetPart], names: set[str]
) -> dict[str, list[Match]]:
    """Return for each name the samples that have it as their id, key or `KEY#CAPTION`."""
    matches: dict[str, list[Match]] = {name: [] for name in names}
    if not names:
        return matches

    samples = scan_files(storage, [part.samples.path(part.part) for part in parts])
    with databases.borrow(storage, *databases.machine_limits()) as con:
        con.register("wanted", pa.table({"name": list(names)}))
        rows = con.execute(_FIND_SAMPLES.format(samples=samples)).fetchall()
    for sample_id, key, captioned_key, file_index, has_repeated_key in rows:
        for name in {sample_id, key, captioned_key} & names:
            matches[name].append(Match(sample_id, parts[file_index].origin, has_repeated_key))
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


def _describe_mismatch(matches: Sequence[Match]) -> str:
    """Return the message for a name that does not match exactly one sample, without the name."""
    if matches:
        return (
            f"matches {len(matches):,} samples, and is ignored: write KEY#CAPTION, or use a "
            "`sample_id` of `results`"
        )
    return "matches no sample, and is ignored: use a `key` or `sample_id` of `results`"
