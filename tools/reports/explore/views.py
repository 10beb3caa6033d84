"""Query the data for the pages of ``nextscale explore``. The HTTP layer is in server.py.

At the start, the scores and results of all samples are copied into one DuckDB table, ``explored``,
which every request then filters. For a large dataset, this table has only a random subset and some
examples of rare rejection reasons, until the user asks for all samples.
"""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple
from urllib.parse import urlencode

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import FORGOTTEN, OVERRIDE, digest
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.tables import forgotten, leases
from nextscale.operators.embeddings.learned import NAME
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.decisions.rules import check_expression
from nextscale.pipelines.decisions.values import columns_of as names_in
from nextscale.pipelines.decisions.values import value_sql
from nextscale.pipelines.engine.temporary_folder import temporary_folder
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.labels import load_labels, save_labels
from nextscale.pipelines.stages.index_sources.override_file import Override, check_caption
from nextscale.pipelines.stages.index_sources.overrides import (
    load_override_labels,
)
from nextscale.pipelines.summary.counts import outcome_tables, version_of
from nextscale.pipelines.summary.subset import Subset, open_subset
from nextscale.tools.pages.charts import BarChart, Histogram, bar_chart, histogram
from nextscale.tools.reports.contact_sheets import (
    PICK_ORDER,
    Choice,
    Preview,
    large_document,
    large_images,
    large_videos,
    previews,
    read_samples,
)
from nextscale.tools.reports.explain import explain
from nextscale.tools.reports.explore.review import closest_rule_sql, original_sql
from nextscale.tools.reports.explore.verdict import describe_verdict
from nextscale.tools.reports.filmstrip import find_strip
from nextscale.tools.reports.search.samples import columns_of, condition_sql, samples_sql
from nextscale.tools.reports.search.search import Searcher

PAGE_SAMPLES = 48
MAX_PAGE = 200
_MAX_CHARTS = 12
_FACET_COLUMNS = ("status", "reason", "topic")
_FONT_SIZE = 38  # The charts of explore.html have this size, because they are scaled down.
_DIRECTION = re.compile(r"(?is)(.*?)((?:\s+(?:ASC|DESC))?(?:\s+NULLS\s+(?:FIRST|LAST))?)\s*")
_MAX_FACET_VALUES = 20
_MAX_CHART_ROWS = 200_000
_MIN_FOR_ESTIMATE = 10  # With fewer matches in the subset, no total is estimated.


@dataclass(frozen=True)
class GridQuery:
    """The URL parameters that select the samples in the grid. A flag is on if it is not empty."""

    where: str = ""  # An SQL condition that the samples must meet.
    text: str = ""  # A text query for the embedding search.
    like: str = ""  # The id of a sample, to search for similar samples.
    order: str = ""  # An SQL expression to sort by, which may end with DESC. The default is random.
    label: str = "bad"  # The name of the label that the keyboard sets.
    unlabelled: str = ""  # A flag that hides the samples that already have this label.
    doubtful: str = ""  # A flag that sorts by the distance from the rules' thresholds.
    copies: str = ""  # A flag that only shows the samples that were rejected as copies.
    page: int = 0
    exact: str = ""  # A flag that reads all samples of a large dataset instead of its subset.

    def link(self, **changes: Any) -> str:
        """Return the relative URL of this query with some fields changed, by default on page 0."""
        changes.setdefault("page", 0)
        fields = vars(replace(self, **changes))
        return "./?" + urlencode({name: value for name, value in fields.items() if value})

    def narrowed(self, condition: str) -> str:
        """Return the URL of this query with an SQL ``condition`` added to its filter by AND."""
        if not self.where.strip():
            return self.link(where=condition)

        # OR binds less tightly than AND, and a comment would swallow the new condition.
        needs_parentheses = re.search(r"\bor\b|--", self.where, re.IGNORECASE)
        current = f"({self.where}\n)" if needs_parentheses else self.where
        return self.link(where=f"{current} AND {condition}")


class Tile(NamedTuple):
    """A sample in the grid."""

    sample_id: str
    outcome: str  # The status and its reason, such as "rejected: blurred".
    label: bool | None
    preview: Preview
    override: Override | None  # The label `override`, which a run may not have applied yet.
    original: Preview | None  # The sample as whose copy this sample was rejected.
    score: str  # The name and the value of one score, or "".


class Filter(NamedTuple):
    """A clickable histogram. Each bar links to the samples in its bin."""

    column: str
    chart: BarChart
    links: list[str]


