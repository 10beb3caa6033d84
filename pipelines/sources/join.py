"""Find the rows of a source's ``annotations`` that belong to each of its samples.

A join compares one key of each side for equality, and refuses keys that are not unique. The keys of
the samples and the rows of the annotations are shuffled into groups, each of which DuckDB joins. A
second shuffle brings the matches to the parts of their samples. Every table is therefore read once.
Large joins run on Ray Data, which spills to disk (see `engine.dataflow`).
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SOURCE_TEXTS
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.pipelines.engine.dataflow import GROUP_KEY, Dataflow, Loop, Rows
from nextscale.pipelines.engine.pool import is_left_out
from nextscale.pipelines.sources.annotations import (
    BATCH_ROWS,
    AnnotationTable,
    count_lines,
    find_tables,
    read_notes,
    sample_key,
)
from nextscale.pipelines.sources.joined_values import add_matches, can_be_joined
from nextscale.pipelines.sources.records import Row, SourceEntry
from nextscale.pipelines.sources.samples import BARE_SAMPLES
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.table_options import SHARD, Annotations

GROUP_BYTES = 64 << 20
_MISTAKES = -1  # The group of the rows whose `problem` stops the run.

# Both sides of a join, and their matches, have these columns. `part` and `row` locate a sample,
# which has the key `sample` and is at `place`. `file` and `line` locate a row of the annotations.
_SIDES = pa.schema(
    [(name, pa.int64()) for name in (GROUP_KEY, "step", "part", "row", "file", "line")]
    + [(name, pa.large_string()) for name in ("scope", "key", "sample", "place")]
    + [(name, pa.large_string()) for name in ("caption", "metadata", "problem")]
)
# Samples with equal keys of their own are the same file or text, so they may share a row. So may
# the turns or clips of one record, unless that row has a caption.
_FIND_REPEATED_KEY = """
    WITH repeated AS (
        SELECT scope, key FROM sides GROUP BY ALL
        HAVING count(part) > 0 AND count(file) > 0 AND count(*) > 2
    )
    SELECT key,
        min(sample) <> max(sample)
            AND (min(place) <> max(place) OR count(caption) > 0) AS is_shared,
        if(min(place) <> max(place), [min(place), max(place)], [min(sample), max(sample)]),
        [min([file, line]) FILTER (file IS NOT NULL), max([file, line]) FILTER (file IS NOT NULL)]
    FROM sides SEMI JOIN repeated USING (scope, key) GROUP BY scope, key
    HAVING is_shared OR (count(file) > 1 AND NOT ($several_captions AND count(caption) > 0))
    ORDER BY key, scope LIMIT 1
"""
_MATCH = f"""
    SELECT samples.part AS {GROUP_KEY}, samples.row,
        notes.file, notes.line, notes.caption, notes.metadata, notes.problem
    FROM (FROM sides WHERE part IS NOT NULL) AS samples
    JOIN (FROM sides WHERE file IS NOT NULL) AS notes USING (scope, key)
