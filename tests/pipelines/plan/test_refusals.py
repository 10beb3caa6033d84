"""A refused run changes nothing that a reader sees, and its work stays for the next attempt."""

import hashlib
import json
import threading
import time
from pathlib import Path

import pytest

import nextscale
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.plan import guard
from tests.answers import draw_png, write_tar
from tests.pipelines.projects import command, save_recipe, save_rows, select

MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "pack": {}}
NARROW = 'decide.rules=[{"name": "rule", "keep": "key >= \'1\' AND clarity >= 0"}]'
CLARITY = 'scores=[{"name": "hashes", "operators": ["perceptual_hash", "clarity"]}]'


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_tar("pool/0.tar", range(8))
    write_tar("pool/1.tar", range(8, 10))
    command("pack", save_recipe("pool", "webdataset", **MOSAIC))


def read_everything(as_of=None):
    """Return the rows of all views except `runs`, and the files that other programs read."""
    with catalog.connect(Storage("workspace", as_of)) as con:
        names = {name for (name,) in con.sql("SHOW TABLES").fetchall()} - {"runs"}
        views = {name: sorted(map(str, con.sql(f"FROM {name}").fetchall())) for name in names}
    patterns = ("catalog.sql", "current.*.parquet", "*.tar")
    paths = [] if as_of else [p for pattern in patterns for p in Path("workspace").rglob(pattern)]
    return views, {path: path.read_bytes() for path in paths}


def count_scored():
    return sum(select("SELECT rows_computed FROM runs WHERE \"table\" = 'scores/pool/hashes'"))


@pytest.mark.promise
@pytest.mark.parametrize("cause", ["loss", "rule", "outdated", "failures"])
def test_readers_see_the_same_workspace_after_a_refusal(cause):
    before = read_everything()
    write_tar("pool/2.tar", range(10, 13))
    options = (NARROW, CLARITY) if cause == "rule" else ()
    if cause == "failures":
        write_tar("pool/3.tar", range(20, 140), draw=lambda number: b"<html>")
    elif cause != "rule":
        Path("pool/0.tar" if cause == "loss" else "pool/1.tar").unlink()
    command("pack", "pool.yaml", *options, status=2)
    assert read_everything() == before

    refused_s = time.time()
    command("pack", "pool.yaml", *options, "max_lost=1", "max_failed=1", "pack.outdated=remove")
    assert read_everything() != before
    assert read_everything(refused_s)[0]["results"] == before[0]["results"]


@pytest.mark.promise
def test_a_refused_mixture_restores_the_datasets_that_it_has_finished():
    def write_notes(size):
        save_rows("notes/0.jsonl", [{"id": n, "text": f"Note {n}"} for n in range(size)])

    write_notes(5)
    save_recipe("notes", "jsonl", {"key_column": "id"}, media="text", tokenize={})
    components = [
        {"name": name, "recipe": f"{name}.yaml", "share": 1} for name in ("notes", "pool")
    ]
    mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace", "components": components}
    Path("mix.yaml").write_text(json.dumps(mixture))
    command("pack", "mix.yaml")
    before = read_everything()

    # The loss only shows when the tar is read, which is after the notes.
    write_notes(7)
    write_tar("pool/0.tar", range(2))
    output = command("pack", "mix.yaml", status=2)
    assert output.index("decisions/notes") < output.index("dataset pool would lose")
    assert read_everything() == before

    command("pack", "mix.yaml", "max_lost=1")
    assert select("SELECT count(*) FROM results WHERE dataset = 'notes'") == [7]


def test_the_rows_of_a_refused_run_are_reused_after_the_files_have_returned():
    write_tar("pool/2.tar", range(10, 13))
    Path("pool/0.tar").rename("away.tar")
    for options in (("max_lost=1",), ()):  # The first attempt gets as far as the packs.
        command("pack", "pool.yaml", *options, status=2)
    Path("away.tar").rename("pool/0.tar")
    command("pack", "pool.yaml")
    assert count_scored() == len(select("SELECT doc_id FROM pack_plan")) == 13


def test_a_blocklist_takes_effect_although_the_run_is_refused():
    Path("list.txt").write_text(hashlib.sha256(draw_png(9)).hexdigest())
    write_tar("pool/2.tar", [10])
    options = ("blocklist.sha256=[list.txt]", NARROW, CLARITY)
    assert "would lose" in command("pack", "pool.yaml", *options, status=2)
    assert len(select("SELECT doc_id FROM pack_plan")) == 9
    assert select("SELECT count(*) FROM results WHERE reason LIKE 'blocklist:%'") == [1]


def test_a_refusal_leaves_the_tables_that_another_run_has_built_on(monkeypatch):
    other = Path("pool.yaml").read_text().replace('"dataset": "pool"', '"dataset": "other"')
    Path("other.yaml").write_text(other)
    approve = guard.approve

    def run_other_before_refusal(changes, *, yes):
        if any(change.loses_too_much for change in changes):
            # A thread has its own journal, like another process.
            thread = threading.Thread(target=nextscale.run, args=("other.yaml", "curate"))
            thread.start()
            thread.join()
        approve(changes, yes=yes)

    monkeypatch.setattr(guard, "approve", run_other_before_refusal)
    Path("pool/0.tar").unlink()
    write_tar("pool/2.tar", [10])
    command("curate", "pool.yaml", status=2)
    assert select("SELECT count(*) FROM results WHERE dataset = 'other'") == [3]
