"""What the pages of ``nextscale explore`` show. This module does not know HTTP."""

import json
import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple
from urllib.parse import urlencode

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.tables import forgotten, leases
from nextscale.operators.embeddings.learned import NAME
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.pages.charts import BarChart, bar_chart, histogram
from nextscale.pipelines.phases.fitted.marks import load_marks, save_marks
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


class Explorer:
    """A dataset as it was at the start. It is not thread-safe. Methods raise ConfigError."""

    def __init__(self, recipe: Recipe) -> None:
        self.recipe, storage = recipe, recipe.storage
        decided = snapshot.decided(storage, recipe.dataset, recipe.sources)
        self._folder = tempfile.TemporaryDirectory(prefix="nextscale-")
        self._con = con = catalog.connect(storage, database=f"{self._folder.name}/explore.duckdb")
        # A copy, because joining all tables for each page would take too long.
        con.execute(f"CREATE TABLE explored AS {samples_sql(con, decided)}")
        self.columns, self._rule_columns = columns_of(con, "FROM explored"), decided.columns(con)
        self.clusters = coverage.cluster_coverage(con, decided)

    def close(self) -> None:
        self._con.close()
        self._folder.cleanup()

    @cached_property
    def _searcher(self) -> Searcher:
        return Searcher(self.recipe)

    def grid(self, selection: GridQuery) -> dict[str, Any]:
        """Return the values of the template for a selection."""
        _check_name(selection.mark)
        if not 0 <= selection.page <= MAX_PAGE:
            raise ConfigError(f"page is {selection.page}: use 0 to {MAX_PAGE}, and a condition")
        con, recipe = self._con, self.recipe
        marks = load_marks(recipe.storage, recipe.dataset, selection.mark)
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
        [(total,)] = con.execute(f"SELECT count(*) FROM ({rows})").fetchall()
        return {
            "tiles": [
                Tile(i, outcomes[i], marks.get(i), view) for i, view in shown if i in outcomes
            ],
            "total": total,
            "has_more": total > (selection.page + 1) * PAGE_SAMPLES,
            "filters": self._filters(rows, selection),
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
            if selection.where or selection.unmarked:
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
            self._con, recipe.sources, recipe.dataset, [sample_id], recipe.blocklist
        )
        has_images = recipe.medium.is_image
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
            known = {id_ for (id_,) in self._con.execute(query, [list(values)]).fetchall()}
            if unknown := values.keys() - (known - forgotten.find(storage, known)):
                raise ConfigError(f"the dataset has no sample {min(unknown)}: start the page again")
            save_marks(storage, self.recipe.dataset, name, values)


def _check_name(name: str) -> None:
    if not NAME.fullmatch(name):
        raise ConfigError(f"mark is {name!r}: use lower-case letters, digits and _")


def _note(value: Any) -> str:
    return "" if value is None else f"{value:.4g}" if isinstance(value, float) else str(value)
