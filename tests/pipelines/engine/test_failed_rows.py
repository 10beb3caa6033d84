"""Failures, nulls and failed reads never keep samples out after their cause is gone."""

import logging
import tarfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.answers import write_tar
from tests.pipelines.projects import HASHES, command, save_recipe, save_rows, select
from tests.upgrades.write_workspace import write_clip

MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "pack": {}}
SERVICE = """
import os
import pyarrow as pa

def look_up(batch, name, period):
    is_down = os.path.exists("down")
    keys = batch["key"].to_pylist()
    with open("calls", "a") as calls:
        print(*keys, file=calls)
    values = [None if is_down or int(key[-2:]) % period else 1.0 for key in keys]
    return batch.append_column(name, pa.array(values, pa.float32()))

def quality(batch):
    return look_up(batch, "quality", 1)

def beauty(batch):
    return look_up(batch, "beauty", 1)

def rare(batch):
    return look_up(batch, "rare", 20)
"""

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture
def group(write_module):
    module = write_module(SERVICE)

    def describe(name):
        operator = {"use": f"{module}:{name}", "reads": ["image", "key"]}
        return {"name": name, "operators": [operator | {"columns": {name: "float32"}}]}

    return describe


@pytest.mark.parametrize("is_new_source", [False, True])
@pytest.mark.promise
def test_a_night_of_nulls_stops_and_is_computed_again(group, is_new_source):
    sections = {"scores": [HASHES, group("quality"), group("beauty")]}
    write_tar("pool/0.tar", range(12))
    command("curate", save_recipe("pool", "webdataset", **sections))

    names = ("pool", "night") if is_new_source else ("pool",)
    sections["sources"] = [{"name": name, "kind": "webdataset", "path": name} for name in names]
    recipe = save_recipe("pool", **sections)
    write_tar(f"{names[-1]}/1.tar", range(12, 32))
    Path("down").touch()
    assert "20 of 20 new rows have failed" in command("curate", recipe, "--yes", status=2)

    # With the next night's images, the nulls of a stopped run would no longer be nearly all.
    Path("down").unlink()
    write_tar(f"{names[-1]}/2.tar", range(32, 52))
    command("curate", recipe)
    assert select("SELECT count(quality), count(beauty) FROM results") == [(52, 52)]


def test_the_nulls_of_a_few_rows_or_of_a_rare_score_stay_values(group):
    write_tar("pool/0.tar", range(21))
    recipe = save_recipe("pool", "webdataset", scores=[group("quality"), group("rare")])
    command("curate", recipe)
    write_tar("pool/1.tar", range(21, 39))
    command("curate", recipe)
    Path("down").touch()
    write_tar("pool/2.tar", range(41, 44))
    command("curate", recipe)
    query = "SELECT status, count(*), count(quality), count(rare) FROM results GROUP BY ALL"
    assert select(query) == [("kept", 42, 39, 2)]


def test_a_score_that_has_never_had_values_shares_the_pass_of_an_earlier_group(group):
    write_tar("pool/0.tar", range(12))
    Path("down").touch()
    command("curate", save_recipe("pool", "webdataset", scores=[HASHES, group("quality")]))
    assert len(Path("calls").read_text().split()) == 12


def test_a_crawl_whose_first_links_are_dead_runs_through(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_tar("all.tar", range(120, 300))
    with tarfile.open("all.tar") as tar:
        tar.extractall("pool", filter="data")
    rows = [{"image": f"{number:05d}.png", "caption": "Colours."} for number in range(300)]
    save_rows("pool/rows.jsonl", rows)
    scores = [HASHES | {"pool": {"unit_rows": 20}}]
    recipe = save_recipe("pool", "jsonl", scores=scores)
    assert "rows have failed" in command("curate", recipe, "max_failed=0.3", status=2)
    command("curate", recipe)
    assert select("SELECT count(*) FROM documents") == [180]

    # The next run reads the missing files again, and does no other work while they stay missing.
    num_runs = len(list(Path("workspace/runs").iterdir()))
    command("curate", recipe)
    assert len(list(Path("workspace/runs").iterdir())) == num_runs
    Path("pool/00000.png").write_bytes(Path("pool/00120.png").read_bytes())
    command("curate", recipe)
    assert select("SELECT count(*) FROM documents") == [181]


@contextmanager
def at_stage(stage, action):
    """Call ``action`` when a run announces a stage, as if another program had acted just then."""

    def watch(record):
        if record.getMessage() == stage:
            action()
        return True

    logger = logging.getLogger("nextscale.pipelines.engine.headings")
    logger.addFilter(watch)
    try:
        yield
    finally:
        logger.removeFilter(watch)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("media", "stage"),
    [
        ("image", "score"),
        ("image", "extract_codes"),
        ("video", "score"),
        ("video", "select_frames"),
        ("video", "build_documents"),
    ],
)
def test_a_file_that_was_being_copied_is_read_again(tmp_path, monkeypatch, media, stage):
    monkeypatch.chdir(tmp_path)
    if media == "image":
        for number in range(4):
            write_tar(f"pool/{number}.tar", [number])
        recipe = save_recipe("pool", "webdataset", **MOSAIC)
    else:
        for number in range(4):
            write_clip(f"pool/{number}.mp4", number + 1)
            Path(f"pool/{number}.txt").write_text("A square moves over coloured blocks.")
        scores = [{"name": "heuristics", "operators": ["clarity"]}]
        frames = {"flow": {"method": "dis"}}
        recipe = save_recipe("pool", media=media, scores=scores, frames=frames, **MOSAIC)
    path = next(Path("pool").glob("1.[tm][ap]*"))
    whole = path.read_bytes()

    with at_stage(stage, lambda: path.write_bytes(whole[:600])):
        command("pack", recipe, "pack.outdated=remove")
    count_packed = "SELECT count(DISTINCT doc_id) FROM pack_plan"
    assert select(count_packed) == [3]
    path.write_bytes(whole)
    command("pack", recipe)
    assert select(count_packed) == [4]
