"""The recipes through which a takedown reaches a workspace: one, or all those of a mixture."""

from collections.abc import Callable
from dataclasses import dataclass

from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import quote
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.engine.session import WAIT_S
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.selection import is_in_source
from nextscale.pipelines.sources.source import Source


@dataclass(frozen=True)
class Datasets:
    """A workspace, and some of its recipes. A takedown also changes its other datasets."""

    storage: Storage
    recipes: tuple[Recipe, ...]

    @property
    def sources(self) -> tuple[Source, ...]:
        by_name = {source.name: source for recipe in self.recipes for source in recipe.sources}
        return tuple(by_name.values())

    @property
    def wait_s(self) -> float:
        return max((recipe.cluster.wait_s for recipe in self.recipes), default=WAIT_S)

    def with_distinct_scores(self) -> list[str]:
        """Return one dataset for each version of the scores, if datasets share tables of scores."""
        dataset_by_settings = {}
        for recipe in self.recipes:
            scores = catalog.records(self.storage, {Tables.SCORES}, recipe.dataset)
            dataset_by_settings[tuple(record.settings for record in scores)] = recipe.dataset
        return list(dataset_by_settings.values()) or [""]

    def count_unread(self) -> int:
        """Return how many samples an early rule has kept the recipes' runs from reading."""
        return sum(map(_count_unread, self.recipes))

    def recognise_inputs(self, ids_file: str | None) -> Callable[[str], bool]:
        """Return a predicate for the full paths of the user's inputs, which a takedown spares.

        The inputs are the sources, the blocklists, and the files with overrides and requested ids.
        """
        source_tests = []
        list_paths = [ids_file] if ids_file else []
        for recipe in self.recipes:
            source_tests += [is_in_source(source) for source in recipe.sources]
            if recipe.overrides:
                list_paths.append(recipe.overrides)
            if recipe.blocklist:
                list_paths += recipe.blocklist.paths
        list_files = {Storage(path).root for path in list_paths}

        def is_input(path: str) -> bool:
            return path in list_files or any(is_inside(path) for is_inside in source_tests)

        return is_input


def _count_unread(recipe: Recipe) -> int:
    if not recipe.decide.early_rules:
        return 0
    with catalog.connect(recipe.storage, query="scores decisions", dataset=recipe.dataset) as con:
        views = {name for (name,) in con.execute("SELECT view_name FROM duckdb_views()").fetchall()}
        groups = [
            name for name in views if name.startswith("scores_") and name != "scores_blocklist"
        ]
        if "decisions" not in views or not groups:
            return 0
        scored = " UNION ALL ".join(f"SELECT sample_id FROM {quote(name)}" for name in groups)
        [(count,)] = con.execute(
            f"SELECT count(*) FROM decisions ANTI JOIN ({scored}) USING (sample_id) "
            "WHERE dataset = ? AND list_contains(?, split_part(reason, ':', 1))",
            [recipe.dataset, [rule.name for rule in recipe.decide.early_rules]],
        ).fetchall()
    return int(count)
