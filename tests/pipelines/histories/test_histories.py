"""Random histories of a dataset, with killed and concurrent processes, end like a fresh dataset."""

import json
import os
import random
import shutil
from contextlib import suppress
from pathlib import Path

import duckdb
import pytest

from nextscale.infra.sql import catalog
from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.records import load_record
from nextscale.infra.tables.versions import remove_unused
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.sources.index import compact
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases
from nextscale.pipelines.summary.counts import count_outcomes
from nextscale.tools.forget.forget import forget
from nextscale.tools.forget.proof import find_remains
from nextscale.tools.forget.removal import PENDING, load_pending, select_samples
from tests.outcomes import check_outcomes
from tests.pipelines.projects import stored_pack_table
from tests.pipelines.skipped_summaries import skip_summaries

STEPS = int(os.environ.get("NEXTSCALE_HISTORY_STEPS", "20"))
SEEDS = range(1, 1 + int(os.environ.get("NEXTSCALE_HISTORIES", "1")))
KILL_EVERY = int(os.environ.get("NEXTSCALE_KILL_EVERY", "31"))
DATASETS = ("texts", "others")
WORDS = "harbour morning boats leave before first light old stones water cold wind".split()

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("in_stages")]


class KilledError(BaseException):
    """Ends a run at any change of the workspace, like a killed process."""


class BlockedError(Exception):
    """Another process holds the lease that this one needs."""


class Changes:
    """Calls ``action`` before change number ``left`` of a workspace, and before all later ones."""

    def __init__(self, monkeypatch):
        self.left = None
        self.action = None
        write = Storage.write
        remove = Storage.remove

        def count(path):
            if self.left is not None and not path.startswith(leases.FOLDER):
                self.left -= 1
                if self.left < 0:
                    self.action()

        def write_one(storage, relative, data):
            count(relative)
            write(storage, relative, data)

        def remove_one(storage, relative):
            # Files are removed one by one, so that a kill can leave a folder half removed.
            for path, _, _ in storage.find(relative):
                count(path)
                remove(storage, path)
            count(relative)
            remove(storage, relative)

        monkeypatch.setattr(Storage, "write", write_one)
        monkeypatch.setattr(Storage, "remove", remove_one)


@pytest.fixture
def changes(monkeypatch, capfd):
    """Intercepts changes of workspaces, hides progress output, and never waits for a lease."""

    def check_owner(storage, path, wait):
        if storage.exists(path):
            raise BlockedError(path)

    monkeypatch.setattr(leases, "_wait_for_owner", check_owner)
    return Changes(monkeypatch)


