"""Join a source's ``annotations`` to its samples.

The keys of the samples and the rows of the annotations are shuffled into groups, each of which
DuckDB joins. A second shuffle brings the matches to the parts of their samples. Every table is
therefore read once. Large joins run on Ray Data, which spills to disk (see `engine.dataflow`).
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.pipelines.engine.dataflow import GROUP_KEY, Dataflow, Loop, Rows
from nextscale.pipelines.sources.annotations import (
    BATCH_ROWS,
    AnnotationTable,
    find_tables,
    line_of,
    merge_rows,
    normalize_name,
    read_notes,
    storable,
)
from nextscale.pipelines.sources.fields import find_value
from nextscale.pipelines.sources.formats.metadata import Note, clean_sample, combine, to_json
from nextscale.pipelines.sources.formats.tables import find_file, read_table
from nextscale.pipelines.sources.index import BARE_SAMPLES
from nextscale.pipelines.sources.keys import parse_key
from nextscale.pipelines.sources.source import Annotations, Row, Source, SourceEntry, failure

ALT_TEXT = "alt_text"  # The metadata field for a sample's own caption, if a named one replaces it.
JOINED_CAPTION = "joined_caption"  # The metadata field for a table's caption that is not used.
GROUP_BYTES = 64 << 20
_AMBIGUOUS = -1  # The group of the matches that state an ambiguous name.
# The names of a sample's file differ in their folders and extension, but not in this part.
_BASE_NAME = r"regexp_extract(key, '([^/.]*)[^/]*$', 1)"
_STEM = r"CREATE OR REPLACE TEMP MACRO stem(p) AS regexp_replace(p, '\.\d*\pL[\pL\d]*$', '')"

# Both sides of the join have these columns. `part` and `row` locate a sample, and `rank` orders its
# keys. Its `metadata` is the key of an image. `file` and `line` locate a row of the annotations.
_SIDES = pa.schema(
    [(name, pa.int64()) for name in (GROUP_KEY, "part", "row", "rank", "file", "line")]
    + [(name, pa.large_string()) for name in ("scope", "key", "caption", "metadata", "problem")]
)
# Images may share an id, such as that of their owner. But if it also has several rows, the ids are
# probably numbered anew in each shard. A hash or a URL is too long for that.
_CHOOSE_BY_VALUE = """
    SELECT part, row, rank, scope, key, if(num_rows > 1 AND len(key) < 32, file_key, '') AS path
    FROM (SELECT *, metadata AS file_key FROM sample_keys)
    JOIN (SELECT scope, key, count(*) AS num_rows FROM notes GROUP BY ALL) USING (scope, key)
"""
# A sample takes its most specific name that the table has. A whole path means no other file.
_CHOOSE_BY_NAME = """
    WITH split AS (
        SELECT *, string_split(key, '/') AS names, unnest(range(len(string_split(key, '/')))) AS cut
        FROM sample_keys
    ), endings AS (
        SELECT *, array_to_string(names[cut + 1:], '/') AS ending FROM split
    ), candidates AS (
        SELECT part, row, rank, scope, cut, stem(key) AS path,
            unnest([ending, stem(ending)]) AS key
        FROM endings
    ), best AS (
        FROM candidates SEMI JOIN notes USING (scope, key)
        QUALIFY row_number() OVER (PARTITION BY part, row ORDER BY rank, cut, len(key) DESC) = 1
    )
    FROM best QUALIFY cut = 0 OR min(cut) OVER (PARTITION BY scope, key) > 0
"""
_JOIN = f"""
    WITH sample_keys AS (FROM sides WHERE part IS NOT NULL),
    notes AS (FROM sides WHERE part IS NULL AND key IS NOT NULL),
    chosen AS MATERIALIZED ({{choose}})
    SELECT chosen.part AS {GROUP_KEY}, chosen.row, chosen.rank,
        file, line, caption, metadata, problem
    FROM chosen JOIN notes USING (scope, key)
    UNION ALL BY NAME (
        SELECT {_AMBIGUOUS} AS {GROUP_KEY},
            format('{{{{}}}} may be {{{{}}}} or {{{{}}}}', key, min(path), max(path)) AS problem
        FROM chosen GROUP BY scope, key HAVING min(path) <> max(path) ORDER BY problem LIMIT 1
    )
