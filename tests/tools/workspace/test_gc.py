"""Only `gc --days` removes the work of a stopped run, and finished runs leave no such files."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest

from nextscale.operators.image.clarity import Clarity
from nextscale.pipelines.decisions.decide import Decision
from tests.pipelines.projects import HASHES, command, save_image, save_recipe

DAY_S = 24 * 3600
POOL = {"unit_rows": 2, "batch_rows": 2}
UNFINISHED = "--days 0"  # `gc` only recommends this if it has found unfinished work.


class StoppedError(BaseException):
    """Like a kill, this is not the fault of any row."""


class CountedClarity:
    """Counts the rows of the operator `clarity`, and stops the run after `max_rows`."""

    def __init__(self):
        self.num_rows = 0
        self.max_rows = None

    def count(self, batch):
        if self.num_rows == self.max_rows:
            raise StoppedError
        self.num_rows += len(batch)

    def stop(self, recipe, num_rows):
        self.num_rows = 0
        self.max_rows = num_rows
        with pytest.raises(StoppedError):
            command("curate", recipe)
        self.num_rows = 0
        self.max_rows = None


@pytest.fixture(autouse=True)
def clarity(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    add_images(range(10))
    counter = CountedClarity()
    compute = Clarity.__call__

    def count_and_compute(operator, batch):
        counter.count(batch)
        return compute(operator, batch)

    monkeypatch.setattr(Clarity, "__call__", count_and_compute)
    return counter


def add_images(numbers):
    for number in numbers:
        save_image(f"photos/{number}.png", number, caption=f"Pattern {number}")


def write_recipe(name="photos", operators=("clarity",), **sections):
    """Write a recipe. All recipes share the source and the table of scores."""
    source = {"name": "photos", "path": "photos", "part_rows": 4}
    scores = [{"name": "heuristics", "operators": operators, "pool": POOL}]
    return save_recipe(name, source=source, **{"scores": scores} | sections)


def let_days_pass(days):
    """Move the files of the workspace, and the times in the names of its versions, to the past."""
    for path in list(Path("workspace").rglob("*")):
        unix_s = path.lstat().st_mtime - days * DAY_S
        os.utime(path, (unix_s, unix_s), follow_symlinks=False)
        if path.parent.name == "_versions":
            path.rename(path.with_stem(str(int(path.stem) - days * DAY_S * 1000)))


@pytest.mark.parametrize(("options", "num_rows"), [((), 4), (("--days", "7"), 10)])
def test_only_an_explicit_gc_removes_the_parts_and_units_of_a_stopped_run(
    clarity, options, num_rows
):
    recipe = write_recipe()
    clarity.stop(recipe, num_rows=6)
    let_days_pass(8)
    assert (UNFINISHED in command("workspace", "gc", recipe, *options)) == (not options)
    command("curate", recipe)
    assert clarity.num_rows == num_rows
    assert UNFINISHED not in command("workspace", "gc", recipe)


def test_the_run_of_another_recipe_keeps_the_work_in_a_shared_table(clarity):
    clarity.stop(write_recipe(), num_rows=6)
    let_days_pass(8)
    command("curate", write_recipe("other", operators=["colour"]))
    command("curate", "photos.yaml")
    assert clarity.num_rows == 4


def test_a_finished_table_of_a_stopped_run_stays_after_another_recipe_has_replaced_it(clarity):
    recipe = write_recipe()
    with patch.object(Decision, "update", side_effect=StoppedError), pytest.raises(StoppedError):
        command("curate", recipe)
    assert clarity.num_rows == 10
    command("curate", write_recipe("other", operators=["colour"]))
    let_days_pass(8)
    command("workspace", "gc", recipe)
    command("curate", recipe)
    assert clarity.num_rows == 10


def test_compaction_finishes_a_stopped_run_first(clarity):
    recipe = write_recipe()
    command("curate", recipe)
    add_images(range(10, 20))
    clarity.stop(recipe, num_rows=6)
    let_days_pass(8)
    command("workspace", "compact", recipe)
    assert clarity.num_rows == 4


def test_compaction_does_not_start_while_another_recipe_has_a_stopped_run(clarity):
    command("curate", write_recipe("other", operators=["colour"]))
    clarity.stop(write_recipe(), num_rows=6)
    assert "finish that run" in command("workspace", "compact", "other.yaml", status=2)
    command("curate", "photos.yaml")
    assert clarity.num_rows == 4


@pytest.mark.nightly
def test_all_replaced_files_of_finished_runs_expire():
    """Two recipes share a table, and take turns at longer intervals than versions are kept."""
    groups = [HASHES, {"name": "heuristics", "operators": ["clarity"]}]
    recipes = write_recipe(scores=groups, duplicates={}), write_recipe("other", ["colour"])
    for week in range(3):
        save_image("photos/0.png", seed=100 + week)
        for recipe in recipes:
            command("curate", recipe)
        let_days_pass(8)
        assert UNFINISHED not in command("workspace", "gc", recipes[0])

    # The takedown deletes earlier versions, of whose parts only one has the sample.
    command(
        "curate",
        write_recipe(scores=groups, duplicates={}, documents={"level": 64, "jpeg_quality": 50}),
    )
    save_image("photos/9.png", seed=109)
    command("curate", recipes[0])
    command("forget", recipes[0], "--where", "key = '1.png'")
    command("workspace", "compact", recipes[0])
    assert UNFINISHED not in command("workspace", "gc", recipes[0])
