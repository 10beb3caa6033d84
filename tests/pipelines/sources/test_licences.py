"""A source's `licence` reaches the samples that state none, and the cards."""

import json
from pathlib import Path

import pytest

from tests.pipelines.mix_audit.project import TOKENIZER
from tests.pipelines.projects import command, save_image, save_recipe, save_rows, select

LICENCES = "SELECT key, coalesce(metadata->>'licence', metadata->>'License') FROM results"


@pytest.mark.usefixtures("without_summaries")
def test_the_licence_of_a_source_is_a_default_that_computes_nothing_again(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in range(6):
        save_image(f"photos/{number}.png", number, caption=f"Pattern {number}.")
    Path("photos/0.json").write_text(json.dumps({"License": "CC0-1.0"}))
    save_rows("photos/notes.jsonl", [{"file": "1.png", "License": "MIT"}])
    source = {"annotations": [{"path": "notes.jsonl", "column": "file"}]}
    recipe = save_recipe("photos", source=source, tokenizer=TOKENIZER, tokenize={}, pack={})
    command("pack", recipe)
    work = """SELECT sum(rows_computed) FROM runs WHERE "table" SIMILAR TO '(scores|tokens)/.*'"""
    before = select(work)

    stated = "sources.photos.licence=CC-BY-4.0"
    command("pack", recipe, stated, "pack.mode=rebuild")
    assert select(work) == before
    assert [licence for _, licence in select(LICENCES)] == ["CC0-1.0", "MIT", *["CC-BY-4.0"] * 4]
    command("export", recipe, stated, "-o", "export")
    assert "| photos | CC-BY-4.0 | 4 |" in Path("export/README.md").read_text()