class Facet(NamedTuple):
    """A frequent value of a text column, with a link to the samples that have it."""

    value: str
    num_samples: int
    link: str


class _Database(NamedTuple):
    """A database with the views of a subset, and its samples in the table ``explored``."""

    subset: Subset
    con: duckdb.DuckDBPyConnection


class Explorer:
    """Filters, searches and labels a snapshot of a curated dataset.

    It shows the subset of a large dataset, and reads all rows when a query first needs them. It is
    not thread-safe. Its methods raise ConfigError for invalid input.
    """

    def __init__(self, recipe: Recipe) -> None:
        self.recipe = recipe
        self._version = self._read_version()
        self._decided = snapshot.decided(recipe.storage, recipe.dataset, recipe.sources)
        self._resources = ExitStack()

        # For a large dataset, the default database has only a random subset. `grid` opens the
        # complete database on demand, and sets `_current` to the database for each request.
        self._default = self._open_database(exact=False)
        self._complete = self._default if self._default.subset.is_exact else None
        self._current = self._default

        self.columns = columns_of(self._con, "FROM explored")
        rows = self._default.subset.restrict(self._decided, with_examples=True)
        self._rule_columns = rows.columns(self._con)
        self._original_sql = original_sql(self._decided)

    def _read_version(self) -> str:
        """Return a digest that changes with the dataset's tables, also if only a score does."""
        tables = outcome_tables(self.recipe.storage, self.recipe.dataset)
        return digest(version_of(tables), *(record.fingerprint for record in tables))

    def is_outdated(self) -> bool:
        """Return whether a run has changed the dataset since the snapshot."""
        return self._read_version() != self._version

    def _open_database(self, *, exact: bool) -> _Database:
        """Copy samples into a temporary database, which stays open as long as the explorer.

        Unless ``exact`` is set, a large dataset is reduced to a random subset (``subset.storage``).
        ``subset.examples`` has this subset plus examples of rare cases, for display.
        """
        enter = self._resources.enter_context
        subset = enter(open_subset(self.recipe.storage, self.recipe.dataset, exact=exact))
        folder = enter(temporary_folder("explore"))
        con = enter(catalog.connect(subset.examples, database=f"{folder}/explore.duckdb"))

        # The rows are copied, because joining all tables for each page would take too long.
        rows = samples_sql(con, subset.restrict(self._decided, with_examples=True))
        con.execute(f"CREATE TABLE explored AS {rows}")
        return _Database(subset, con)

    def close(self) -> None:
        """Close the databases, and delete their temporary files."""
        self._resources.close()

    @property
    def _con(self) -> duckdb.DuckDBPyConnection:
        """The connection that answered the most recent `grid` call."""
        return self._current.con

    @property
    def _largest_con(self) -> duckdb.DuckDBPyConnection:
        """The connection to the largest open database, which has every sample shown so far."""
        return (self._complete or self._default).con

    @cached_property
    def _searcher(self) -> Searcher:
        return Searcher(self.recipe)

    def grid(self, selection: GridQuery) -> dict[str, Any]:
        """Return the variables of explore.html: one page of samples, counts and histograms."""
        _check_label_name(selection.label)
        if not 0 <= selection.page <= MAX_PAGE:
            raise ConfigError(f"page is {selection.page}: use 0 to {MAX_PAGE}, and a condition")

        if selection.exact:
            if self._complete is None:
                self._complete = self._open_database(exact=True)
            self._current = self._complete
        else:
            self._current = self._default
        con = self._con
        subset = self._current.subset

        labels = load_labels(self.recipe.storage, self.recipe.dataset, selection.label)
        con.register("labelled", pa.table({"sample_id": pa.array(labels.keys(), pa.string())}))
        rows = f"FROM explored WHERE {condition_sql(selection.where, self.columns, 'where')}"
        if selection.unlabelled:
            rows += " AND sample_id NOT IN (FROM labelled)"
        if selection.copies:
            rows += f" AND {self._original_sql} IS NOT NULL"

        num_unsearched = 0
        if selection.text or selection.like:
            matching = con.sql(f"SELECT sample_id FROM ({rows})").to_arrow_table()
            searched = self._searcher.select_searchable(matching["sample_id"].combine_chunks())
            num_unsearched = len(matching) - len(searched)
            con.register("searched", searched)
            rows += " AND sample_id IN (FROM searched)"
            chosen = self._page_by_similarity(rows, selection)
        elif selection.doubtful:
            chosen = self._page_by_doubt(rows, selection)
        else:
            chosen = self._page_by_order(rows, selection)
        tiles = self._make_tiles(chosen, labels, selection)

        # A large dataset's subset has all ids below a limit, which is random as ids are hashes. It
        # also has extra samples with rare outcomes, which must not enter the statistics.
        is_random = f"sample_id < '{subset.below}'"
        [(total, num_random)] = con.execute(
            f"SELECT count(*), count(*) FILTER ({is_random}) FROM ({rows})"
        ).fetchall()
        estimate = None
        if num_random >= _MIN_FOR_ESTIMATE:
            estimate = subset.format(subset.estimate(num_random))

        return {
            "tiles": tiles,
            "total": total,
            "num_unsearched": num_unsearched,
            "subset": None if subset.is_exact else str(subset),
            "estimate": estimate,
            "has_more": total > (selection.page + 1) * PAGE_SAMPLES,
            "filters": self._filters(f"{rows} AND {is_random}", selection),
            "facets": self._facets(f"{rows} AND {is_random}", selection),
            "rules": self._as_rules(selection.where),
        }

    def _make_tiles(
        self, chosen: list[Choice], labels: Mapping[str, bool], selection: GridQuery
    ) -> list[Tile]:
        """Return the preview, outcome and label of each chosen sample that the database has."""
        ids = [choice.sample_id for choice in chosen]
        rows = self._con.execute(
            f"SELECT sample_id, concat_ws(': ', status, reason), {self._original_sql} "
            "FROM explored WHERE sample_id IN (SELECT unnest(?::VARCHAR[]))",
            [ids],
        ).fetchall()
        outcomes = {id_: outcome for id_, outcome, _ in rows}
        original_ids = {id_: original for id_, _, original in rows if original}

        shown = chosen + [Choice(id_, "") for id_ in set(original_ids.values()) - set(ids)]
        recipe = self.recipe
        sample_previews = previews(
            self._con, recipe.sources, recipe.dataset, shown, recipe.blocklist, play=True
        )
        by_id = {
            choice.sample_id: preview
            for choice, preview in zip(shown, sample_previews, strict=True)
        }
        originals = {id_: by_id[original] for id_, original in original_ids.items()}
        overrides = load_override_labels(recipe)
        scores = self._describe_scores(ids, selection)
        return [
            Tile(
                id_,
                outcomes[id_],
                labels.get(id_),
                by_id[id_],
                overrides.get(id_),
                originals.get(id_),
                scores[id_],
            )
            for id_ in ids
            if id_ in outcomes
        ]

    def _describe_scores(self, ids: list[str], selection: GridQuery) -> dict[str, str]:
        """Return the name and the value of the most relevant score of each sample.

        This is the score that the query mentions last, or else one of the rule that has rejected
        the sample, or else the aesthetic score, or else one of any rule.
        """
        names = self._score_names
        columns = ", ".join(["sample_id", "reason", *map(quote, names)])
        query = f"SELECT {columns} FROM explored WHERE sample_id IN (SELECT unnest(?::VARCHAR[]))"
        rules = {rule.name: rule.expression for rule in self._decided.config.rules}
        asked = re.findall(r"\w+", f"{selection.where} {selection.order}")[::-1]
        descriptions = {}
        for sample_id, reason, *scores in self._con.execute(query, [ids]).fetchall():
            known = {n: value for n, value in zip(names, scores, strict=True) if value is not None}
            others = " ".join([rules.get(reason, ""), "aesthetic", *rules.values()])
            words = [*asked, *re.findall(r"\w+", others)]
            name = next((word for word in words if word in known), None)
            if name in ("width", "height") and name not in asked:  # Either side may be too short.
                descriptions[sample_id] = f"{known['width']} × {known['height']} pixels"
            else:
                descriptions[sample_id] = (
                    f"{name} {_format_sort_value(known[name])}" if name else ""
                )
        return descriptions

    @property
    def _score_names(self) -> list[str]:
        """The numeric columns that get a histogram."""
        return [
            field.name
            for field in self.columns
            if pa.types.is_floating(field.type) or field.name in ("width", "height")
        ]

    def _page_by_similarity(self, rows: str, selection: GridQuery) -> list[Choice]:
        """Return one page of the query ``rows``, ranked by similarity to a text or a sample."""
        if selection.text:
            query = self._searcher.encode(selection.text)
        else:
            query = self._searcher.vector_of(selection.like)

        # The search covers the whole dataset, so restrict it if the page shows only a part.
        allowed_ids = None
        is_filtered = selection.where or selection.unlabelled or selection.copies
        if is_filtered or not self._current.subset.is_exact:
            matching = self._con.sql(f"SELECT sample_id FROM ({rows})").to_arrow_table()
            allowed_ids = matching["sample_id"].combine_chunks()

        offset = selection.page * PAGE_SAMPLES
        matches = self._searcher.nearest(query, offset + PAGE_SAMPLES, allowed_ids)
        choices = []
        for match in matches.slice(offset).to_pylist():
            # For a clip or a web page, add the best frame's time or the best image's position.
            place = "" if match["place"] is None else f" at {match['place']:g}"
            choices.append(Choice(match["sample_id"], f"{match['similarity']:.3f}{place}"))
        return choices

    def _page_by_doubt(self, rows: str, selection: GridQuery) -> list[Choice]:
        """Return one page of the query ``rows``, starting with the closest decisions of rules."""
        self._decided.config.check(self._rule_columns)  # Stored rules are not trusted.
        is_settled = f"status = 'failed' OR reason IS NOT DISTINCT FROM '{OVERRIDE}'"
        result = self._con.execute(
            "SELECT sample_id, if(reason IS NULL, _closest.rule, '') "
            f"FROM (SELECT *, {closest_rule_sql(self._con, self._decided)} AS _closest {rows}) "
            f"ORDER BY {is_settled}, abs(_closest.margin), {PICK_ORDER} "
            f"LIMIT {PAGE_SAMPLES} OFFSET {selection.page * PAGE_SAMPLES}"
        )
        return [Choice(id_, f"{rule}?" if rule else "") for id_, rule in result.fetchall()]

    def _page_by_order(self, rows: str, selection: GridQuery) -> list[Choice]:
        """Return one page of the query ``rows``, sorted by the user's expression or at random."""
        match = _DIRECTION.fullmatch(selection.order)
        assert match is not None  # The pattern matches any text.
        expression, direction = match.groups(default="")
        if expression:
            check_expression(expression, self.columns, "order")
        value = value_sql(expression) if expression else "NULL"
        result = self._con.execute(
            f"SELECT sample_id, {value} AS _value FROM ({rows}) "
            f"ORDER BY _value {direction}, {PICK_ORDER} "
            f"LIMIT {PAGE_SAMPLES} OFFSET {selection.page * PAGE_SAMPLES}"
        )
        return [Choice(id_, _format_sort_value(value)) for id_, value in result.fetchall()]

    def _filters(self, rows: str, selection: GridQuery) -> list[Filter]:
        """Return clickable histograms of the scores, over a random sample of the query ``rows``.

        Columns that the user's query or the recipe's rules mention come first.
        """
        names = self._score_names
        rules = " ".join(rule.expression for rule in self._decided.config.rules)
        words = re.findall(r"\w+", f"{selection.where} {selection.order} {selection.label} {rules}")
        names.sort(key=lambda name: words.index(name) if name in words else len(words))

        self._con.execute(
            f"CREATE OR REPLACE TEMP TABLE charted AS FROM ({rows}) "
            f"USING SAMPLE {_MAX_CHART_ROWS} ROWS"
        )
        filters = []
        for name in names[:_MAX_CHARTS]:
            counted = histogram(
                self._con, "FROM charted", quote(name), failure="nullif(status, 'kept')"
            )
            if counted is not None:
                links = [
                    selection.narrowed(condition) for condition in _bin_conditions(name, counted)
                ]
                filters.append(Filter(name, bar_chart(counted, font_size=_FONT_SIZE), links))
        return filters

    def _facets(self, rows: str, selection: GridQuery) -> dict[str, list[Facet]]:
        """Return the most frequent statuses, reasons and topics in the query ``rows``."""
        facets = {}
        for name in _FACET_COLUMNS:
            if name not in self.columns.names:
                continue
            counts = self._con.execute(
                f"SELECT {name}, count(*) AS n FROM ({rows}) WHERE {name} IS NOT NULL "
                f"GROUP BY {name} ORDER BY n DESC, {name} LIMIT {_MAX_FACET_VALUES}"
            ).fetchall()
            facets[name] = [
                Facet(value, count, selection.narrowed(f"{name} = {literal(str(value))}"))
                for value, count in counts
            ]
        return facets

    def _as_rules(self, where: str) -> dict[str, str]:
        """Return YAML rules that "keep" only the samples meeting ``where``, or that "reject" them.

        There are none if the condition is empty, or uses columns that rules cannot read.
        """
        try:
            if condition_sql(where, self._rule_columns) == "true":
                return {}
        except ConfigError:
            return {}

        comment_end = "\n" if "--" in where else ""
        conditions = {"keep": where, "reject": f"({where}{comment_end}) IS NOT TRUE"}
        column = min(names_in(where), default="filter")
        rules = {}
        for action, condition in conditions.items():
            rule = {"name": f"{column}_{digest(condition)[:4]}", "keep": condition}
            rules[action] = "- " + json.dumps(rule, ensure_ascii=False)
        return rules

    def history(self, sample_id: str) -> dict[str, Any]:
        """Return the variables of a sample's page: its verdict, its media, and `explain`."""
        recipe = self.recipe
        lines = list(explain(recipe.storage, sample_id, recipe.dataset))

        rows = read_samples(
            self._largest_con, recipe.sources, recipe.dataset, [sample_id], recipe.blocklist
        )
        images: list[str] = []
        videos: list[str] = []
        texts: Sequence[str] = ()
        for row in rows:
            if recipe.modality.is_image:
                images += large_images(row)
            elif recipe.modality.example == "clip":
                videos += large_videos(row)
            else:
                [source] = (source for source in recipe.sources if source.name == row["source"])
                texts, images = large_document(source, row)
        has_frames = recipe.modality.example == "clip"
        return {
            "lines": lines,
            "verdict": self._describe_verdict(sample_id),
            "images": images,
            "videos": videos,
            "texts": texts,
            "strip": find_strip(self._largest_con, recipe, sample_id) if has_frames else None,
        }

    def _describe_verdict(self, sample_id: str) -> list[tuple[str, str]]:
        rows = self._largest_con.sql(
            "FROM explored JOIN (SELECT sample_id, failed_message, not_packed FROM results "
            "WHERE dataset = $dataset AND sample_id = $id) USING (sample_id)",
            params={"dataset": self.recipe.dataset, "id": sample_id},
        ).to_arrow_table()
        return [pair for row in rows.to_pylist() for pair in describe_verdict(self._decided, row)]

    def read_caption(self, sample_id: str) -> str:
        """Return a sample's whole caption for editing. Previews only have its start."""
        override = load_override_labels(self.recipe).get(sample_id)
        if override and override.caption:
            return override.caption
        query = "SELECT max(caption) FROM results WHERE dataset = ? AND sample_id = ?"
        [(caption,)] = self._largest_con.execute(query, [self.recipe.dataset, sample_id]).fetchall()
        return caption or ""

    def save(
        self, name: str, values: Mapping[str, bool | None], caption: str | None = None
    ) -> None:
        """Store a person's answers for the label ``name`` by sample id. None removes a label.

        The label `override` may come with a corrected ``caption``.

        Raises:
            ConfigError: If an argument is invalid, or a sample is unknown or has been taken down.
        """
        _check_label_name(name)
        if caption is not None:
            check_caption(self.recipe, caption)
        storage = self.recipe.storage
        query = "SELECT sample_id FROM explored WHERE sample_id IN (SELECT unnest(?::VARCHAR[]))"
        if name == OVERRIDE and any(values.values()):
            query += f" AND reason IS DISTINCT FROM '{FORGOTTEN}'"
        with leases.use_workspace(storage):
            known = {id_ for (id_,) in self._largest_con.execute(query, [list(values)]).fetchall()}
            known -= forgotten.find(storage, known)
            unknown = values.keys() - known
            if unknown:
                raise ConfigError(f"the dataset has no sample {min(unknown)}: reload the page")
            save_labels(storage, self.recipe.dataset, name, values, caption)


def _bin_conditions(name: str, counted: Histogram) -> list[str]:
    """Return an SQL condition on the column ``name`` for each non-empty bin of its histogram."""
    column = name if NAME.fullmatch(name) else quote(name)
    num_bins = len(counted.passed)
    conditions = []
    for index in range(num_bins):
        if counted.passed[index] + counted.failed[index] == 0:
            continue

        # The outer bins are open-ended, because they include the values beyond the axis.
        bounds = []
        if index > 0:
            bounds.append(f"{column} >= {counted.edges[index]:.6g}")
        if index < num_bins - 1:
            bounds.append(f"{column} < {counted.edges[index + 1]:.6g}")
        conditions.append(" AND ".join(bounds) or "true")
    return conditions


def _check_label_name(name: str) -> None:
    """Raise ConfigError unless a label's name could also be the name of a `learned` score."""
    if not NAME.fullmatch(name):
        raise ConfigError(f"label name is {name!r}: use lower-case letters, digits and _")


def _format_sort_value(value: Any) -> str:
    """Format the value by which a sample was sorted, for the note below its thumbnail."""
    if value is None:
        return ""
    return f"{value:.4g}" if isinstance(value, float) else str(value)
