"""``nextscale stats --since TAG``: what has changed in the samples and settings of a recipe."""

import json
import re
from collections.abc import Iterator
from difflib import SequenceMatcher
from itertools import islice
from typing import Any

import duckdb

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog, databases
from nextscale.infra.sql.queries import quote
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.plan import losses
from nextscale.pipelines.plan.fates import NO_IDS, State, compare
from nextscale.pipelines.recipes.built_in import split_tag
from nextscale.pipelines.recipes.locate import workspace_path
from nextscale.pipelines.recipes.tagged import TODAY, freeze_recipes
from nextscale.pipelines.summary.funnel import text_table
from nextscale.tools.recipe_tables import find_scope

MAX_ROWS = 30
_MAX_VALUE_CHARS = 200
_MAX_PASSAGE_CHARS = 600
_CONTEXT_WORDS = 4  # A passage has this many unchanged words on either side.
# The title of each table, the column that groups it, and the samples that it counts.
_TABLES = (
    ("kept, by source", "source", "status = 'kept'"),
    ("kept, by topic", "topic", "status = 'kept'"),
    ("not kept, by reason", "reason", "status <> 'kept'"),
)
_HEADERS = ("before", "after", "entered", "left", "tokens before", "tokens after")
_COUNTS = """
    SELECT value, count(old.sample_id), count(new.sample_id),
        count(*) FILTER (old.sample_id IS NULL) AS num_entered,
        count(*) FILTER (new.sample_id IS NULL) AS num_left,
        sum(old.num_tokens) AS old_tokens, sum(new.num_tokens) AS new_tokens
    FROM ({old}) AS old FULL JOIN ({new}) AS new USING (dataset, sample_id, value)
    GROUP BY value HAVING num_entered + num_left > 0 OR old_tokens IS DISTINCT FROM new_tokens
    ORDER BY num_entered + num_left DESC, value
"""
_PACKED = """
    SELECT dataset, sample_id, source AS value, sum(plan.num_tokens) AS num_tokens
    FROM {schema}.pack_plan AS plan
    JOIN (SELECT DISTINCT ON (doc_id) * FROM {schema}.results ORDER BY key) USING (doc_id)
    WHERE pack IS NOT NULL AND NOT ends_with(pack_set, '-validation') GROUP BY ALL
"""


def change_lines(name: str, overrides: config.Overrides, since: str) -> Iterator[str]:
    """Yield how a recipe, which may have a tag, differs from the tag ``since``.

    Raises ConfigError if a tag or the decisions of a dataset are missing.
    """
    file, tag = split_tag(name)
    storage = Storage(workspace_path(name, overrides), tag)
    # Other overrides describe the later version.
    earlier = freeze_recipes(f"{file}@{since}", {"workspace": storage.root})
    scope = find_scope(name, overrides)
    assert scope is not None
    if not any(load_record(storage, Tables.DECISIONS.of(item)) for item in scope.datasets):
        raise ConfigError(f"{name} has no decisions in {storage.root}: run `nextscale curate`")

    yield f"{file} from {since} to {tag or 'today'}"
    limits = databases.machine_limits()
    earlier_scope = find_scope(f"{file}@{since}", {"workspace": storage.root})
    with catalog.connect(storage, *limits, query="results", scope=scope) as con:
        assert earlier_scope is not None
        for dataset in dict.fromkeys([*scope.datasets, *earlier_scope.datasets]):
            is_used = (dataset in earlier_scope.datasets, dataset in scope.datasets)
            yield _count_fates(con, dataset, (Storage(storage.root, since), storage), is_used)

        views = catalog.make_views(Storage(storage.root, since), "results", scope=earlier_scope)
        con.execute("".join(catalog.in_schema(since, views)))
        for title, column, condition in _TABLES:
            old = _select(con, f"{quote(since)}.results", column, condition)
            new = _select(con, "results", column, condition)
            yield ""
            yield from _table(title, con.execute(_COUNTS.format(old=old, new=new)).fetchall())

        plans = "SELECT count(*) FROM duckdb_views() WHERE view_name = 'pack_plan'"
        if con.sql(plans).fetchall() == [(2,)]:
            old, new = (_PACKED.format(schema=schema) for schema in (quote(since), "main"))
            yield ""
            rows = con.execute(_COUNTS.format(old=old, new=new)).fetchall()
            yield from _table("packed, by source", rows)
    yield ""
    yield from _setting_lines(earlier, freeze_recipes(name, overrides))


