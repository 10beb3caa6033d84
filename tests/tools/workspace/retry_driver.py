"""Recipes for retries, and a script that retries the captions of a job given as JSON."""

import dataclasses
import json
import sys
from pathlib import Path
from typing import Any

from nextscale.operators.vlm.caption import Caption
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.engine.pool import Pool, Retry
from nextscale.pipelines.recipes.images import Captions, ImageDocuments, ImageRecipe, default_scores
from nextscale.pipelines.sources.source import Source
from nextscale.tools.workspace.retry import RetryCounts, check_choice, retry

POOL = Pool(unit_rows=2, batch_rows=2)
HEURISTICS = dataclasses.replace(default_scores()[0], pool=POOL)


def make_recipe(workspace: Path, images: Path, **changes: Any) -> ImageRecipe:
    values: dict[str, Any] = {
        "dataset": "photos",
        "workspace": str(workspace),
        "sources": (Source(name="p", kind="parquet", path=str(images), part_files=1),),
        "scores": (HEURISTICS,),
        "decide": Decide(rules=(Rule(name="small", keep="width >= 256"),)),
        "captions": Captions(pool=POOL),
        "documents": ImageDocuments(pool=POOL),
    }
    return ImageRecipe(**(values | changes))


def run_retry(recipe: ImageRecipe, choice: Retry) -> list[RetryCounts]:
    check_choice(recipe, choice)
    return retry(recipe, choice)


def captioned_recipe(workspace: Path, photos: Path, url: str) -> ImageRecipe:
    caption = Caption(engine="openai", base_url=url, model="m", concurrency=1, max_retries=0)
    return make_recipe(
        workspace,
        photos,
        sources=(Source(name="p", kind="folder", path=str(photos), part_rows=100),),
        captions=Captions(operator=caption, pool=Pool(unit_rows=1, batch_rows=1)),
    )


def main(job: dict[str, str]) -> None:
    from nextscale.infra.cluster import session

    recipe = captioned_recipe(Path(job["workspace"]), Path(job["photos"]), job["url"])
    with session(job["address"]):
        run_retry(recipe, Retry(stage="caption"))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
