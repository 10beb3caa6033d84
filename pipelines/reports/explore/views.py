"""What the pages of ``nextscale explore`` show. This module does not know HTTP."""

import json
import re
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple
from urllib.parse import urlencode

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.tables import forgotten, leases
from nextscale.operators.embeddings.learned import NAME
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.temporary_folder import temporary_folder
from nextscale.pipelines.pages.charts import BarChart, bar_chart, histogram
from nextscale.pipelines.phases.fitted.labels import load_labels, save_labels
from nextscale.pipelines.phases.summary.subset import Subset, open_subset
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.reports import coverage
from nextscale.pipelines.reports.contact_sheets import (
    PICK_ORDER,
    Choice,
    Preview,
    large_images,
    previews,
    read_samples,
)
from nextscale.pipelines.reports.explain import explain
from nextscale.pipelines.reports.search.samples import columns_of, condition_sql, samples_sql
from nextscale.pipelines.reports.search.search import Searcher

PAGE_SAMPLES, MAX_PAGE = 48, 200
_MAX_CHARTS, _MAX_CHART_ROWS = 12, 200_000
_MIN_FOR_ESTIMATE = 10  # samples of a subset


@dataclass(frozen=True)
class GridQuery:
    """What the grid shows. These are the parameters of its address."""

    where: str = ""  # SQL condition
    text: str = ""  # to search for
    like: str = ""  # the id of a sample to search with
    order: str = ""  # SQL expression, ascending; default: random
    mark: str = "bad"  # the name of the marks
    unmarked: str = ""  # not empty: only samples without such a mark
    page: int = 0
    exact: str = ""  # not empty: all samples of a large dataset, instead of its subset

    def link(self, **changes: Any) -> str:
        """Return the address of another selection, on its first page."""
        values = vars(replace(self, **{"page": 0} | changes))
        return "./?" + urlencode({name: value for name, value in values.items() if value})

    def narrowed(self, condition: str) -> str:
        has_or = re.search(r"\bor\b|--", self.where, re.IGNORECASE)
        before = f"({self.where}\n)" if has_or else self.where
        return self.link(where=f"{before} AND {condition}" if self.where.strip() else condition)


class Tile(NamedTuple):
    sample_id: str
    outcome: str  # kept, or the reason
    mark: bool | None
    preview: Preview


class Filter(NamedTuple):
    """A histogram, with the address of each bar."""

    column: str
    chart: BarChart
    links: list[str]


class _Rows(NamedTuple):
    """A database with the views of a subset, and its samples in the table ``explored``."""

    subset: Subset
    con: duckdb.DuckDBPyConnection
    clusters: list[coverage.Coverage]