"""


class _Summary(NamedTuple):
    """What the samples need to know about the tables of their scope."""

    problem: str | None = None  # The first damage. The sample's row may be an unreadable one.
    num_lines: int = 0


@dataclass(frozen=True)
class Join:
    """One entry of a source's ``annotations``, with its files."""

    source: Source
    settings: Annotations
    tables: tuple[AnnotationTable, ...]
    # If there are only a few samples, these are their `hash_keys`. Other notes are not held.
    wanted: pa.Array | None = None

    def run(
        self,
        flow: Dataflow,
        num_groups: int,
        parts: Sequence[int],
        read_part: Callable[[int], pa.Table],
        finish_part: Callable[[int, pa.Table, list[bool]], pa.Table],
    ) -> Rows:
        """Return the results of ``finish_part``. Raises ConfigError for an ambiguous name.

        Args:
            flow: Runs the steps.
            num_groups: The number of separate joins.
            parts: The numbers of the parts of the samples.
            read_part: Returns the rows of `samples` in a part.
            finish_part: Receives a part's number, its annotated rows, and which have a match.
        """
        keys = flow.map_numbers(partial(self.read_keys, read_part, num_groups), parts)
        notes = flow.map_numbers(partial(self._read_notes, num_groups), range(len(self.tables)))
        summaries = self._summarize(flow.collect(flow.map_tables(_select_summaries, notes)))
        matches = flow.map_groups(self._join_group, keys + notes)
        del keys, notes

        ambiguous = [
            row["problem"] for row in flow.collect(flow.map_tables(_select_ambiguous, matches))
        ]
        if ambiguous:
            raise self._mistake(
                f"{min(ambiguous)}: add the folders or tars to the table's keys, or `exclude` one"
            )
        # A part without any match must be finished too.
        matches += flow.map_numbers(_empty_match, parts)
        return flow.map_groups(partial(self._annotate, read_part, finish_part, summaries), matches)

    def _mistake(self, message: str) -> ConfigError:
        return ConfigError(f"source `{self.source.name}`: in {self.settings.path}, {message}")

    def read_keys(
        self, read_part: Callable[[int], pa.Table], num_groups: int, part: int
    ) -> Iterator[pa.Table]:
        """Yield the keys by which a table may refer to the samples of a part."""
        columns = ["key", "uri", "table_row", "error"]
        columns += ["metadata"] if self.settings.by == "id" else ["files"]
        samples = read_part(part).select(columns)
        for start in range(0, len(samples), BATCH_ROWS):
            keys = []
            for row, sample in enumerate(samples.slice(start, BATCH_ROWS).to_pylist(), start):
                scope = self.scope_of(sample)
                image = sample["key"] if self.source.modality.is_image else ""
                for rank, key in enumerate([] if sample["error"] else self._keys_of(sample)):
                    keys.append((part, row, rank, scope, key, image))
            if keys:
                names = ["part", "row", "rank", "scope", "key", "metadata"]
                yield self._as_side(pa.table(list(zip(*keys, strict=True)), names), num_groups)

    def scope_of(self, sample: Row) -> str:
        return _input_file(sample) if self.tables[0].scope else ""

    def _keys_of(self, sample: Row) -> list[str]:
        """Return a sample's line, id or paths, with the preferred one first."""
        if self.settings.by == "line":
            _, _, number = sample["table_row"].rpartition("#")
            return [str(int(number) + 1)]
        if self.settings.by == "id":
            _, value = find_value(json.loads(sample["metadata"] or "{}"), self.settings.id_column)
            key = parse_key(value)
            return [] if key is None else [storable(key)]

        # The key of a sample in a folder or tar is its path. An edit has the paths of its images.
        paths = [sample["uri"] if sample["table_row"] else sample["key"]]
        paths += [file["uri"] for file in reversed(sample["files"] or ()) if file["uri"]]
        return [normalize_name(self.source, path) for path in paths]

    def _read_notes(self, num_groups: int, file: int) -> Iterator[pa.Table]:
        """Yield the readable rows of a table, and then a row without a key that summarises it."""
        table = self.tables[file]
        summary = _Summary()
        for notes in read_notes(self.source, self.settings, table):
            has_key = notes["key"].is_valid()
            problems = notes["problem"].filter(pc.invert(has_key))[:1].to_pylist()
            summary = _Summary(
                summary.problem or next(iter(problems), None), notes["line"][-1].as_py()
            )
            side = self._as_side(notes.filter(has_key), num_groups, file=file, scope=table.scope)
            if self.wanted is not None:
                side = side.filter(pc.is_in(self.hash_keys(side), self.wanted))
            yield side
        last = pa.table({"line": [summary.num_lines], "problem": [summary.problem]})
        yield self._as_side(last, num_groups, file=file, scope=table.scope)

    def _as_side(self, rows: pa.Table, num_groups: int, **constants: Any) -> pa.Table:
        """Give rows the columns `_SIDES`, including their group."""
        side = _with_columns(rows, **constants)
        groups = self.hash_keys(side).to_numpy() % num_groups
        return side.set_column(0, GROUP_KEY, pa.array(groups, pa.int64()))

    def hash_keys(self, side: pa.Table) -> pa.Array:
        """Return a uint64 for each row of `_SIDES`, which is equal for keys that may match."""
        base = _BASE_NAME if self.settings.by == "name" else "key"
        with connect_in_memory() as con:
            con.register("side", side)
            hashes = con.sql(f"SELECT hash(scope, {base}) FROM side").to_arrow_table()
        return hashes[0].combine_chunks()

    def _summarize(self, rows: list[dict[str, Any]]) -> dict[str, _Summary]:
        """Return the summary of each scope. Raises ConfigError if no result can be right."""
        if self.settings.by == "line" and len(rows) > 1 and not self.tables[0].scope:
            raise self._mistake(f"there are {len(rows):,} tables: name one to join by line")
        summaries: dict[str, _Summary] = {}
        for row in sorted(rows, key=lambda row: row["file"]):
            if row["problem"] and self.settings.subset:
                raise self._mistake(f"the subset is incomplete: {row['problem']}")
            if row["problem"] or self.settings.by == "line":
                summaries.setdefault(row["scope"], _Summary(row["problem"], row["line"]))
        return summaries

    def _join_group(self, sides: pa.Table) -> pa.Table:
        """Return a row for each match of a sample and a note, grouped by the sample's part."""
        choose = _CHOOSE_BY_NAME if self.settings.by == "name" else _CHOOSE_BY_VALUE
        with connect_in_memory() as con:
            con.register("sides", sides)
            con.execute(_STEM)
            return _with_columns(con.sql(_JOIN.format(choose=choose)).to_arrow_table())

    def _annotate(
        self,
        read_part: Callable[[int], pa.Table],
        finish_part: Callable[[int, pa.Table, list[bool]], pa.Table],
        summaries: Mapping[str, _Summary],
        matches: pa.Table,
    ) -> pa.Table:
        """Add their matches to the samples of one part."""
        part = matches[GROUP_KEY][0].as_py()
        samples = read_part(part)
        matches = matches.sort_by([(name, "ascending") for name in ("row", "rank", "file", "line")])
        count_lines = cache(partial(_count_lines, self.source))
        changed = BARE_SAMPLES.empty_table().select(["caption", "metadata", "error"])
        batches = [changed]
        is_matched = []
        for start in range(0, len(samples), BATCH_ROWS):
            batch = samples.slice(start, BATCH_ROWS)
            rows = batch.select(["key", "uri", "table_row", *changed.column_names]).to_pylist()
            notes = _notes_by_row(matches, start, start + BATCH_ROWS)
            for number, row in enumerate(rows, start):
                is_matched.append(number in notes)
                summary = summaries.get(self.scope_of(row), _Summary())
                if self.settings.by == "line" and not row["error"]:
                    uri = _input_file(row)
                    row["error"] = self._compare_lengths(uri, count_lines(uri), summary.num_lines)
                if row["error"]:
                    continue
                if number in notes:
                    self._add_note(row, merge_rows(self.source, self.settings, notes[number]))
                elif summary.problem:
                    self._add_note(row, Note(problem=summary.problem))
            batches.append(pa.Table.from_pylist(rows, changed.schema))

        changed = pa.concat_tables(batches)
        for name in changed.column_names:
            samples = samples.set_column(samples.column_names.index(name), name, changed[name])
        return finish_part(part, samples, is_matched)

    def _add_note(self, row: Row, note: Note) -> None:
        """Update a sample. Its own values win, unless the recipe names the table's caption."""
        own = Note(row["caption"], row["metadata"])
        if note.metadata and "null" in (own.metadata or ""):  # A null is not a value.
            given = json.loads(own.metadata or "")
            empty = {name for name in json.loads(note.metadata) if given.get(name) is None}
            own = own._replace(metadata=to_json({k: given[k] for k in given if k not in empty}))
        notes = [own, note]
        if own.caption and note.caption and own.caption != note.caption:
            if self.settings.caption_column:
                notes.insert(0, Note(note.caption, several=note.several))
                notes.append(Note(metadata=json.dumps({ALT_TEXT: own.caption})))
            else:
                notes.append(Note(metadata=json.dumps({JOINED_CAPTION: note.caption})))
        row.update(combine(notes))
        if row["caption"] != own.caption:
            row.update(clean_sample(self.source, row))

    def _compare_lengths(self, uri: str, num_lines: int, num_joined: int) -> dict[str, str] | None:
        """Return an error if parallel lists differ in length, because captions would be shifted."""
        if num_lines == num_joined:
            return None
        counts = f"{uri} has {num_lines:,} lines, but {self.settings.path} has {num_joined:,}"
        return failure("index", "bad_sidecar", f"{counts}: give each sample one line in both")

    def select(self, samples: pa.Table, is_matched: list[bool]) -> pa.ChunkedArray:
        """Return which samples stay. Failed rows do, because they may stand for a whole file."""
        stays = pa.array(is_matched, pa.bool_()) if self.settings.subset else True
        return pc.or_(samples["error"].is_valid(), stays)


