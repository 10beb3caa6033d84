"""The schemas of the tables that a recipe's score groups write."""

import pyarrow as pa

from nextscale.pipelines.decisions.columns import score_schema
from nextscale.pipelines.recipes.recipe import Recipe


def score_schemas(recipe: Recipe) -> list[pa.Schema]:
    """Return the schema of each score group, without the columns that earlier groups store."""
    schemas: list[pa.Schema] = []
    for group in recipe.scores:
        schemas.append(score_schema(recipe.score_operators(group), schemas))
    return schemas