"""

ReadPart = Callable[[int], pa.Table]  # Returns the rows of `samples` in the part with a number.


@dataclass(frozen=True)
class Join:
    """One entry of a source's ``annotations``, with its files."""

    source: Source
    step: int  # The position in ``annotations``.
    tables: tuple[AnnotationTable, ...]
    wanted: pa.Array | None = None  # If there are only a few samples, these are their keys.

    @property
    def settings(self) -> Annotations:
        return self.source.annotations[self.step]

    def match(
        self,
        flow: Dataflow,
        num_groups: int,
        num_parts: int,
        read_part: ReadPart,
        files: Sequence[int],
    ) -> Rows:
        """Return a row for each match of a sample and a row, whose group is the sample's part.

        ``num_groups`` is the number of separate joins, and ``files`` are the numbers of the tables
        to read. Raises ConfigError for a damaged table, or for a key that is not unique.
        """
        notes = flow.map_numbers(partial(self._read_notes, num_groups), files)
        self._raise_mistake(flow, notes)
        keys = flow.map_numbers(partial(self._read_keys, read_part, num_groups), range(num_parts))
        matches = flow.map_groups(self._match_group, keys + notes)
        self._raise_mistake(flow, matches)
        return matches

    def match_in_memory(self, parts: Sequence[pa.Table]) -> pa.Table:
        """Return `match` for a few samples, without holding the rows for all others."""
        keys = [key for part in parts for key in self.list_keys(part)]
        scopes = {scope for _, scope, *_ in keys}
        files = [file for file, table in enumerate(self.tables) if table.scope in scopes]
        join = replace(self, wanted=pa.array([key for _, _, key, *_ in keys], pa.string()))
        matches = join.match(Loop(GROUP_BYTES), 1, len(parts), parts.__getitem__, files)
        return pa.concat_tables([_SIDES.empty_table(), *matches])

    def _raise_mistake(self, flow: Dataflow, rows: Rows) -> None:
        mistakes = flow.collect(flow.map_tables(_select_mistakes, rows))
        if mistakes:
            message = min(row["problem"] for row in mistakes)
            raise ConfigError(f"source `{self.source.name}`: in {self.settings.path}, {message}")

    def list_keys(self, samples: pa.Table) -> Iterator[tuple[int, str, str, str, str]]:
        """Yield the row, scope, key, own key and place of each sample that a row may refer to."""
        columns = ["key", "occurrence", "uri", "table_row", SOURCE_TEXTS, "error"]
        columns.append("metadata" if self.settings.by == "id" else "files")
        has_scopes = bool(self.tables[0].scope)
        for start in range(0, len(samples), BATCH_ROWS):
            batch = samples.select(columns).slice(start, BATCH_ROWS)
            for row, sample in enumerate(batch.to_pylist(), start):
                if not can_be_joined(self.source, sample):
                    continue
                key = sample_key(self.source, self.settings, sample)
                if key is not None:
                    scope = _input_file(sample) if has_scopes else ""
                    yield row, scope, key, sample["key"], sample["table_row"] or sample["key"]

    def _read_keys(self, read_part: ReadPart, num_groups: int, part: int) -> Iterator[pa.Table]:
        columns = list(zip(*self.list_keys(read_part(part)), strict=True))
        if columns:
            keys = pa.table(columns, ["row", "scope", "key", "sample", "place"])
            yield _in_groups(_with_columns(keys, part=part), num_groups)

    def _read_notes(self, num_groups: int, file: int) -> Iterator[pa.Table]:
        """Yield the rows of a table that have a key, up to its first mistake."""
        table = self.tables[file]
        num_lines = 0
        unseen = {"key": self.settings.column, "caption": self.settings.caption_column}
        for notes in read_notes(self.source, self.settings, table):
            damage = notes["problem"].filter(notes["is_damaged"])
            if len(damage):
                yield _mistake(f"{damage[0].as_py()}: repair or remove this table")
                return
            num_lines = notes["line"][-1].as_py()
            unseen = {name: unseen[name] for name in unseen if notes[name].null_count == len(notes)}
            keys = notes["key"]
            is_needed = keys.is_valid() if self.wanted is None else pc.is_in(keys, self.wanted)
            side = _with_columns(notes.filter(is_needed), file=file, scope=table.scope)
            yield _in_groups(side, num_groups)

        for column in filter(None, unseen.values() if num_lines else ()):
            yield _mistake(f"no row of {table.uri} has a `{column}`: correct or remove this table")
        # If parallel lists differ in length, all captions after some line are shifted.
        expected = (
            count_lines(self.source, table.scope) if self.settings.by == "line" else num_lines
        )
        if num_lines != expected:
            counts = f"{table.uri} has {num_lines:,} lines, but {table.scope} has {expected:,}"
            yield _mistake(f"{counts}: give each sample one line in both")

    def _match_group(self, sides: pa.Table) -> pa.Table:
        with connect_in_memory() as con:
            con.register("sides", sides)
            parameters = {"several_captions": self.settings.several_captions}
            repeated = con.execute(_FIND_REPEATED_KEY, parameters).fetchone()
            if repeated:
                return _mistake(self._explain_repeat(*repeated))
            return _with_columns(con.sql(_MATCH).to_arrow_table(), step=self.step)

    def _explain_repeat(
        self, key: str, is_shared: bool, samples: list[str], rows: list[list[int]]
    ) -> str:
        """Return the message for a result of `_FIND_REPEATED_KEY`."""
        places = samples
        fix = "join by a value that only one sample has, such as its `key`"
        if not is_shared:
            places = [f"{self.tables[file].uri} row {line:,}" for file, line in rows]
            fix = "remove one"
            if not self.settings.several_captions:
                fix += ", or set `several_captions: true` if they are captions of one sample"
        elif self.source.kind != "folder" and not self.tables[0].scope:
            fix += f", or give each file its own table, as in `path: '../tables/{SHARD}.csv'`"
        repeat = f"the {self.settings.by} {key[:100]!r} is not unique"
        return f"{repeat}, because {' and '.join(places)} have it: {fix}"


