"""Every command counts the same samples as kept: those that end up in the dataset."""

import re
import shutil
from pathlib import Path

import pytest
from PIL import Image

import nextscale
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.tools.export.export import export_dataset
from nextscale.tools.reports.explain import explain
from nextscale.tools.reports.explore.views import Explorer, GridQuery
from nextscale.tools.reports.report import write_report
from nextscale.tools.reports.search.search import search
from nextscale.tools.reports.stats import stats_lines


@pytest.mark.integration
def test_all_commands_agree_on_the_kept_samples_of_a_partly_captioned_folder(
    tmp_path: Path, mixed_photos: Path
) -> None:
    photos = tmp_path / "photos"
    photos.mkdir()
    for number in range(9):
        width = 100 if number < 2 else 300  # The rule rejects the first two images.
        Image.effect_noise((width, 300), 20 + number).convert("RGB").save(photos / f"{number}.png")
        if number % 3 == 0:
            (photos / f"{number}.txt").write_text(f"Noise {number}.")
    shutil.copy(mixed_photos / "cut_off.jpg", photos)
    kept_keys = ["3.png", "6.png"]
    recipe = build_recipe(
        {
            "dataset": "d",
            "workspace": str(tmp_path / "workspace"),
            "sources": [{"name": "s", "kind": "folder", "path": str(photos)}],
            "scores": [{"name": "all", "operators": ["clarity", "image_embedding"]}],
            "decide": {"rules": [{"name": "small", "keep": "width >= 256"}]},
        }
    )
    funnel = nextscale.run(recipe).funnel
    # Of ten files, one is damaged and two are too small. Only two of the rest have captions.
    assert (funnel["seen"], funnel["selected"], funnel["kept"]) == (10, 7, 2)

    # The summary, the statistics and the HTML report count the same two samples.
    assert loss_lines(recipe)[0].startswith("d: 2 of 10 samples kept")
    assert ["kept", "2", "20.0%"] in [line.split() for line in stats_lines(recipe)]
    page = Path(write_report(recipe)).read_text()
    assert re.findall(r"of (\d+) kept samples</span>", page) == ["2"]

    # SQL and the explorer find these two samples.
    sql = "SELECT key, location, caption FROM results WHERE status = 'kept' AND clarity > 0"
    assert sorted(nextscale.connect(recipe).sql(sql).fetchall()) == [
        (key, str(photos / key), f"Noise {key[0]}.") for key in kept_keys
    ]
    explorer = Explorer(recipe)
    assert explorer.grid(GridQuery(where="status = 'kept'"))["total"] == 2
    explorer.close()

    # Search, `explain` and the export agree as well.
    matches = search(recipe, photos / "3.png", where="status = 'kept'")
    assert sorted(matches["key"].to_pylist()) == kept_keys
    keys = [f"{number}.png" for number in range(9)]
    assert [key for key in keys if " kept" in " ".join(explain(recipe.storage, key))] == kept_keys
    export = export_dataset(recipe, "imagefolder")
    assert export.num_examples == len([*Path(export.path).rglob("*.png")]) == 2
