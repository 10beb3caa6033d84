"""Query the data for the pages of ``nextscale explore``. The HTTP layer is in server.py.

At the start, the scores and results of all samples are copied into one DuckDB table, ``explored``,
which every request then filters. For a large dataset, this table has only a random subset and some
examples of rare rejection reasons, until the user asks for all samples.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import FORGOTTEN, OVERRIDE, digest
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal, quote
from nextscale.infra.tables import forgotten, leases
from nextscale.operators.embeddings.learned import NAME
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.engine.temporary_folder import temporary_folder
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.labels import load_labels, save_labels
from nextscale.pipelines.sources.look_up import UNSAFE_RULE
from nextscale.pipelines.stages.index_sources.override_file import check_caption
from nextscale.pipelines.summary.counts import outcome_tables, version_of
from nextscale.pipelines.summary.subset import Subset, open_subset
from nextscale.tools.pages.charts import BarChart, Histogram, bar_chart, histogram
from nextscale.tools.reports.contact_sheets import (
    Choice,
    Preview,
    large_document,
    large_images,
    large_videos,
    previews,
    read_samples,
)
from nextscale.tools.reports.explain import explain
from nextscale.tools.reports.explore.filter_rules import write_rules
from nextscale.tools.reports.explore.pending import OverrideState, load_override_states
from nextscale.tools.reports.explore.query import PAGE_SAMPLES, GridQuery, add_condition
from nextscale.tools.reports.explore.ranking import (
    format_value,
    rank_by_doubt,
    rank_by_order,
    rank_by_similarity,
)
from nextscale.tools.reports.explore.review import duplicate_condition, original_sql
from nextscale.tools.reports.explore.verdict import describe_verdict
from nextscale.tools.reports.filmstrip import find_strip
from nextscale.tools.reports.search.samples import (
    as_rules_see_sql,
    columns_of,
    condition_sql,
    samples_sql,
)
from nextscale.tools.reports.search.search import Searcher, has_embeddings

MAX_START = 200 * PAGE_SAMPLES
_MAX_CHARTS = 12
_FACET_COLUMNS = ("status", "reason", "not_packed", "topic")
_FONT_SIZE = 38  # The charts of explore.html have this size, because they are scaled down.
_MAX_FACET_VALUES = 20
_MAX_CHART_ROWS = 200_000
_MIN_FOR_ESTIMATE = 10  # With fewer matches in the subset, no total is estimated.
# The grid only shows unsafe images if its condition names their rule or their score.
_ASKS_FOR_UNSAFE = re.compile(rf"{UNSAFE_RULE}|nsfw", re.IGNORECASE)


class Tile(NamedTuple):
    """A sample in the grid."""

    sample_id: str
    outcome: str  # The status and its reason, such as "rejected: blurred".
    label: bool | None
    preview: Preview
    override: OverrideState
    original: Preview | None  # The sample that this sample duplicates.
    score: str  # The name and the value of one score, or "".


class Media(NamedTuple):
    """A sample on its own page. Images and videos are data URIs."""

    sample_id: str
    key: str
    images: Sequence[str] = ()
    videos: Sequence[str] = ()
    texts: Sequence[str] = ()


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
        self.duplicate_condition = duplicate_condition(self._decided)
        self.can_search = has_embeddings(recipe)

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
        if not 0 <= selection.start <= MAX_START:
            raise ConfigError(f"start is {selection.start}: use 0 to {MAX_START}, and a condition")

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
        where = selection.where
        if selection.copies and self.duplicate_condition:
            rows += f" AND {self.duplicate_condition}"
            where = add_condition(where, self.duplicate_condition)
        if selection.unlabelled:
            rows += " AND sample_id NOT IN (FROM labelled)"

        num_unsearched = 0
        if selection.is_search:
            matching = con.sql(f"SELECT sample_id FROM ({rows})").to_arrow_table()
            searched = self._searcher.select_searchable(matching["sample_id"].combine_chunks())
            num_unsearched = len(matching) - len(searched)
            con.register("searched", searched)
            rows += " AND sample_id IN (FROM searched)"
        chosen = self._choose_page(rows, selection)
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
            "page_samples": PAGE_SAMPLES,
            "filters": self._filters(f"{rows} AND {is_random}", selection),
            "facets": self._facets(f"{rows} AND {is_random}", selection),
            "rules": write_rules(con, selection, where, self._rule_columns),
        }

    def _make_tiles(
        self, chosen: list[Choice], labels: Mapping[str, bool], selection: GridQuery
    ) -> list[Tile]:
        """Return the preview, outcome and label of each chosen sample that the database has."""
        ids = [choice.sample_id for choice in chosen]
        outcome_sql = "concat_ws(', not packed: ', concat_ws(': ', status, reason), not_packed)"
        original_id = original_sql(self._decided, only_rejected=not selection.copies)
        rows = self._con.execute(
            f"SELECT sample_id, {outcome_sql}, {original_id} "
            "FROM explored WHERE sample_id IN (SELECT unnest(?::VARCHAR[]))",
            [ids],
        ).fetchall()
        outcomes = {id_: outcome for id_, outcome, _ in rows}
        original_ids = {id_: original for id_, _, original in rows if original}

        shown = chosen + [Choice(id_, "") for id_ in set(original_ids.values()) - set(ids)]
        recipe = self.recipe
        sample_previews = previews(
            self._con,
            recipe.sources,
            recipe.dataset,
            shown,
            recipe.blocklist,
            play=True,
            shows_unsafe=bool(_ASKS_FOR_UNSAFE.search(selection.where)),
        )
        by_id = {
            choice.sample_id: preview
            for choice, preview in zip(shown, sample_previews, strict=True)
        }
        originals = {id_: by_id[original] for id_, original in original_ids.items()}
        overrides = load_override_states(self._con, recipe, ids)
        scores = self._describe_scores(ids, selection)
        return [
            Tile(
                id_,
                outcomes[id_],
                labels.get(id_),
                by_id[id_],
                overrides[id_],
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
                descriptions[sample_id] = f"{name} {format_value(known[name])}" if name else ""
        return descriptions

    @property
    def _score_names(self) -> list[str]:
        """The numeric columns that get a histogram."""
        return [
            field.name
            for field in self.columns
            if pa.types.is_floating(field.type) or field.name in ("width", "height")
        ]

    def _choose_page(self, rows: str, selection: GridQuery) -> list[Choice]:
        """Return one page of the query ``rows``.

        A search, the doubt and the order apply in this sequence. The first one that is set chooses
        the samples, and the others sort them within the page.
        """
        con = self._con
        rankings: list[Callable[[str, int], list[Choice]]] = []
        if selection.is_search:
            rankings.append(partial(self._rank_by_similarity, selection))
        if selection.doubtful:
            rankings.append(partial(rank_by_doubt, con, self._decided, self._rule_columns))
        if selection.order.strip() or not rankings:
            rankings.append(partial(rank_by_order, con, selection.order, self.columns))

        chosen = rankings[0](rows, selection.start)
        for rank in rankings[1:]:
            ids = pa.array([choice.sample_id for choice in chosen], pa.string())
            con.register("on_page", pa.table({"sample_id": ids}))
            chosen = rank(f"{rows} AND sample_id IN (FROM on_page)", 0)
        return chosen

    def _rank_by_similarity(self, selection: GridQuery, rows: str, start: int) -> list[Choice]:
        # The search covers the whole dataset, so restrict it if the page shows only a part.
        allowed_ids = None
        is_filtered = selection.where or selection.unlabelled or selection.copies
        if is_filtered or not self._current.subset.is_exact:
            matching = self._con.sql(f"SELECT sample_id FROM ({rows})").to_arrow_table()
            allowed_ids = matching["sample_id"].combine_chunks()
        return rank_by_similarity(self._searcher, selection, allowed_ids, start)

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

    def history(self, name: str) -> dict[str, Any]:
        """Return the variables of a sample's page: its verdict, its media, and `explain`."""
        recipe = self.recipe
        con = self._largest_con
        lines = list(explain(recipe.storage, name, recipe.dataset, full=True))
        sample_id, _, key = lines[0].partition("  ")

        original_id = original_sql(self._decided, only_rejected=False)
        originals = con.execute(
            "SELECT sample_id, key FROM samples WHERE sample_id IN "
            f"(SELECT {original_id} FROM explored WHERE sample_id = ?)",
            [sample_id],
        ).fetchall()
        has_frames = recipe.modality.example == "clip"
        return {
            "lines": lines,
            "verdict": self._describe_verdict(sample_id),
            "media": self._read_media(sample_id, key),
            "original": self._read_media(*originals[0]) if originals else None,
            "strip": find_strip(con, recipe, sample_id) if has_frames else None,
        }

    def _read_media(self, sample_id: str, key: str) -> Media:
        recipe = self.recipe
        media = Media(sample_id, key)
        for row in read_samples(
            self._largest_con,
            recipe.sources,
            recipe.dataset,
            [sample_id],
            recipe.blocklist,
            shows_unsafe=True,
        ):
            if recipe.modality.is_image:
                return media._replace(images=large_images(row))
            if recipe.modality.example == "clip":
                return media._replace(videos=large_videos(row))
            [source] = (source for source in recipe.sources if source.name == row["source"])
            texts, images = large_document(source, row)
            return media._replace(images=images, texts=texts)
        return media

    def _describe_verdict(self, sample_id: str) -> list[tuple[str, str]]:
        rows = self._largest_con.sql(
            f"FROM ({as_rules_see_sql('FROM explored', self._rule_columns)}) "
            "JOIN (SELECT sample_id, failed_message FROM results "
            "WHERE dataset = $dataset AND sample_id = $id) USING (sample_id)",
            params={"dataset": self.recipe.dataset, "id": sample_id},
        ).to_arrow_table()
        return [pair for row in rows.to_pylist() for pair in describe_verdict(self._decided, row)]

    def read_caption(self, sample_id: str) -> str:
        """Return a sample's whole caption for editing. Previews only have its start."""
        con = self._largest_con
        rows = con.execute(
            "SELECT caption FROM explored WHERE sample_id = ?", [sample_id]
        ).fetchall()
        if not rows:
            raise ConfigError(f"the dataset has no sample {sample_id}: reload the page")
        [(caption,)] = rows
        state = load_override_states(con, self.recipe, [sample_id])[sample_id]
        return (state.wanted and state.wanted.caption) or state.uncorrected(caption)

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
