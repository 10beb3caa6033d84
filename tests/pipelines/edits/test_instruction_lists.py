"""A list of instructions for a list of images is an editing session."""

import hashlib
import json
from pathlib import Path

import pytest

from tests.pipelines.projects import (
    command,
    save_recipe,
    select,
)
from tests.pipelines.sources.source_files import IMAGE_A, IMAGE_B, IMAGE_C, jsonl, parquet


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("kind", ["parquet", "jsonl"])
def test_a_list_of_instructions_is_a_session_and_keeps_its_other_wordings(kind):
    steps = [["Make it darker", "Darken it"], ["Make it brighter", "Brighten it"]]
    files = {"a.png": IMAGE_A, "b.png": IMAGE_B, "c.png": IMAGE_C}
    images = list(files.values() if kind == "parquet" else files)
    rows = [
        {"image_list": images, "instruction_list": steps},
        {"image_list": images[::-1], "instruction_list": [["Combine both"]]},
        {"image_list": images[:2], "instruction_list": [["Too"], ["many"]]},
    ]
    Path("edits").mkdir()
    for name, data in (
        files | {f"0.{kind}": (parquet if kind == "parquet" else jsonl)(*rows)}
    ).items():
        Path("edits", name).write_bytes(data)
    command("curate", save_recipe("edits", kind, {"format": "echo4o"}, media="pair"))

    sha = {name: hashlib.sha256(data).hexdigest() for name, data in files.items()}
    assert select("SELECT caption, input_hashes, sha256 FROM results WHERE status <> 'failed'") == [
        ("Combine both", [sha["c.png"], sha["b.png"]], sha["a.png"]),
        ("Make it brighter", [sha["b.png"]], sha["c.png"]),
        ("Make it darker", [sha["a.png"]], sha["b.png"]),
    ]
    assert select("SELECT failed_type FROM results WHERE status = 'failed'") == ["no_pair"] * 2
    [metadata] = select("SELECT metadata FROM samples WHERE caption = 'Make it darker'")
    assert json.loads(metadata)["instruction_list"] == steps
