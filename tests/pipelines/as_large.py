"""Look at the small dataset of a test as if it were large."""

import re
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.summary import counts, subset
from nextscale.pipelines.summary.funnel import funnel
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.tools.reports.explore.views import Explorer, GridQuery
from nextscale.tools.reports.report import write_report
from nextscale.tools.reports.stats import dataset_stats


def check_as_large(recipe: Recipe) -> None:
    """A subset with all samples shows the same as the tables, and an empty one still works."""
    expected = _look(recipe)
    for limit in ("g", "0"):
        with (
            patch.object(counts, "MAX_EXACT_ROWS", 0),
            patch.object(subset, "_limit", return_value=limit),
        ):
            subset.save_summary(recipe.storage, recipe.dataset)
            assert "random subset" in dataset_stats(recipe)
            steps, *shown = _look(recipe)
        recipe.storage.remove("summaries")
        assert steps == expected[0]
        if limit != "0":
            assert tuple(shown) == expected[1:]


def _look(recipe: Recipe) -> tuple:
    """Return the funnel, the number of notes of a run, the report's images and the first page."""
    with TemporaryDirectory() as folder:
        page = Path(write_report(recipe, f"{folder}/report.html")).read_text(encoding="utf-8")
    with closing(Explorer(recipe)) as explorer:
        tiles = explorer.grid(GridQuery())["tiles"]
    images = sorted(re.findall(r'src="data:[^"]+', page))
    return funnel(recipe.storage, recipe.dataset), len(loss_lines(recipe)), images, tiles
