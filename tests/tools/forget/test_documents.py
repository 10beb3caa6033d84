"""`forget` finds the documents of packs by their samples, and removes no others."""

import json
from pathlib import Path

import pytest

import nextscale
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.tools.commands.cli import main


@pytest.fixture
def storage(tmp_path, monkeypatch):
    """A workspace with a mixture of the datasets a and b, which have three texts each."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(PackTable, "_write_codebook", lambda *_: None)
    for name in "ab":
        lines = (json.dumps({"text": f"Text {n} of {name}."}) for n in range(3))
        Path(name).mkdir()
        Path(name, f"{name}.jsonl").write_text("\n".join(lines))
        recipe = {"media": "text", "dataset": name, "workspace": "workspace", "tokenize": {}}
        recipe["sources"] = [{"name": name, "kind": "jsonl", "path": name}]
        recipe["scores"] = [{"name": "all", "operators": ["minhash"]}]
        Path(f"{name}.yaml").write_text(json.dumps(recipe))
    mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace"}
    mixture["components"] = [{"name": n, "recipe": f"{n}.yaml", "share": 0.5} for n in "ab"]
    Path("mix.yaml").write_text(json.dumps(mixture))
    assert main(["pack", "mix.yaml"]) == 0
    return Storage("workspace")


def packed_sources():
    packs = nextscale.open_packs("workspace/packs/mix")
    return "".join(sorted(d.source for n in range(len(packs)) for d in packs[n].documents))


def test_packs_are_cleaned_correctly_after_their_tables_are_deleted(storage, capsys):
    """`packed_sources` returns one letter per packed document, and starts as "aaabbb"."""
    with nextscale.connect(storage.root) as con:
        ids = [
            row[0]
            for row in con.sql("SELECT sample_id FROM samples ORDER BY source, key").fetchall()
        ]
        [(last_key,)] = con.sql("SELECT max(key) FROM samples WHERE source = 'b'").fetchall()

    # Removing a text of dataset a leaves dataset b intact, although its documents are gone.
    storage.remove("documents/b")
    assert main(["forget", "a.yaml", "--where", f"sample_id = '{ids[0]}'"]) == 0
    assert packed_sources() == "aabbb"
    assert load_record(storage, "tokens/b-256").num_rows == 3
    assert "cannot test" not in capsys.readouterr().err

    # Without any table of dataset b, a condition cannot be tested on its packed samples.
    for table in ("samples/b", "scores/b", "decisions/b", "tokens/b-256"):
        storage.remove(table)
    assert main(["forget", "a.yaml", "--where", "source = 'b'"]) == 2
    assert " 3 samples in packs/mix" in capsys.readouterr().err

    # These samples can still be removed by id or by key.
    # The ids are sorted by source, so `ids[3]` is the first sample of b.
    Path("ids.txt").write_text(f"{ids[3]}\n{last_key}\n")
    assert main(["forget", "a.yaml", "--ids", "ids.txt", "--verify"]) == 0
    assert packed_sources() == "aab"
