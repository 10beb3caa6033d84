"""The view `outcomes` is a plain scan after a run, and equals `results` at all other times."""

import json
import shutil
from pathlib import Path

import duckdb
import pytest

import nextscale
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.run import curate
from nextscale.pipelines.summary import counts
from nextscale.pipelines.summary.funnel import funnel
from nextscale.tools.forget.forget import Request, forget_samples
from tests.outcomes import check_outcomes, count_joins


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("texts").mkdir()
    for start in (0, 10, 20):
        save_texts(start)


def save_texts(start):
    lines = [json.dumps({"text": "word " * (n % 10) + str(n)}) for n in range(start, start + 10)]
    Path(f"texts/{start:02d}.jsonl").write_text("\n".join([*lines, "{broken"]))


def make_recipe(dataset="d", min_words=3):
    return nextscale.TextRecipe(
        dataset=dataset,
        workspace="workspace",
        sources=[{"name": "s", "kind": "jsonl", "path": "texts", "part_files": 1}],
        scores=[{"name": "s", "operators": ["minhash"]}],
        decide={"rules": [{"name": "short", "keep": f"num_chars >= {5 * min_words}"}]},
        tokenize={},
    )


def test_a_run_stores_the_outcomes_and_only_joins_new_parts_again(monkeypatch):
    recipe = make_recipe()
    nextscale.run(recipe)
    assert count_joins(recipe.storage) == 0
    check_outcomes(recipe.storage)
    with duckdb.connect() as con:
        con.execute(Path("workspace/catalog.sql").read_text())
        statuses = con.sql("SELECT status, count(*) FROM outcomes GROUP BY ALL").fetchall()
    assert dict(statuses) == {"kept": 21, "rejected": 9, "failed": 3}

    joined = []
    join_part = counts._join_part
    monkeypatch.setattr(counts, "_join_part", lambda *a: joined.append(a[1]) or join_part(*a))
    nextscale.run(recipe)
    assert not joined
    save_texts(30)
    assert nextscale.run(recipe).funnel["kept"] == 28
    assert len(joined) == 1
    assert count_joins(recipe.storage) == 0


def test_outdated_parts_are_joined_instead_of_being_shown():
    recipe = make_recipe()
    nextscale.run(recipe)
    stored = load_record(recipe.storage, "outcomes/d")

    # This changes the tables like a run that is killed before its end.
    curate(make_recipe(min_words=8))
    assert load_record(recipe.storage, "outcomes/d") == stored
    check_outcomes(recipe.storage)
    assert dict(funnel(recipe.storage, "d"))["kept"] == 6

    nextscale.run(recipe)
    kept = nextscale.connect(recipe).sql("SELECT sample_id FROM outcomes WHERE status = 'kept'")
    assert forget_samples(recipe, Request(where=f"sample_id = '{kept.fetchall()[0][0]}'"))
    check_outcomes(recipe.storage)
    assert dict(funnel(recipe.storage, "d"))["kept"] == 20

    # Another recipe moves rows of the shared source to a new part.
    shutil.move("texts/10.jsonl", "texts/moved.jsonl")
    nextscale.run(make_recipe("other"))
    check_outcomes(recipe.storage)
    assert dict(funnel(recipe.storage, "d"))["kept"] == 20