def _with_columns(rows: pa.Table, **constants: Any) -> pa.Table:
    """Return rows with the schema `_SIDES`. A column that they lack is constant or null."""
    columns = []
    for field in _SIDES:
        if field.name in rows.column_names:
            columns.append(rows[field.name].cast(field.type))
        else:
            columns.append(pa.repeat(pa.scalar(constants.get(field.name), field.type), len(rows)))
    return pa.table(columns, _SIDES)


def _select_summaries(notes: pa.Table) -> pa.Table:
    return notes.filter(notes["key"].is_null())


def _select_ambiguous(matches: pa.Table) -> pa.Table:
    return matches.filter(pc.field(GROUP_KEY) == _AMBIGUOUS)


def _empty_match(part: int) -> pa.Table:
    return _with_columns(pa.table({GROUP_KEY: [part]}))


def _notes_by_row(matches: pa.Table, start: int, stop: int) -> dict[int, list[Note]]:
    """Return the notes for the preferred key of each sample in a range. Matches must be sorted."""
    matches = matches.filter((pc.field("row") >= start) & (pc.field("row") < stop))
    columns = [
        matches[name].to_pylist() for name in ("row", "rank", "caption", "metadata", "problem")
    ]
    best_ranks: dict[int, int] = {}
    notes = defaultdict(list)
    for row, rank, caption, metadata, problem in zip(*columns, strict=True):
        if best_ranks.setdefault(row, rank) == rank:
            notes[row].append(Note(caption, metadata, problem))
    return notes


