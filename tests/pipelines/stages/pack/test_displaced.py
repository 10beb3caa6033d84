"""Resampling counts the images that reach the packs, and its moving quotas never stop `pack`."""

import io
import json
import re
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import nextscale
from nextscale.infra.schema import HELD_OUT, doc_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.held_out import HELD_OUT_VERSIONS
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.engine.whole_table import write_rows
from nextscale.pipelines.stages.pack.packed_versions import find_outdated
from nextscale.pipelines.stages.pack.spec import PackComponent
from tests.pipelines.mix_audit.project import TOKENIZER
from tests.pipelines.projects import command, save_recipe, select
from tests.pipelines.saved_projects import build_project, restore_project

BALANCE = {"by": "metadata ->> 'subject'"}
PACKS = "workspace/packs/pool-64"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def add_images(name: str, counts: dict[str, int], side=64, caption="A field of colours.") -> None:
    rows = []
    for subject, count in counts.items():
        for number in range(count):
            seed = int.from_bytes(f"{name}{subject}{number}".encode())
            cells = np.random.default_rng(seed).integers(60, 225, (6, 6, 3), np.uint8)
            file = io.BytesIO()
            Image.fromarray(cells).resize((side, side)).save(file, "PNG", compress_level=0)
            rows.append({"image": file.getvalue(), "caption": caption, "subject": subject})
    Path("pool").mkdir(exist_ok=True)
    pq.write_table(pa.Table.from_pylist(rows), f"pool/{name}.parquet")


def write_recipe(balance=BALANCE, rules=(), **sections) -> str:
    sections |= {"decide": {"balance": balance, "rules": rules}, "tokenize": {}, "pack": {}}
    return save_recipe("pool", "parquet", tokenizer=TOKENIZER, **sections)


def packed_ids() -> list[str]:
    packs = nextscale.open_packs(PACKS)
    return sorted(record.doc_id for number in range(len(packs)) for record in packs[number].records)


def current_ids() -> list[str]:
    return select("SELECT doc_id FROM documents WHERE error IS NULL")


@pytest.fixture(scope="module")
def grown_project(tmp_path_factory) -> Path:
    """A project that has packed a source of one subject, and again after others have arrived."""
    with build_project(tmp_path_factory) as folder:
        add_images("0", {"people": 60})
        command("pack", write_recipe())
        add_images("1", dict.fromkeys(("food", "cars", "maps", "ships"), 10))
        printed = command("pack", "pool.yaml")
    assert re.search(r"keeps 50 .* displaced", printed)
    assert re.search(r"warning: .* 60\.0% .*`topic people`.* 20\.0%", printed)
    return folder


@pytest.fixture
def displaced(grown_project, monkeypatch) -> set[str]:
    """Enter `grown_project`, and return the documents that resampling has displaced."""
    restore_project(grown_project, monkeypatch)
    return set(packed_ids()) - set(current_ids())


def test_displaced_documents_stay_until_they_are_removed(displaced) -> None:
    assert len(displaced) == 50
    assert "| topic 1 | 20.0% | **60.0%** |" in Path(PACKS, "README.md").read_text()
    assert re.search(r" 50 documents .* displaced", command("status", "pool.yaml"))
    command("packs", "verify", "pool.yaml")
    command("report", "pool.yaml")
    assert "⚠ 60.0%" in Path("workspace/report.html").read_text()

    assert "warning" not in command("pack", "pool.yaml", "pack.outdated=remove")
    assert packed_ids() == current_ids()
    assert "| topic 1 | 20.0% | 20.0% |" in Path(PACKS, "README.md").read_text()


@pytest.mark.usefixtures("without_summaries")
def test_a_displaced_document_that_returns_is_not_packed_twice(displaced) -> None:
    add_images("2", dict.fromkeys(("food", "cars", "maps", "ships"), 50))
    assert "displaced" not in command("pack", "pool.yaml")
    assert packed_ids() == current_ids()


@pytest.mark.usefixtures("without_summaries")
def test_rules_new_settings_and_takedowns_reach_displaced_documents(displaced) -> None:
    sample = select("SELECT sample_id FROM results WHERE reason = 'balance:people'")[0]
    write_recipe(rules=[{"name": "one", "keep": f"sample_id <> '{sample}'"}])
    assert " 1 packed documents" in command("pack", "pool.yaml", status=2)
    write_recipe(BALANCE | {"cap": 9})
    assert " 55 packed documents" in command("pack", "pool.yaml", status=2)

    command("pack", write_recipe())
    command("forget", "pool.yaml", "--where", f"sample_id = '{sample}'", "--yes")
    assert len(displaced - set(packed_ids())) == 1
    command("pack", "pool.yaml")
    assert "| topic 1 | 20.0% | **59.6%** |" in Path(PACKS, "README.md").read_text()


