"""``<report>-what-if.html``: sliders for the rules, computed in the browser.

The page contains the scores that the rules use, for all samples or a random sample of them, and
previews. templates/what_if.js applies the rules as `pipelines.decisions.decide` does, without
balancing.
"""

import base64
import itertools
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from decimal import Decimal
from typing import Any

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from nextscale.infra.schema import uniform_sql
from nextscale.infra.sql import catalog
from nextscale.pipelines.decisions.columns import scores_and_topic_sql
from nextscale.pipelines.decisions.decide import prepare_cuts
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.charts import value_axis
from nextscale.pipelines.pages.html import clean
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.phases.summary import funnel
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports.contact_sheets import Choice, previews
from nextscale.pipelines.reports.thresholds import Condition, Side, conditions

MAX_ROWS = 20_000  # approximately; larger datasets are sampled
SAMPLE_SEED = 20_000  # differs from the seeds that balance topics
MAX_PREVIEWS = 240
MAX_CHARACTERS = 5_000_000  # of all thumbnails
MAX_TOPICS = 100
OTHER_TOPIC, NO_TOPIC = 254, 255

Columns = dict[str, pa.DataType]
"""SQL expressions that the rules use, with their types. The page has one column for each."""


def write_what_if(recipe: Recipe, decided: Decided, path: str) -> str:
    """Write the page to ``path`` and return the path. Raises ConfigError."""
    with catalog.connect(recipe.storage) as con:
        decided.config.check(decided.columns(con))  # other users may write to the workspace
        data = page_data(con, recipe, decided)
    page = html.render(
        TEMPLATES,
        "what_if.html",
        script="what_if.js",
        dataset=recipe.dataset,
        workspace=recipe.storage.path(),
        stale=funnel.STALE if decided.stale else None,
        balanced=decided.config.balance is not None,
        data=data,
    )
    return html.write_page(path, page)


def page_data(con: duckdb.DuckDBPyConnection, recipe: Recipe, decided: Decided) -> dict[str, Any]:
    """Return the data for the script. ``con`` is new and has the catalog's views."""
    columns: Columns = {}
    rules = [rule_data(con, decided, rule, columns) for rule in decided.config.rules]
    total = sum(p.place.samples.parts[p.place.part].num_rows for p in decided.parts)
    rows = sample_rows(con, decided, columns, min(1.0, MAX_ROWS / max(total, 1)))
    chosen = _add_axes(rows, rules)
    ids = rows["sample_id"].to_pylist()
    choices = [Choice(ids[row]) for row in chosen]
    shown: list[dict[str, Any]] = []
    room = MAX_CHARACTERS
    for row, preview in zip(
        chosen, previews(con, recipe.sources, decided.dataset, choices), strict=True
    ):
        room -= len(preview.uri or "")
        if room < 0:
            break
        values = asdict(preview).items()
        texts = {n: clean(text, 400) if isinstance(text, str) else text for n, text in values}
        shown.append(texts | {"row": row, "uri": preview.uri})
    topics = rows["topic"].to_pylist()
    counts = Counter(topic for topic in topics if topic is not None)
    names = sorted(counts, key=lambda topic: (-counts[topic], topic))[:MAX_TOPICS]
    codes = {None: NO_TOPIC} | {name: code for code, name in enumerate(names)}
    return {
        "total": total,
        "num_rows": len(rows),
        "rules": rules,
        "columns": [
            {
                "values": _base64(_numbers(rows, i).astype("<f8")),
                "missing": _base64(rows[f"v{i}"].is_null().to_numpy().astype("u1")),
            }
            for i in range(len(columns))
        ],
        "failed": _base64(rows["failed"].to_numpy().astype("u1")),
        "topics": [clean(name, 60) for name in names],
        "topic_codes": _base64(np.array([codes.get(t, OTHER_TOPIC) for t in topics], "u1")),
        "previews": shown,
    }


def rule_data(
    con: duckdb.DuckDBPyConnection, decided: Decided, rule: Rule, columns: Columns
) -> dict[str, Any]:
    """Return a rule for the script, and add the expressions that it uses to ``columns``."""
    if rule.top is None:
        parts = conditions(rule.expression)
    else:
        share = Side(rule.top, above=True, inclusive=True)
        parts = [Condition("", (), rule.expression, (share,))]
    terms = [_term(con, decided, part, columns) for part in parts]
    sides = [side for term in terms for side in term["sides"]]
    for number, side in enumerate(sides, start=1):
        side["id"] = rule.name if len(sides) == 1 else f"{rule.name}.{number}"
    keep = " ".join(rule.expression.split())
    return {"name": rule.name, "is_top": rule.top is not None, "keep": keep, "terms": terms}