def _count_fates(
    con: duckdb.DuckDBPyConnection,
    dataset: str,
    versions: tuple[Storage, Storage],
    is_used: tuple[bool, bool],
) -> str:
    """Return the line with the fates of a dataset's samples, which a version may not have used."""
    states = []
    rules = set()
    for storage, has_dataset in zip(versions, is_used, strict=True):
        state = losses.open_dataset(storage, dataset) if has_dataset else None
        states.append(state or State(NO_IDS, NO_IDS))
        decisions = load_record(storage, Tables.DECISIONS.of(dataset))
        rules.add(decisions and decisions.settings)
    before, after = states
    counts = compare(con, before, after, has_new_rules=len(rules) > 1)
    return f"{dataset}: {', '.join(f'{count.total:,} {fate}' for fate, count in counts.items())}"


def _select(con: duckdb.DuckDBPyConnection, results: str, column: str, condition: str) -> str:
    tokens = "num_tokens" if "num_tokens" in con.sql(f"FROM {results}").columns else "NULL::BIGINT"
    return (
        f"SELECT dataset, sample_id, coalesce({column}, '(none)') AS value, "
        f"if(status = 'kept', {tokens}, NULL) AS num_tokens FROM {results} WHERE {condition}"
    )


def _table(title: str, rows: list[tuple[Any, ...]]) -> list[str]:
    if not rows:
        return [f"{title}: no change"]
    has_tokens = any(count is not None for row in rows for count in row[-2:])
    headers = _HEADERS if has_tokens else _HEADERS[:-2]
    cells = [
        (value, *("" if count is None else f"{count:,}" for count in counts[: len(headers)]))
        for value, *counts in rows[:MAX_ROWS]
    ]
    more = [f"and {len(rows) - MAX_ROWS:,} more"] if len(rows) > MAX_ROWS else []
    return [*text_table((title, *headers), cells), *more]


def _setting_lines(earlier: dict[str, Any], later: dict[str, Any]) -> Iterator[str]:
    """Yield the settings that differ between two results of `freeze_recipes`."""
    old = _list_settings(earlier)
    new = _list_settings(later)
    changed = sorted(path for path in old | new if old.get(path) != new.get(path))
    yield "settings:" if changed else "settings: no change"
    for path in changed:
        for before, after in _list_differences(old.get(path, "not set"), new.get(path, "not set")):
            yield f"  {path}: {before} -> {after}"


def _list_differences(before: str, after: str) -> Iterator[tuple[str, str]]:
    """Yield two short values as they are, and else each of their passages that differs."""
    if max(len(before), len(after)) <= _MAX_VALUE_CHARS:
        yield before, after
        return
    old, new = (re.findall(r"\w+\W*|\W+", value) for value in (before, after))
    passages = SequenceMatcher(None, old, new).get_grouped_opcodes(_CONTEXT_WORDS)
    for passage in islice(passages, MAX_ROWS):
        _, old_start, _, new_start, _ = passage[0]
        _, _, old_end, _, new_end = passage[-1]
        yield _quote_passage(old, old_start, old_end), _quote_passage(new, new_start, new_end)


def _quote_passage(words: list[str], start: int, end: int) -> str:
    text = "".join(words[start:end])
    if len(text) > _MAX_PASSAGE_CHARS:
        half = _MAX_PASSAGE_CHARS // 2
        text = f"{text[:half]} ... {text[-half:]}"
    return "..." * (start > 0) + text + "..." * (end < len(words))


def _list_settings(recipes: dict[str, Any]) -> dict[str, str]:
    """Return the JSON of each setting that a tag freezes, by its file and dotted path."""
    settings: dict[str, str] = {}
    for file, tree in recipes.items():
        for key in tree.keys() - {*TODAY, "overrides"}:
            settings |= {f"{file}: {path}": value for path, value in _flatten(key, tree[key])}
    return settings


def _flatten(path: str, value: Any) -> Iterator[tuple[str, str]]:
    """Yield the dotted path and the JSON of each value. Items of lists go by their names."""
    is_named = isinstance(value, list) and all(
        isinstance(item, dict) and "name" in item for item in value
    )
    if value and is_named:
        value = {item["name"]: {k: v for k, v in item.items() if k != "name"} for item in value}
    if value and isinstance(value, dict):
        for key, item in value.items():
            yield from _flatten(f"{path}.{key}", item)
    else:
        # A tag stores its keys in another order than the recipe's file.
        yield path, json.dumps(value, ensure_ascii=False, sort_keys=True)