@pytest.mark.usefixtures("without_summaries")
def test_fewer_repeats_after_growth_do_not_stop_pack() -> None:
    add_images("0", {"people": 2, "food": 2})
    target = {"target": {"people": 0.5, "food": 0.5}, "max_repeats": 4}
    command("pack", write_recipe(BALANCE | target))
    add_images("1", {"food": 6})
    assert "keeps 2 documents" in command("pack", "pool.yaml")
    assert set(packed_ids()) == set(current_ids())


def test_only_images_that_can_become_documents_are_counted() -> None:
    add_images("0", {"people": 30} | dict.fromkeys(("food", "cars", "maps", "ships"), 5))
    add_images("small", {"food": 25, "cars": 25}, side=32)
    add_images("untitled", {"maps": 25, "ships": 25}, caption="")
    printed = command("curate", write_recipe())
    used = "SELECT sample_ids[1] FROM documents WHERE error IS NULL"
    topics = select(f"SELECT topic FROM decisions WHERE sample_id IN ({used})")
    assert set(Counter(topics).values()) == {5}
    assert "The largest topic has 60.0% before (people), and 20.0% after" in printed


def test_a_topic_without_usable_images_is_still_resampled() -> None:
    add_images("0", {"people": 8})
    add_images("small", {"icons": 8, "maps": 8}, side=32)
    printed = command("curate", write_recipe(BALANCE | {"cap": 5, "keep_rates": {"icons": 0}}))
    kept = select("SELECT topic FROM decisions WHERE status = 'kept'")
    assert Counter(kept) == {"people": 5, "maps": 5}
    assert "names the topic" not in printed


@pytest.mark.usefixtures("without_summaries")
def test_a_takedown_removes_the_topic_of_a_sample_from_the_mix() -> None:
    add_images("0", {"people": 8, "Zelda": 1})
    command("pack", write_recipe(rules=[{"name": "all", "keep": "true"}]), "pack.repeats=2")
    assert "Zelda" in Path(PACKS, "_mix.json").read_text()
    command("forget", "pool.yaml", "--where", "metadata ->> 'subject' = 'Zelda'", "--yes")
    command("pack", "pool.yaml", "pack.repeats=2")
    files = (path for path in Path("workspace/packs").rglob("*") if path.is_file())
    assert not [path for path in files if b"Zelda" in path.read_bytes()]
    for path in Path("workspace/decisions").rglob("*.json"):
        assert "Zelda" not in json.loads(path.read_text())["metadata"].get("topic_rows", {})


@pytest.mark.usefixtures("without_summaries")
def test_a_mixture_at_another_level_shares_the_recipes_selection() -> None:
    add_images("0", {"people": 6, "food": 2, "cars": 2}, side=128)
    add_images("small", {"food": 4, "cars": 4})
    settings = {"decide": {"balance": BALANCE}, "documents": {"level": 128}}
    settings["tokenizer"] = "nextscale.examples.own_tokenizer:Mosaic"
    command("curate", save_recipe("pool", "parquet", **settings))
    decisions = select("FROM decisions")
    component = {"name": "low", "recipe": "pool.yaml", "level": 64, "share": 1}
    mixture = {
        "kind": "mixture",
        "name": "all",
        "workspace": "workspace",
        "components": [component],
    }
    Path("all.yaml").write_text(json.dumps(mixture))
    command("pack", "all.yaml")
    assert select("FROM decisions") == decisions


def test_a_displaced_document_is_outdated_if_a_duplicate_is_held_out(displaced) -> None:
    storage = Storage("workspace")
    packs = load_record(storage, "packs/pool-64")
    tokens = load_record(storage, "tokens/pool-64")
    sample = select("SELECT sample_id FROM results WHERE reason = 'balance:people'")[0]
    rows = pa.Table.from_pylist([{"sample_id": sample, "role": "related"}], HELD_OUT)
    held_out = write_rows(storage, "held_out/pool", "0" * 32, rows)
    held_out = replace(held_out, metadata={HELD_OUT_VERSIONS: {"": ""}})
    decisions = (load_record(storage, "decisions/pool"),)
    component = PackComponent("pool-64", tokens, decisions=decisions, held_out=(held_out,))
    outdated = find_outdated(storage, packs, component, keeps_displaced=True)
    assert list(outdated.first_repeats) == [doc_id("pool", "t2i", [sample])]