class Explorer:
    """A dataset as it was at the start. It is not thread-safe. Methods raise ConfigError.

    It shows the subset of a large dataset, and reads all rows when a query first needs them.
    """

    def __init__(self, recipe: Recipe) -> None:
        self.recipe = recipe
        self._decided = snapshot.decided(recipe.storage, recipe.dataset, recipe.sources)
        self._resources = ExitStack()
        self._first = self._rows = self._load(exact=False)
        self._all = self._first if self._first.subset.is_exact else None
        self.columns = columns_of(self._con, "FROM explored")
        rows = self._first.subset.restrict(self._decided, with_examples=True)
        self._rule_columns = rows.columns(self._con)

    def _load(self, exact: bool) -> _Rows:
        enter, recipe = self._resources.enter_context, self.recipe
        subset = enter(open_subset(recipe.storage, recipe.dataset, exact))
        database = f"{enter(temporary_folder('explore'))}/explore.duckdb"
        con = enter(catalog.connect(subset.examples, database=database))
        # A copy, because joining all tables for each page would take too long.
        rows = samples_sql(con, subset.restrict(self._decided, with_examples=True))
        con.execute(f"CREATE TABLE explored AS {rows}")
        with catalog.connect(subset.storage, query="decisions clusters") as random:
            clusters = coverage.cluster_coverage(random, subset.restrict(self._decided))
        return _Rows(subset, con, clusters)

    def close(self) -> None:
        self._resources.close()

    @property
    def _con(self) -> duckdb.DuckDBPyConnection:
        """The database of the last grid."""
        return self._rows.con

    @property
    def _widest(self) -> duckdb.DuckDBPyConnection:
        """The database that has the samples of all grids so far."""
        return (self._all or self._first).con

    @property
    def clusters(self) -> list[coverage.Coverage]:
        return self._rows.clusters

    @cached_property
    def _searcher(self) -> Searcher:
        return Searcher(self.recipe)

    def grid(self, selection: GridQuery) -> dict[str, Any]:
        """Return the values of the template for a selection."""
        _check_name(selection.mark)
        if not 0 <= selection.page <= MAX_PAGE:
            raise ConfigError(f"page is {selection.page}: use 0 to {MAX_PAGE}, and a condition")
        if selection.exact and self._all is None:
            self._all = self._load(exact=True)
        self._rows = self._all if self._all and selection.exact else self._first
        con, recipe, subset = self._con, self.recipe, self._rows.subset
        marks = load_labels(recipe.storage, recipe.dataset, selection.mark)
        con.register("marked", pa.table({"sample_id": pa.array(marks.keys(), pa.string())}))
        rows = f"FROM explored WHERE {condition_sql(selection.where, self.columns, 'where')}"
        if selection.unmarked:
            rows += " AND sample_id NOT IN (FROM marked)"
        chosen = self._choose(rows, selection)
        ids = [choice.sample_id for choice in chosen]
        outcomes = dict(
            con.execute(
                "SELECT sample_id, coalesce(reason, status) FROM explored "
                "WHERE sample_id IN (SELECT unnest(?::VARCHAR[]))",
                [ids],
            ).fetchall()
        )
        shown = zip(
            ids,
            previews(con, recipe.sources, recipe.dataset, chosen, recipe.blocklist),
            strict=True,
        )
        is_random = f"sample_id < '{subset.below}'"  # the examples would distort statistics
        [(total, num_random)] = con.execute(
            f"SELECT count(*), count(*) FILTER ({is_random}) FROM ({rows})"
        ).fetchall()
        return {
            "tiles": [
                Tile(i, outcomes[i], marks.get(i), view) for i, view in shown if i in outcomes
            ],
            "total": total,
            "subset": None if subset.is_exact else str(subset),
            "estimate": num_random >= _MIN_FOR_ESTIMATE
            and subset.format(subset.estimate(num_random)),
            "has_more": total > (selection.page + 1) * PAGE_SAMPLES,
            "filters": self._filters(f"{rows} AND {is_random}", selection),
            "rule": self._rule(selection.where),
        }

    def _choose(self, rows: str, selection: GridQuery) -> list[Choice]:
        first = selection.page * PAGE_SAMPLES
        if selection.text or selection.like:
            searcher, allowed = self._searcher, None
            query = (
                searcher.encode(selection.text)
                if selection.text
                else searcher.vector_of(selection.like)
            )
            if selection.where or selection.unmarked or not self._rows.subset.is_exact:
                ids = self._con.sql(f"SELECT sample_id FROM ({rows})").to_arrow_table()
                allowed = ids[0].combine_chunks()
            matches = (
                searcher.nearest(query, first + PAGE_SAMPLES, allowed).slice(first).to_pylist()
            )
            places = ["" if m["place"] is None else f" at {m['place']:g}" for m in matches]
            return [
                Choice(m["sample_id"], f"{m['similarity']:.3f}{place}")
                for m, place in zip(matches, places, strict=True)
            ]
        if selection.order:
            check_expression(selection.order, self.columns, "order")
        value = value_sql(selection.order) if selection.order else "NULL"
        found = self._con.execute(
            f"SELECT sample_id, {value} AS _value FROM ({rows}) ORDER BY _value, {PICK_ORDER} "
            f"LIMIT {PAGE_SAMPLES} OFFSET {first}"
        )
        return [Choice(id_, _note(value)) for id_, value in found.fetchall()]

    def _filters(self, rows: str, selection: GridQuery) -> list[Filter]:
        """Return histograms of a sample of the rows, first of the columns that the user names."""
        names = [
            f.name
            for f in self.columns
            if pa.types.is_floating(f.type) or f.name in ("width", "height")
        ]
        rules = " ".join(rule.expression for rule in self.recipe.decide.rules)
        words = re.findall(r"\w+", f"{selection.where} {selection.order} {selection.mark} {rules}")
        names.sort(key=lambda name: words.index(name) if name in words else len(words))
        self._con.execute(
            f"CREATE OR REPLACE TEMP TABLE charted AS FROM ({rows}) "
            f"USING SAMPLE {_MAX_CHART_ROWS} ROWS"
        )
        filters = []
        for name in names[:_MAX_CHARTS]:
            counted = histogram(
                self._con, "FROM charted", quote(name), (), "nullif(status, 'kept')"
            )
            if counted is not None:
                column = name if NAME.fullmatch(name) else quote(name)
                edges = [f"{edge:.6g}" for edge in counted.edges[1:-1]]
                # The outer bars include the values beyond them.
                lows = ["", *(f"{column} >= {edge}" for edge in edges)]
                highs = [*(f"{column} < {edge}" for edge in edges), ""]
                links = [
                    selection.narrowed(" AND ".join(filter(None, bounds)) or "true")
                    for *bounds, passed, failed in zip(
                        lows, highs, counted.passed, counted.failed, strict=True
                    )
                    if passed + failed
                ]
                filters.append(Filter(name, bar_chart(counted), links))
        return filters

    def _rule(self, where: str) -> str:
        """Return a rule that rejects the selected samples; "" if rules cannot use the condition."""
        try:
            if condition_sql(where, self._rule_columns) == "true":
                return ""
        except ConfigError:
            return ""
        end = "\n" if "--" in where else ""
        return "- " + json.dumps(
            {"name": "selection", "keep": f"({where}{end}) IS NOT TRUE"}, ensure_ascii=False
        )

    def listed_clusters(self, selection: GridQuery) -> list[coverage.Coverage]:
        """Return the clusters of the top level, after the children of a selected one."""
        named = re.search(r"cluster(?:, | = )'([\d.]*)\.", selection.where)
        parents = (named[1], "") if named else ("",)
        listed = [
            c for parent in parents for c in self.clusters if c.label.rpartition(".")[0] == parent
        ]
        return listed[: coverage.MAX_CLUSTERS]

    def cluster_link(self, selection: GridQuery, label: str) -> str:
        is_finest = not any(other.label.startswith(f"{label}.") for other in self.clusters)
        where = (
            f"cluster = {literal(label)}"
            if is_finest
            else f"starts_with(cluster, {literal(label + '.')})"
        )
        return selection.link(where=where, text="", like="")

    def history(self, sample_id: str) -> dict[str, Any]:
        """Return the values of the template for one sample."""
        recipe = self.recipe
        lines = list(explain(recipe.storage, sample_id, recipe.dataset))
        rows = read_samples(
            self._widest, recipe.sources, recipe.dataset, [sample_id], recipe.blocklist
        )
        has_images = recipe.modality.is_image
        return {
            "lines": lines,
            "images": [uri for row in rows if has_images for uri in large_images(row)],
        }

    def save(self, name: str, values: Mapping[str, bool | None]) -> None:
        """Store marks by sample. None removes one."""
        _check_name(name)
        storage, query = (
            self.recipe.storage,
            "SELECT sample_id FROM explored WHERE sample_id IN (SELECT unnest(?::VARCHAR[]))",
        )
        with leases.use_workspace(storage):
            known = {id_ for (id_,) in self._widest.execute(query, [list(values)]).fetchall()}
            if unknown := values.keys() - (known - forgotten.find(storage, known)):
                raise ConfigError(f"the dataset has no sample {min(unknown)}: start the page again")
            save_labels(storage, self.recipe.dataset, name, values)


def _check_name(name: str) -> None:
    if not NAME.fullmatch(name):
        raise ConfigError(f"mark is {name!r}: use lower-case letters, digits and _")


def _note(value: Any) -> str:
    return "" if value is None else f"{value:.4g}" if isinstance(value, float) else str(value)
