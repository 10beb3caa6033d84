"""Large datasets: exact counts from stored summaries, and everything else from a random subset."""

import json
import re
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from nextscale.infra.schema import sample_id
from nextscale.infra.sql import catalog
from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate, run
from nextscale.pipelines.summary import counts, subset
from nextscale.pipelines.summary.funnel import funnel
from nextscale.pipelines.summary.rejections import loss_lines
from nextscale.pipelines.summary.subset import open_subset, save_summary, stored_subsets
from nextscale.tools.forget.forget import Request, forget_samples
from nextscale.tools.reports.explore.views import Explorer, GridQuery
from nextscale.tools.reports.report import write_report
from nextscale.tools.reports.stats import dataset_stats
from nextscale.tools.workspace.gc import collect_garbage

pytestmark = pytest.mark.integration

SIZES = {"a": (300, 300, 300), "b": (100,)}  # rows of the files of each source


def write_texts(path: Path, count: int) -> None:
    """Each file has its own topic. Three texts of each are copies, and one line is damaged."""
    texts = [f"Text {n} of {path.stem} in {path.parent.name}." for n in range(count - 4)]
    rows = [{"text": text, "n": n, "file": path.stem} for n, text in enumerate(texts)]
    rows += [{"text": "The same text.", "n": n, "file": path.stem} for n in range(500, 503)]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join([*map(json.dumps, rows), "{damaged"]) + "\n")


def recipe_in(folder: Path):
    sources = [
        {"name": name, "kind": "jsonl", "path": str(folder / name), "part_files": 1}
        for name in SIZES
    ]
    rules = [
        {"name": "rare", "keep": "(metadata ->> 'n')::INT <> 295"},
        {"name": "copy", "keep": "NOT exact_duplicate"},
        {"name": "early", "keep": "(metadata ->> 'n')::INT % 4 > 0 AND num_chars > 0"},
    ]
    return build_recipe(
        {
            "dataset": "d",
            "media": "text",
            "workspace": str(folder / "workspace"),
            "sources": sources,
            "duplicates": {},
            "decide": {"rules": rules, "balance": {"by": "metadata ->> 'file'", "cap": 200}},
        }
    )


def lower_limits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(counts, "MAX_EXACT_ROWS", 500)
    patch.setattr(subset, "SUBSET_ROWS", 200)


@pytest.fixture(scope="module")
def first_run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("large")
    for name, sizes in SIZES.items():
        for number, size in enumerate(sizes):
            write_texts(folder / name / f"{number}.jsonl", size)
    recipe = recipe_in(folder)
    curate(recipe)
    exact_funnel = funnel(recipe.storage, "d")
    with pytest.MonkeyPatch.context() as patch:
        lower_limits(patch)
        save_summary(recipe.storage, "d")
    return folder, exact_funnel


@pytest.fixture
def large(first_run, tmp_path, monkeypatch):
    """A dataset of 1,000 texts, whose subset has about 200."""
    lower_limits(monkeypatch)
    shutil.copytree(first_run[0], tmp_path, symlinks=True, dirs_exist_ok=True)
    return recipe_in(tmp_path)


def results(storage: Storage) -> list[tuple]:
    with catalog.connect(storage) as con:
        return con.execute("SELECT * EXCLUDE (location) FROM results ORDER BY sample_id").fetchall()


def record_calls(monkeypatch, module, name: str) -> list[tuple]:
    calls = []
    function = getattr(module, name)
    monkeypatch.setattr(module, name, lambda *a: calls.append(a) or function(*a))
    return calls


def test_the_subset_has_the_rows_with_low_ids_and_examples_of_all_reasons(large):
    rows = results(large.storage)
    with open_subset(large.storage, "d") as sample:
        random_rows = results(sample.storage)
        examples = results(sample.examples)
    # Ids are uniform, so about 200 of the 1,000 rows are in the lowest 20% of their range.
    # Column 1 is the sample id, whose first 8 hexadecimal digits are a number below 2**32.
    assert random_rows == [row for row in rows if int(row[1][:8], 16) < 0.2 * 2**32]
    assert sample.num_rows == len(random_rows)
    assert 160 < len(random_rows) < 240
    assert all(row in rows for row in examples)
    assert len(examples) < len(rows) / 2

    # These reasons are rare, so all their rows are examples. Columns 4 and 5 are the status and the
    # reason.
    for reason in ("rare", "copy", next(row[5] for row in rows if row[4] == "failed")):
        assert [r for r in examples if r[5] == reason] == [r for r in rows if r[5] == reason] != []


def test_a_task_gets_no_tables_of_other_sources(large, monkeypatch):
    [path] = stored_subsets(large.storage)
    large.storage.remove(path)
    calls = record_calls(monkeypatch, subset, "_read_origin")
    save_summary(large.storage, "d")
    assert len(calls) == 4
    for _, tables, *_ in calls:
        assert sum(record.table.startswith("samples/") for record in tables) == 1


