"""Score one source, for tests and benchmarks that run no whole DAG."""

from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.score.score import score_sources


def score_source(
    recipe: Recipe, source: Source, samples: TableRecord, run: TableAction = materialize
) -> tuple[TableRecord, ...]:
    """Compute the recipe's score groups for one source's ``samples``, and return their tables."""
    return score_sources(recipe, [source], [samples], run)[source.name]
