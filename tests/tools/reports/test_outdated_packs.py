"""Each page warns about outdated packs, and proposes the command that updates these very packs."""

import html
import json
import re
import shlex
from pathlib import Path

import pytest

import nextscale
from tests.pipelines.projects import command, save_image, save_recipe, save_rows

MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "pack": {}}
WARNING = re.compile(r"<b>(\S+) is outdated:</b> (.*?)\. <code>nextscale (.*?)</code>")
DROPPED = "1 sample that the dataset no longer keeps"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in range(4):
        save_image(f"pool/{number}.png", number, side=128, caption="Colours")
    save_rows("notes/0.jsonl", [{"id": number, "text": f"Note {number}"} for number in range(400)])
    save_recipe("pool", **MOSAIC)
    save_recipe("notes", "jsonl", {"key_column": "id"}, media="text", tokenize={}, pack={})
    components = [
        {"name": name, "recipe": f"{name}.yaml", "share": 1} for name in ("pool", "notes")
    ]
    mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace", "components": components}
    Path("my mix.yaml").write_text(json.dumps(mixture))


def read_warnings(*words):
    """Write a page, and return the reason and the proposed command for each table of packs."""
    command(*words, "--output", "page.html")
    page = html.unescape(Path("page.html").read_text())
    return {table: (reason, shlex.split(line)) for table, reason, line in WARNING.findall(page)}


@pytest.mark.parametrize(
    ("page", "reason"),
    [
        pytest.param(("report", "my mix.yaml"), DROPPED, marks=pytest.mark.integration),
        pytest.param(("report", "my mix.yaml"), "1 recaptioned sample", marks=pytest.mark.nightly),
        pytest.param(("packs", "inspect", "my mix.yaml"), DROPPED, marks=pytest.mark.nightly),
    ],
)
def test_the_pages_of_a_mixture_propose_its_update(page, reason):
    command("pack", "my mix.yaml", "--tag", "v1")
    assert not read_warnings(*page)
    dataset = nextscale.open("pool.yaml")
    if reason == DROPPED:
        dataset.drop("0.png")
    else:
        dataset.recaption("0.png", "Blurred colours")
    command("curate", "pool.yaml")

    found, proposal = read_warnings(*page)["packs/mix"]
    assert found == f"of dataset pool, it has {reason}"
    assert found in command("stats", "my mix.yaml")
    assert "is outdated" not in command("stats", "my mix.yaml@v1")
    command(*proposal)
    assert not read_warnings(*page)


@pytest.mark.nightly
def test_the_report_of_a_dataset_proposes_a_command_for_each_of_its_packs():
    for words in (["pool.yaml"], ["pool.yaml", "documents.level=128"], ["my mix.yaml"]):
        command("pack", *words)
    nextscale.open("pool.yaml").drop("0.png")
    command("curate", "pool.yaml")

    warnings = read_warnings("report", "pool.yaml")
    assert warnings.keys() == {"packs/mix", "packs/pool-64", "packs/pool-128"}
    for table, (_, proposal) in list(warnings.items()):
        command(*proposal)
        del warnings[table]
        assert read_warnings("report", "pool.yaml").keys() == warnings.keys()


@pytest.mark.nightly
def test_the_page_of_a_pack_names_its_recipe_and_its_workspace():
    command("pack", "notes.yaml", "workspace=other place")
    nextscale.open("notes.yaml", ["workspace=other place"]).drop("0")
    command("curate", "notes.yaml", "workspace=other place")

    page = ("packs", "inspect", "notes-256", "-w", "other place")
    reason, proposal = read_warnings(*page)["packs/notes-256"]
    assert reason == f"it has {DROPPED}"
    command(*proposal)
    assert not read_warnings(*page)
    assert not Path("workspace").exists()