def test_commands_only_read_the_summary(large, first_run):
    # All Parquet files except the documents are deleted, so the numbers must come from the summary.
    for path, *_ in large.storage.find():
        if path.endswith(PARQUET_SUFFIXES) and not path.startswith("documents/"):
            large.storage.remove(path)
    assert funnel(large.storage, "d") == first_run[1]
    steps = dict(first_run[1])
    assert loss_lines(large)[0].startswith(f"d: {steps['kept']} of 1,000 samples kept")
    assert re.search(r"estimated from a random subset of \d+ of the 1,000", dataset_stats(large))

    page = " ".join(Path(write_report(large)).read_text().split())
    assert "The funnel and the totals are exact" in page
    # Each of the 4 files has a damaged line. Only the 3 large files have a text number 295.
    assert "996 checked, 3 fail" in page
    assert "3 of 3</span>" in page
    # A contact sheet shows 18 samples.
    assert f"18 of {steps['kept']}<" in page
    assert f"18 of {steps['rejected balance']}<" in page
    # The 4 files have 3 copies each of the same text, and a group shows 4 of its samples.
    assert "12 samples, 4 of them shown" in page

    # The explorer finds the 3 rare rejections, and estimates the size of the dataset.
    with closing(Explorer(large)) as explorer:
        assert len(explorer.grid(GridQuery(where="reason = 'rare'"))["tiles"]) == 3
        assert explorer.grid(GridQuery())["estimate"] == "~1,000"


def test_the_option_exact_reads_all_rows_instead_of_the_subset(large, first_run):
    assert "subset" not in dataset_stats(large, exact=True)
    assert "random subset" not in Path(write_report(large, exact=True)).read_text()
    with closing(Explorer(large)) as explorer:
        page = explorer.grid(GridQuery(where="status = 'kept'", exact="1"))
        assert (page["total"], page["subset"]) == (dict(first_run[1])["kept"], None)
        explorer.save("bad", {tile.sample_id: True for tile in page["tiles"]})
        # Without `exact`, the grid still uses the subset of about 200 rows.
        assert explorer.grid(GridQuery())["total"] < 500


@pytest.mark.parametrize(
    "balance", [Balance(by="source", cap=3), Balance(by="source", target={"b": 0.5}, total=50)]
)
def test_what_if_applies_caps_to_the_whole_dataset(large, first_run, balance):
    sources = recipe_in(first_run[0]).sources  # Their copies would be indexed again.
    recipe = replace(large, sources=sources, decide=replace(large.decide, balance=balance))
    curate(recipe)
    # The what-if "early:" leaves out the rule `early`.
    exact, estimated = (dataset_stats(recipe, ["early:"], exact) for exact in (True, False))
    assert "estimated from" in estimated
    # The estimate has the same numbers of selected samples as the exact computation.
    [line] = [line.split() for line in exact.splitlines() if line.startswith("remaining")]
    assert re.search(rf"\nremaining +~{line[1]} +~{line[2]} ", estimated)


def test_a_grown_dataset_counts_only_new_parts_and_gets_exact_totals(large, tmp_path, monkeypatch):
    # The dataset grows, and keeps only the rule `early`, which decides each row separately.
    write_texts(tmp_path / "b" / "1.jsonl", 300)
    old_subsets = stored_subsets(large.storage)
    rules = tuple(rule for rule in large.decide.rules if rule.name == "early")
    large = replace(large, decide=replace(large.decide, rules=rules, balance=None))
    run(large)

    # One new file is counted once, and one new subset replaces the old subset.
    write_texts(tmp_path / "b" / "2.jsonl", 20)
    count_calls = record_calls(monkeypatch, counts, "_join_part")
    write_calls = record_calls(monkeypatch, subset, "_write_subset")
    result = run(large)
    assert run(large).funnel == result.funnel
    assert (len(count_calls), len(write_calls)) == (1, 1)
    assert len(stored_subsets(large.storage)) == 1
    assert stored_subsets(large.storage) != old_subsets

    # The funnel equals a count of all rows, and a dataset below the limit keeps no subset.
    monkeypatch.setattr(counts, "MAX_EXACT_ROWS", 10**6)
    assert list(result.funnel.items()) == funnel(large.storage, "d")
    run(large)
    assert not stored_subsets(large.storage)


def test_a_killed_run_leaves_a_working_workspace(large, first_run):
    storage = large.storage
    with open_subset(storage, "d") as sample:
        expected = results(sample.examples)

    # A killed run leaves a temporary file instead of the subset, and no counts.
    [path] = stored_subsets(storage)
    Path(storage.path(path)).rename(storage.path(f"{path}.tmp-{'0' * 32}"))
    storage.remove("outcomes")
    with open_subset(storage, "d") as sample:
        assert results(sample.examples) == expected
    assert funnel(storage, "d") == first_run[1]

    # Garbage collection removes the temporary file, but keeps a subset that is complete.
    collect_garbage(storage.root)
    assert not storage.find("summaries")  # Reading has not stored a new summary.
    save_summary(storage, "d")
    collect_garbage(storage.root, days=0)
    assert stored_subsets(storage) == [path]


def test_forget_removes_a_sample_from_the_subset(large):
    with open_subset(large.storage, "d") as sample:
        _, id_, source, key, *_ = results(sample.storage)[0]
    assert id_ == sample_id(source, key)
    assert forget_samples(large, Request(where=f"sample_id = '{id_}'"))
    assert not stored_subsets(large.storage)
    # The dataset had 1,000 texts.
    assert funnel(large.storage, "d")[0] == ("seen", 999)
    with open_subset(large.storage, "d") as sample:
        # Column 1 is the sample id.
        assert id_ not in {row[1] for row in results(sample.examples)}


def test_a_workspace_on_s3_has_the_same_examples_as_a_local_one(large, s3):
    remote = Storage(f"{s3}/workspace")
    for path, *_ in large.storage.find():
        if not path.startswith("summaries/"):
            remote.write(path, large.storage.read(path))
    save_summary(remote, "d")
    with open_subset(remote, "d") as remote_subset, open_subset(large.storage, "d") as local_subset:
        assert results(remote_subset.examples) == results(local_subset.examples)
