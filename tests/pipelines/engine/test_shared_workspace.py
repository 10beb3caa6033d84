"""Several people use the same sources in one workspace."""

import time

import pytest

from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.versions import remove_unused
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate


@pytest.fixture
def recipe(photos, tmp_path):
    """Return the recipe of a dataset with a parameter of its own."""

    def build(dataset, short_side):
        return build_recipe(
            {
                "dataset": dataset,
                "workspace": str(tmp_path / "workspace"),
                "sources": [{"name": "a", "kind": "folder", "path": str(photos)}],
                "scores": [
                    {
                        "name": "heuristics",
                        "operators": [{"use": "clarity", "short_side": short_side}],
                    }
                ],
                "decide": {"rules": [{"name": "clear", "keep": "clarity > 0.5"}]},
            }
        )

    return build


def kept(storage, dataset):
    with catalog.connect(storage) as con:
        sql = "SELECT sample_id FROM results WHERE dataset = ? AND status = 'kept' ORDER BY 1"
        return con.execute(sql, [dataset]).fetchall()


def test_datasets_with_other_settings_keep_their_scores(recipe):
    # The two datasets compute `clarity` with different values of `short_side`.
    anna = recipe("anna", 256)
    ben = recipe("ben", 64)
    storage = anna.storage

    def run(recipe):
        storage.remove("runs")
        curate(recipe)
        return [storage.read_json(f"runs/{name}")["table"] for name in storage.names("runs")]

    run(anna)
    expected = kept(storage, "anna")
    assert "scores/a/heuristics" in run(ben)
    assert kept(storage, "anna") == expected
    for table in catalog.table_paths(storage):  # Remove unused versions a month later.
        remove_unused(storage, table, 7, time.time() + 30 * 24 * 3600)
    assert kept(storage, "anna") == expected

    # `run` returns the tables that were computed, so both datasets are still up to date.
    assert run(anna) == []
    assert run(ben) == []


def test_scores_that_no_dataset_uses_are_removed(recipe):
    for short_side in (256, 64):  # The dataset changes its parameter.
        curate(recipe("anna", short_side))
    storage = Storage(recipe("anna", 64).workspace)
    # The folder `_settings` still has an entry for the scores of the earlier parameter.
    assert len(storage.names("scores/a/heuristics/_settings")) == 1
    # A month later, the retention period of seven days has expired.
    remove_unused(storage, "scores/a/heuristics", 7, time.time() + 30 * 24 * 3600)
    assert not storage.names("scores/a/heuristics/_settings")
    assert kept(storage, "anna")