class History:
    """Changes the files and the recipes of two datasets at random."""

    def __init__(self, root: Path, seed: int) -> None:
        self.root = root
        self.draw = random.Random(seed)
        self.settings = {
            name: {"keep": "num_chars >= 40", "top": top, "operators": ["minhash"]}
            for name, top in zip(DATASETS, (0.9, 0.7), strict=True)
        }
        self.number = 0
        self.lengths = set()
        root.mkdir()
        for _ in range(4):
            self.add()

    def lines(self, count: int) -> str:
        texts = []
        for _ in range(count):
            self.number += 1
            words = self.draw.choices(WORDS, k=self.draw.randint(3, 20))
            if self.draw.random() < 0.3:  # Some texts are near-duplicates.
                words = (WORDS * 2)[: len(words)]
            line = f"{' '.join(words)} {self.number}"
            # Lengths are unique, because ties between duplicates would depend on the history.
            while len(line) in self.lengths:
                line += "."
            self.lengths.add(len(line))
            texts.append(json.dumps({"text": line}) + "\n")
        return "".join(texts)

    def file(self) -> Path:
        return self.draw.choice(sorted(self.root.iterdir()))

    def new_file(self) -> Path:
        self.number += 1
        return self.root / f"{self.draw.randrange(10**6):06d}-{self.number}.jsonl"

    def add(self) -> None:
        self.new_file().write_text(self.lines(4))

    def replace(self) -> None:
        self.file().write_text(self.lines(3))

    def extend(self) -> None:
        with self.file().open("a") as file:
            file.write(self.lines(2))

    def rename(self) -> None:
        self.file().rename(self.new_file())

    def touch(self) -> None:
        file = self.file()
        stamp = file.stat().st_mtime_ns + 10**9
        os.utime(file, ns=(stamp, stamp))

    def delete(self) -> None:
        if len(list(self.root.iterdir())) > 2:
            self.file().unlink()

    def change_rules(self) -> None:
        settings = self.settings[self.draw.choice(DATASETS)]
        settings["keep"] = f"num_chars >= {self.draw.choice([20, 40, 60])}"
        settings["top"] = self.draw.choice([0.5, 0.7, 0.9])

    def change_operators(self) -> None:
        settings = self.settings[self.draw.choice(DATASETS)]
        settings["operators"] = self.draw.choice([["minhash"], ["language", "minhash"]])

    def step(self) -> str:
        files = (self.add, self.replace, self.extend, self.rename, self.touch, self.delete)
        change = self.draw.choice((*files, self.change_rules, self.change_operators))
        change()
        return change.__name__

    def recipe(self, workspace: Path, dataset: str = "texts", **changes: object) -> object:
        settings = self.settings[dataset]
        rules = [
            {"name": "long", "keep": settings["keep"]},
            {"name": "best", "top": settings["top"], "by": "num_chars"},
            {"name": "copy", "keep": "NOT near_text_duplicate"},
        ]
        source = {"name": "s", "kind": "jsonl", "path": str(self.root), "part_files": 2}
        tree = {
            "media": "text",
            "dataset": dataset,
            "workspace": str(workspace),
            "sources": [source],
            "scores": [{"name": "heuristics", "operators": settings["operators"]}],
            "duplicates": {"near_text": {"threshold": 0.5}, "prefer": ["num_chars"]},
            "decide": {"rules": rules},
            "tokenize": {"pool": {"unit_rows": 3}},
        }
        return build_recipe(tree | changes)


def update(recipe):
    documents = curate(recipe)
    tokens = [materialize(recipe.storage, phase) for phase in token_phases(recipe, documents)]
    if recipe.pack:
        materialize(recipe.storage, stored_pack_table(recipe, *tokens))
    count_outcomes(recipe.storage, recipe.dataset, save=True)
    write_catalog(recipe.storage)


def compact_all(recipe):
    compact(recipe.storage, recipe.sources[0], "samples/s")
    update(recipe)


def remove(recipe, removal=None):
    """Remove samples, or finish the removal that was interrupted, if there is one."""
    storage = recipe.storage
    removal = load_pending(storage) or removal
    if removal:
        forget(recipe, removal)
        assert list(find_remains(storage, removal)) == []
        storage.remove(PENDING)


def parts_of(storage):
    """Return the content of all tables, part by part."""
    return {
        record.table: [storage.read(record.path(part)) for part in range(len(record.parts))]
        for record in catalog.records(storage)
    }