def _with_columns(rows: pa.Table, **constants: Any) -> pa.Table:
    """Return rows with the schema `_SIDES`. A column that they lack is constant or null."""
    columns = []
    for field in _SIDES:
        if field.name in rows.column_names:
            columns.append(rows[field.name].cast(field.type))
        else:
            columns.append(pa.repeat(pa.scalar(constants.get(field.name), field.type), len(rows)))
    return pa.table(columns, _SIDES)


def _in_groups(side: pa.Table, num_groups: int) -> pa.Table:
    """Give rows with equal keys the same group."""
    if num_groups == 1:
        return side.set_column(0, GROUP_KEY, pa.repeat(0, len(side)))
    with connect_in_memory() as con:
        con.register("side", side.select(["scope", "key"]))
        groups = con.sql(f"SELECT (hash(scope, key) % {num_groups})::BIGINT FROM side")
        return side.set_column(0, GROUP_KEY, groups.to_arrow_table()[0])


def _mistake(message: str) -> pa.Table:
    return _with_columns(pa.table({GROUP_KEY: [_MISTAKES], "problem": [message]}))


def _select_mistakes(rows: pa.Table) -> pa.Table:
    return rows.filter(pc.field(GROUP_KEY) == _MISTAKES)


def _input_file(sample: Row) -> str:
    """Return the tar or table that contains a sample."""
    return str(sample["table_row"].rpartition("#")[0] if sample["table_row"] else sample["uri"])


def empty_match(part: int) -> pa.Table:
    """Return a row that matches nothing, so that a part without matches has a group."""
    return _with_columns(pa.table({GROUP_KEY: [part]}))


def list_joins(source: Source, entries: Sequence[SourceEntry]) -> tuple[Join, ...]:
    """Return the joins of a source with the files ``entries``, in their order."""
    return tuple(
        Join(source, step, find_tables(source, settings, entries))
        for step, settings in enumerate(source.annotations)
    )


def annotate_tables(
    source: Source, entries: Sequence[SourceEntry], parts: list[pa.Table]
) -> list[pa.Table]:
    """Join the annotations to a few samples in memory, and leave out those outside of a subset.

    ``parts`` are tables of `samples` from the source's files ``entries``. Raises ConfigError.
    """
    if not source.annotations:
        return parts
    all_matches = pa.concat_tables(
        join.match_in_memory(parts) for join in list_joins(source, entries)
    )
    annotated = []
    for number, part in enumerate(parts):
        samples, _ = add_matches(source, part, all_matches.filter(pc.field(GROUP_KEY) == number))
        annotated.append(samples.filter(pc.invert(is_left_out(samples))))
    return annotated


def annotate(source: Source, entries: Sequence[SourceEntry], samples: list[Row]) -> list[Row]:
    """Apply `annotate_tables` to samples as `index_files` yields them."""
    if not source.annotations:
        return samples
    [table] = annotate_tables(source, entries, [pa.Table.from_pylist(samples, BARE_SAMPLES)])
    return list(table.to_pylist())