def _term(
    con: duckdb.DuckDBPyConnection, decided: Decided, part: Condition, columns: Columns
) -> dict[str, Any]:
    """Return a condition: an expression with movable limits, or a fixed result for each row."""

    def type_of(expression: str) -> pa.DataType:
        rows = scores_and_topic_sql(decided.storage, decided.parts[:1])
        sql = f"SELECT ({expression}\n) AS v FROM ({rows}) LIMIT 0"
        return con.sql(sql).to_arrow_table().schema.field("v").type

    expression, sides = part.expression or "", part.sides
    type_ = type_of(expression) if expression else pa.null()
    if not (pa.types.is_integer(type_) or pa.types.is_floating(type_)) or type_ == pa.uint64():
        expression, type_, sides = f"({part.text})::BOOLEAN", pa.bool_(), ()
    columns.setdefault(expression, type_)
    # DuckDB compares a float32 score in 32 bits, unless the limit is written as 1e-3.
    is_float32 = pa.types.is_float32(type_)
    round_ = np.float32 if is_float32 and not part.doubles else float
    return {
        "text": part.text,
        "expression": expression,
        "column": list(columns).index(expression),
        "is_float32": is_float32,
        "is_whole": pa.types.is_integer(type_),
        "sides": [s._asdict() | {"at": float(round_(s.at)), "text": _decimal(s.at)} for s in sides],
    }


def sample_rows(
    con: duckdb.DuckDBPyConnection, decided: Decided, columns: Columns, share: float
) -> pa.Table:
    """Return a random ``share`` of the samples by id, with the values ``v0``, ``v1``, ...

    ``first_failed`` is the number of the first rule that a sample fails, the number of rules if it
    passes all, and -1 if it has no scores.
    """
    failures = prepare_cuts(con, decided.storage, decided.parts, decided.config)
    cases = " ".join(
        f"WHEN ({failure}) IS NOT NULL THEN {number}" for number, failure in enumerate(failures)
    )
    values = "".join(f", {value_sql(sql)} AS v{number}" for number, sql in enumerate(columns))
    select = (
        "SELECT sample_id, error IS NOT NULL AS failed, "
        f"{decided.config.topic} AS topic, CASE WHEN error IS NOT NULL "
        f"THEN -1 {cases} ELSE {len(failures)} END AS first_failed{values}"
    )
    condition = f"{uniform_sql('sample_id', SAMPLE_SEED)} < {share!r}"
    tables = [
        con.sql(
            f"{select} FROM ({scores_and_topic_sql(decided.storage, (part,))}) WHERE {condition}"
        )
        for part in decided.parts
    ]
    return pa.concat_tables(table.to_arrow_table() for table in tables).sort_by("sample_id")


def _add_axes(rows: pa.Table, rules: Sequence[dict[str, Any]]) -> list[int]:
    """Add the axis of every score to ``rules``, and return the rows that get a preview.

    Half of them are nearest to a limit, the others are spread over all values. Scores take turns.
    """
    first_failed = rows["first_failed"].to_numpy()
    queues: list[npt.NDArray[np.int64]] = []
    for number, rule in enumerate(rules):
        for term in rule["terms"]:
            if not term["sides"]:
                continue
            values = _numbers(rows, term["column"])
            present = np.flatnonzero(np.isfinite(values) & (first_failed >= 0))
            arrived = present[first_failed[present] >= number]
            limits = [side["at"] for side in term["sides"]]
            if rule["is_top"]:
                kept = arrived[first_failed[arrived] > number]
                limits = [values[kept].min()] if len(kept) else []
            ranked = present[np.argsort(values[present], kind="stable")]
            low, high = (float(values[ranked[i]]) for i in (0, -1)) if len(ranked) else (0.0, 1.0)
            common = np.quantile(values[ranked], [0.005, 0.995]) if len(ranked) else (0.0, 1.0)
            axis = value_axis(low, high, [float(value) for value in common], limits)
            term["axis"] = axis._asdict() | {"ticks": axis.ticks()}
            for limit in limits:
                nearest = arrived[np.argsort(np.abs(values[arrived] - limit), kind="stable")]
                queues += [nearest[values[nearest] >= limit], nearest[values[nearest] < limit]]
            # The start of a shuffled queue is spread over all values, too.
            spread = np.unique(np.linspace(0, len(ranked) - 1, MAX_PREVIEWS).astype(int))
            shuffled = np.random.default_rng(0).permutation(
                ranked[spread] if len(ranked) else ranked
            )
            queues += [shuffled[::2], shuffled[1::2]]
    turns = itertools.chain.from_iterable(itertools.zip_longest(*queues))
    chosen = dict.fromkeys(int(row) for row in turns if row is not None)
    return list(itertools.islice(chosen, MAX_PREVIEWS))


def _numbers(rows: pa.Table, column: int) -> npt.NDArray[np.float64]:
    """Return the values of a column, with NaN for missing ones."""
    values = rows[f"v{column}"]
    if pa.types.is_boolean(values.type):
        values = values.cast(pa.uint8())
    return values.cast(pa.float64(), safe=False).fill_null(np.nan).to_numpy()


def _decimal(value: float) -> str:
    """Return a number without an exponent, which SQL would read as a double."""
    return format(Decimal(repr(value)).normalize(), "f")


def _base64(values: npt.NDArray[Any]) -> str:
    return base64.b64encode(values.tobytes()).decode("ascii")
