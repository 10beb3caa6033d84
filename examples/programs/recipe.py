"""Recipes of source code."""

from dataclasses import dataclass
from typing import ClassVar

from nextscale.pipelines.texts.recipe import TextRecipe


@dataclass(frozen=True, kw_only=True, repr=False)
class ProgramRecipe(TextRecipe):
    """A recipe whose sources contain source code. It has the sections and the DAG of texts."""

    media: ClassVar[str] = "program"