def _input_file(sample: Row) -> str:
    """Return the tar or table that contains a sample."""
    return str(sample["table_row"].rpartition("#")[0] if sample["table_row"] else sample["uri"])


def _count_lines(source: Source, uri: str) -> int:
    """Return the number of rows in one of a source's own tables, up to the last with content."""
    file = find_file(source, uri)
    rows = read_table(source, file) if file else ()
    return max((line_of(record, number) for number, record in enumerate(rows)), default=0)


def list_joins(source: Source, entries: Sequence[SourceEntry]) -> list[Join]:
    """Return the joins of a source with the files ``entries``, in their order."""
    return [
        Join(source, settings, find_tables(source, settings, entries))
        for settings in source.annotations
    ]


def annotate_tables(
    source: Source, entries: Sequence[SourceEntry], parts: list[pa.Table]
) -> list[pa.Table]:
    """Join the annotations to a few samples in memory, with the result that a run would have.

    ``parts`` are tables of `samples` from the source's files ``entries``. Raises ConfigError.
    """
    for join in list_joins(source, entries):
        scopes = {join.scope_of(row) for part in parts for row in part.to_pylist()}
        tables = tuple(table for table in join.tables if table.scope in scopes)
        if tables:
            parts = _annotate_in_memory(replace(join, tables=tables), parts)
    return parts


def _annotate_in_memory(join: Join, parts: list[pa.Table]) -> list[pa.Table]:
    annotated = list(parts)

    def replace_part(number: int, samples: pa.Table, is_matched: list[bool]) -> pa.Table:
        annotated[number] = samples.filter(join.select(samples, is_matched))
        return pa.table({})

    numbers = range(len(parts))
    sides = [side for part in numbers for side in join.read_keys(parts.__getitem__, 1, part)]
    bases = pa.chunked_array([join.hash_keys(side) for side in sides], pa.uint64())
    join = replace(join, wanted=bases.combine_chunks())
    join.run(Loop(GROUP_BYTES), 1, numbers, parts.__getitem__, replace_part)
    return annotated


def annotate(source: Source, entries: Sequence[SourceEntry], samples: list[Row]) -> list[Row]:
    """Apply `annotate_tables` to samples as `index_files` yields them."""
    if not source.annotations:
        return samples
    [table] = annotate_tables(source, entries, [pa.Table.from_pylist(samples, BARE_SAMPLES)])
    return list(table.to_pylist())
