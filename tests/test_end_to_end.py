"""The demo's recipe from files to trained steps.

`tests/clusters/test_fault_runs.py` interrupts runs and compares their bytes.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import nextscale
from nextscale.examples.demo import stages
from nextscale.examples.demo.__main__ import OFFLINE
from nextscale.examples.demo.sources import USELESS_CAPTIONS, write_photographs
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import run
from nextscale.pipelines.summary.funnel import funnel
from nextscale.tools.reports.report import write_report

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    folder = tmp_path_factory.mktemp("source") / "images"
    write_photographs(folder)
    return folder


def overrides(source, workspace):
    paths = [f"workspace={workspace}", f"sources.photographs.path={source}"]
    return [*paths, *OFFLINE["images"], "train.steps=3", "train.warmup_steps=1"]


@pytest.fixture(scope="module")
def recipe(source, tmp_path_factory, ray_session):
    """The recipe after an uninterrupted run of all phases."""
    recipe = load_recipe("demo", overrides(source, tmp_path_factory.mktemp("demo") / "workspace"))
    run(recipe)
    return recipe


def contents(storage):
    """Return the hash of every file of every current table."""
    paths = [
        record.path(part)
        for record in catalog.records(storage)
        for part in range(len(record.parts))
    ]
    packs = [path for path, *_ in storage.find("packs") if path.endswith((".tar", ".json"))]
    return {path: hashlib.sha256(storage.read(path)).hexdigest() for path in [*paths, *packs]}


def test_every_input_file_has_exactly_one_result(recipe, source):
    connection = catalog.connect(recipe.storage)
    # Sidecars and hidden files are not samples.
    names = [
        path.name
        for path in source.iterdir()
        if path.suffix not in (".json", ".txt") and not path.name.startswith(".")
    ]
    rows = connection.sql("SELECT key, status, reason, failed_type FROM results").fetchall()
    assert sorted(key for key, *_ in rows) == sorted(names)
    assert {status for _, status, _, _ in rows} == {"kept", "rejected", "failed"}
    assert all(reason for _, status, reason, _ in rows if status == "rejected")
    assert all(type_ for _, status, _, type_ in rows if status == "failed")


def test_the_packs_contain_every_kept_document_once(recipe):
    connection = catalog.connect(recipe.storage)
    [(num_kept,)] = connection.sql("SELECT count(*) FROM results WHERE status = 'kept'").fetchall()
    [(num_packed, num_distinct)] = connection.sql(
        "SELECT count(pack), count(DISTINCT doc_id) FILTER (pack IS NOT NULL) FROM pack_plan"
    ).fetchall()
    assert num_kept == num_packed == num_distinct > 10


def test_training_reduces_the_loss(recipe):
    [log] = Path(recipe.workspace).glob("train/*/*/log.jsonl")
    steps = [json.loads(line) for line in log.read_text().splitlines()]
    assert steps[-1]["loss"] < steps[0]["loss"]
    assert steps[-1]["vision_loss"] < steps[0]["vision_loss"]


def test_the_summary_of_the_demo_agrees_with_the_funnel_and_its_pages_exist(recipe):
    steps = dict(funnel(recipe.storage, recipe.dataset))
    filtering = stages.describe_filtering(recipe)
    assert f" of {steps['seen']} images pass" in filtering.result
    resampling = stages.describe_resampling(recipe)
    assert resampling.result.startswith(f"{steps['kept']} images remain")
    codes = stages.describe_codes(recipe)
    assert f" of {steps['documents']} images" in codes.result

    write_report(recipe)
    for stage in (filtering, resampling, codes):
        path, _, anchor = stage.page.partition("#")
        assert f'id="{anchor}"' in Path(path).read_text(), stage.name


def test_a_second_run_computes_nothing(recipe, capsys):
    hashes_before = contents(recipe.storage)
    run(recipe)
    printed = capsys.readouterr().err.splitlines()
    assert "nothing to compute: all tables are up to date" in printed
    # The indented lines list the training run, its checkpoints and the losses, but no table.
    lines = [line for line in printed if line.startswith("  ")]
    losses = ("  rejected ", "  failed ", "  lost ", "  resampling ")
    training_line, checkpoint_line = (line for line in lines if not line.startswith(losses))
    assert training_line.endswith("up to date")
    assert "checkpoints" in checkpoint_line
    assert contents(recipe.storage) == hashes_before


@pytest.mark.nightly
@pytest.mark.usefixtures("siglip2", "sd_vae", "smolvlm")
def test_the_demo_with_its_published_models_shows_every_stage(tmp_path):
    command = [sys.executable, "-m", "nextscale.examples.demo", "steps=4"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    assert "it/s]" not in process.stderr  # Other libraries show no progress for cached files.
    summary = process.stdout
    pages = re.findall(r"file://([^#\s]+)#?(\S*)", summary)
    assert len(pages) == 6
    for path, anchor in pages:
        assert not anchor or f'id="{anchor}"' in Path(path).read_text()

    connection = catalog.connect(Storage(str(tmp_path / "workspace/demo")))
    rewritten = (
        "SELECT key FROM captions JOIN samples USING (sample_id) "
        "WHERE dataset = 'demo' AND caption_model <> ''"
    )
    kept = connection.sql("SELECT key FROM results WHERE status = 'kept'").fetchall()
    useless = [(key,) for key in sorted(USELESS_CAPTIONS) if (key,) in kept]
    assert sorted(connection.sql(rewritten).fetchall()) == useless != []
    cropped = connection.sql("SELECT key FROM results WHERE reason = 'crop'").fetchall()
    assert cropped == [("brushes_crop.jpg",)]

    # The packs contain all three components, and every clip starts with a text.
    packs = nextscale.open_packs(str(tmp_path / "workspace/demo/packs/demo-mixture"))
    documents = [document for number in range(len(packs)) for document in packs[number].documents]
    assert len({document.source for document in documents}) == 3
    first_kinds = "SELECT DISTINCT segments[1].kind FROM documents WHERE dataset = 'demo-clips'"
    assert connection.sql(f"{first_kinds} AND error IS NULL").fetchall() == [("text",)]

    # In both shots of the skyscrapers, only the camera moves.
    city = "SELECT doc_id FROM results WHERE key LIKE 'city.mp4%' AND status = 'kept'"
    assert connection.sql(city).fetchall() == [(None,), (None,)]


@pytest.mark.nightly
def test_the_demo_falls_back_to_the_bundled_models_without_the_hub(tmp_path):
    variables = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "empty")}
    command = [sys.executable, "-m", "nextscale.examples.demo", "steps=4"]
    output = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
    assert "bundled models" in output
    assert "their captions" in output
