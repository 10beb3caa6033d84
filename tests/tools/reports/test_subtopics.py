"""The report's rings of topics and subtopics, and its examples of each subtopic."""

import hashlib
import html
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest

from nextscale.infra.sql import catalog
from nextscale.pipelines.decisions.balance import Balance
from nextscale.pipelines.decisions.snapshot import decided
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.summary import counts, subset
from nextscale.tools.reports import subtopics
from nextscale.tools.reports.contact_sheets import Preview
from nextscale.tools.reports.report import write_report
from tests.pipelines.projects import save_image

HOSTILE = '"><script>alert(1)</script>'
CLASSES = {  # The topic, the subtopic and the number of images, by the prefix of their keys.
    "dog": ("animal", "dog", 12),
    "cat": ("animal", "cat", 4),
    "odd": (HOSTILE, f"{HOSTILE}!", 2),
    "noise": ("other", None, 1),
    "rejected": ("animal", "bear", 2),
}


def label_by_key(batch: pa.Table) -> pa.Table:
    labels = [CLASSES[key.partition("-")[0]] for key in batch["key"].to_pylist()]
    for index, name in enumerate(("topic", "subtopic")):
        batch = batch.append_column(name, pa.array([row[index] for row in labels], pa.string()))
    return batch


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> dict:
    folder = tmp_path_factory.mktemp("subtopics")
    names = [f"{name}-{number}" for name, (*_, size) in CLASSES.items() for number in range(size)]
    for seed, name in enumerate(names):
        save_image(folder / f"images/{name}.png", seed, 256, "A pattern.")
    operator = {
        "use": f"{__name__}:label_by_key",
        "reads": ["key"],
        "columns": {"topic": "string", "subtopic": "string"},
    }
    return {
        "dataset": "d",
        "workspace": str(folder / "workspace"),
        "sources": [{"name": "s", "kind": "folder", "path": str(folder / "images")}],
        "scores": [{"name": "labels", "operators": [operator]}],
        "decide": {
            "rules": [{"name": "bears", "keep": "subtopic IS DISTINCT FROM 'bear'"}],
            # This takes 9 of the 16 animals, and uses each of the other 3 images twice.
            "balance": {"target": {"animal": 0.6}, "max_repeats": 2},
        },
    }


@pytest.fixture(scope="module")
def recipe(tree):
    recipe = build_recipe(tree)
    curate(recipe)
    return recipe


@pytest.fixture
def con(recipe):
    with catalog.connect(recipe.storage) as con:
        yield con


@pytest.fixture
def stored(recipe):
    return decided(recipe.storage, "d", recipe.sources)


def show_ids(choices):
    return [Preview(choice.sample_id) for choice in choices]


def rows_by_name(chart):
    return {sector.name: sector.num_rows for sector in chart.sectors}


def test_the_rings_count_the_passed_samples_and_then_their_repeats(con, stored):
    section = subtopics.subtopic_section(con, stored, show_ids)

    before = {"animal": 16, "dog": 12, "cat": 4, HOSTILE: 2, f"{HOSTILE}!": 2, "other": 1}
    assert rows_by_name(section.before) == before
    kept = con.sql("SELECT key, sample_id FROM results WHERE repeats > 0").fetchall()
    num_kept = Counter(key.partition("-")[0] for key, _ in kept)
    after = {"animal": 9, "dog": num_kept["dog"], "cat": num_kept["cat"], "other": 2}
    assert rows_by_name(section.after) == after | {HOSTILE: 4, f"{HOSTILE}!": 4}

    # At least 5 dogs stay, so all their examples are among them.
    dogs = section.topics[0].subtopics[0]
    kept_dogs = {sample_id for key, sample_id in kept if key.startswith("dog")}
    assert len(kept_dogs.intersection(preview.key for preview in dogs.previews)) == 3


def test_a_kept_sample_without_repeats_only_counts_before_resampling(con, stored):
    con.execute(
        "CREATE TEMP TABLE changed AS "
        "SELECT * REPLACE (if(topic = 'other', 0, repeats) AS repeats) FROM decisions"
    )
    con.execute("CREATE OR REPLACE TEMP VIEW decisions AS FROM changed")
    section = subtopics.subtopic_section(con, stored, show_ids)
    assert (section.before.num_rows, section.after.num_rows) == (19, 13)


def test_limits_leave_out_examples_and_small_subtopics_but_no_topic(con, stored, monkeypatch):
    monkeypatch.setattr(subtopics, "MAX_SUBTOPICS", 2)
    monkeypatch.setattr(subtopics, "MAX_PREVIEWS", 5)
    section = subtopics.subtopic_section(con, stored, show_ids)
    [animals] = section.topics
    assert [(row.name, len(row.previews)) for row in animals.subtopics] == [("dog", 2), ("cat", 2)]
    assert section.before.num_rows == 19


@pytest.mark.parametrize("balance", [None, Balance(by="subtopic")])
def test_only_resampling_by_topic_has_rings(con, stored, balance):
    other = replace(stored, config=replace(stored.config, balance=balance))
    assert subtopics.subtopic_section(con, other, show_ids) is None


def test_the_page_escapes_names_and_hides_blocked_examples(recipe, tree, tmp_path):
    blocked = Path(recipe.sources[0].path, "odd-0.png").read_bytes()
    (tmp_path / "list.txt").write_text(hashlib.md5(blocked).hexdigest())
    with_blocklist = build_recipe(tree | {"blocklist": {"md5": [str(tmp_path / "list.txt")]}})

    text = Path(write_report(with_blocklist, str(tmp_path / "report.html"))).read_text("utf-8")

    assert "<script" not in text
    assert f"<title>{HOSTILE}!: 2 (10.5%)</title>" in html.unescape(text)
    # There are 3 dogs and 3 cats, and one of the 2 odd images is blocked.
    examples = text.partition('id="subtopics"')[2].partition("<h2")[0]
    assert examples.count("<img") == 7
    assert examples.count("blocklist:") == 1


def test_the_rings_of_a_large_dataset_only_count_its_random_subset(recipe, tmp_path, monkeypatch):
    monkeypatch.setattr(counts, "MAX_EXACT_ROWS", 10)
    monkeypatch.setattr(subset, "SUBSET_ROWS", 10)
    with subset.open_subset(recipe.storage, "d") as sample, catalog.connect(sample.storage) as con:
        keys = [key for (key,) in con.sql("SELECT key FROM samples").fetchall()]
    num_dogs = sum(key.startswith("dog") for key in keys)
    num_passed = sum(not key.startswith("rejected") for key in keys)
    assert 0 < num_dogs < 12

    text = Path(write_report(recipe, str(tmp_path / "report.html"))).read_text("utf-8")

    assert f"<title>dog: {num_dogs} ({num_dogs / num_passed:.1%})</title>" in text
