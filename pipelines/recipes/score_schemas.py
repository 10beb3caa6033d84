"""The schemas of the tables that a recipe's score groups write."""

from typing import Protocol

import pyarrow as pa

from nextscale.operators.operator import Operator
from nextscale.pipelines.decisions.columns import score_schema
from nextscale.pipelines.recipes.sections import ScoreGroup


class ScoreGroups(Protocol):
    """The score groups of a recipe, for code that reads their columns."""

    @property
    def scores(self) -> tuple[ScoreGroup, ...]: ...
    @property
    def listed_operators(self) -> list[Operator]: ...

    def score_operators(self, group: ScoreGroup) -> tuple[Operator, ...]: ...


def score_schemas(recipe: ScoreGroups) -> list[pa.Schema]:
    """Return the schema of each score group, without the columns that earlier groups store."""
    schemas: list[pa.Schema] = []
    for group in recipe.scores:
        schemas.append(score_schema(recipe.score_operators(group), schemas))
    return schemas