@pytest.mark.integration
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.usefixtures("without_summaries")
@pytest.mark.promise
def test_any_history_ends_like_a_fresh_dataset(seed, tmp_path, rows_of, changes):
    history = History(tmp_path / "texts", seed)
    steps = []
    rng = history.draw
    workspace = tmp_path / "workspace"
    storage = Storage(str(workspace))

    def make_fresh(dataset, folder=tmp_path / "fresh"):
        shutil.rmtree(folder, ignore_errors=True)
        if (workspace / "forgotten").exists():
            shutil.copytree(workspace / "forgotten", folder / "forgotten")
        update(history.recipe(folder, dataset))
        return Storage(str(folder))

    def update_one():
        update(history.recipe(workspace, rng.choice(DATASETS)))

    def forget_one():
        samples = load_record(storage, "samples/s")
        part = rng.randrange(len(samples.parts))
        ids = storage.read_table(samples.path(part))["sample_id"].to_pylist()
        if ids:
            removal = select_samples(storage, None, [rng.choice(ids)], with_copies=False)
            remove(history.recipe(workspace), removal)

    def remove_versions():
        for table in catalog.table_paths(storage):
            # Keep old versions for 0 days, and pretend that the time is far in the future.
            remove_unused(storage, table, 0, 2**40)

    def kill():
        steps[-1] += " (killed)"
        raise KilledError

    def run_second_process():
        changes.left = None
        steps[-1] += " (second process)"
        try:
            rng.choice((update_one, update_one, remove_versions))()
        except BlockedError:
            steps[-1] += " (blocked)"

    update(history.recipe(workspace))
    # Each step changes a file or a recipe, and starts a run that may be killed or overlapped.
    for number in range(STEPS):
        steps.append(history.step())
        run = rng.choice([update_one] * 4 + [forget_one, remove_versions])
        steps.append(run.__name__)
        # Either the run is undisturbed, or the action fires at a random write or deletion.
        changes.left = rng.choice([None, rng.randrange(60)])
        changes.action = kill if run is forget_one else rng.choice((kill, run_second_process))
        with suppress(KilledError):
            run()
        changes.left = None
        storage.remove(leases.FOLDER)  # Killed processes leave their leases behind.
        check_outcomes(storage)
        if load_pending(storage):  # The kill has interrupted a removal, which is now finished.
            remove(history.recipe(workspace))
            check_outcomes(storage)
        # Halfway and at the end, compare both datasets with ones that are built from scratch.
        if number in (STEPS // 2, STEPS - 1):
            for dataset in DATASETS:
                update(history.recipe(workspace, dataset))
                actual = rows_of(storage)
                expected = rows_of(make_fresh(dataset))
                assert actual.keys() >= expected.keys()
                assert [t for t in expected if not actual[t].equals(expected[t])] == [], steps

    # After `workspace compact`, the parts are equal as well, and no row is computed for it.
    storage.remove("runs")
    compact_all(history.recipe(workspace, dataset))
    records = [storage.read_json(f"runs/{name}") for name in storage.names("runs")]
    assert not any(run.get("rows_computed") for run in records)
    fresh_parts = parts_of(make_fresh(dataset))
    actual = parts_of(storage)
    assert [table for table in fresh_parts if actual[table] != fresh_parts[table]] == []


@pytest.mark.parametrize("run", [update, compact_all, remove])
@pytest.mark.promise
def test_a_run_killed_at_any_change_resumes_to_the_same_tables(run, tmp_path, changes, monkeypatch):
    """Copy the workspace before every nth change, and let another process resume there."""
    history = History(tmp_path / "texts", 3)
    workspace = tmp_path / "workspace"
    storage = Storage(str(workspace))
    copies = []

    def make_recipe(folder):
        return history.recipe(
            folder, pack={"packing": {"tokens_per_pack": 64}, "outdated": "remove"}
        )

    def copy():
        if changes.left % KILL_EVERY == 0:
            copies.append(tmp_path / f"copy-{len(copies)}")
            shutil.copytree(workspace, copies[-1], copy_function=os.link)

    # Build the dataset and change its files, so that the run under test has work to do.
    update(make_recipe(workspace))
    history.add()
    history.replace()
    arguments = ()
    if run is remove:  # Earlier versions then contain the same texts under other names.
        for file in sorted(history.root.iterdir()):
            file.rename(history.new_file())
    if run is not update:
        update(make_recipe(workspace))
    if run is remove:
        # The decisions contain the id of the last sample that `top` keeps.
        [[_, last_id]] = load_record(storage, "decisions/texts").metadata["cuts"]["quantiles"][
            "best"
        ]
        arguments = (select_samples(storage, None, [last_id], with_copies=False),)
        # A killed writer leaves such a temporary file, which the removal must delete too.
        storage.write(f"tokens/x/killed.parquet.tmp-{0:032x}", b"rows of the sample")

    # Run without interruption, and take copies along the way.
    changes.left = 0
    changes.action = copy
    run(make_recipe(workspace), *arguments)
    changes.left = None
    assert len(copies) > 1
    expected = parts_of(storage)
    assert not any(".tmp-" in path for path, *_ in storage.find())

    # Each copy is what a killed process would leave behind.
    for folder in copies:
        resumed = Storage(str(folder))
        resumed.remove(leases.FOLDER)
        # All views must be readable before the run resumes.
        with duckdb.connect(config={"threads": 1}) as con:
            con.execute(
                (folder / "catalog.sql").read_text().replace(str(workspace), str(folder), 1)
            )
            for (view,) in con.execute(
                "SELECT view_name FROM duckdb_views() WHERE NOT internal"
            ).fetchall():
                con.execute(f'SELECT * FROM "{view}"').fetchall()
        check_outcomes(resumed)
        with skip_summaries():
            run(make_recipe(folder), *arguments)
        assert parts_of(resumed) == expected
