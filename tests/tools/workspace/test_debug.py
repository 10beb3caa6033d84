"""A failed unit is computed again in this process, and the workspace does not change."""

import json

import pytest

from nextscale.infra.errors import PluginError
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import curate
from nextscale.tools.commands.cli import main

RECIPE = """
media: text
dataset: notes
workspace: workspace
sources: [{name: s, kind: jsonl, path: texts}]
scores:
  - name: lengths
    operators: [{use: measure_notes:add_length, columns: {length: int64}, reads: [bytes]}]
tokenize: {}
"""
OPERATOR = """
def add_length(batch):
    lengths = [len(data) for data in batch["text"].to_pylist()]
    return batch.append_column("length", [lengths])
"""


@pytest.fixture
def recipe(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "notes.yaml").write_text(RECIPE)
    (tmp_path / "measure_notes.py").write_text(OPERATOR)
    (tmp_path / "texts").mkdir()
    lines = [json.dumps({"text": f"This is note {number}."}) for number in range(3)]
    (tmp_path / "texts/a.jsonl").write_text("\n".join(lines))
    return "notes.yaml"


def files_of(folder):
    return {str(path) for path in folder.rglob("*") if path.is_file()}


def test_debug_raises_the_original_exception_of_a_custom_operator(recipe, tmp_path):
    # The operator fails because it reads the column `text`, but only declares `bytes`.
    with pytest.raises(PluginError):
        curate(load_recipe(recipe))

    # `debug` repeats the unit "0:0", which starts at row 0 of part 0.
    files_before = files_of(tmp_path / "workspace")
    with pytest.raises(KeyError, match="text") as raised:
        main(["workspace", "debug", recipe, "scores/s/lengths", "0:0"])
    assert "add_length" in [entry.name for entry in raised.traceback]
    assert files_of(tmp_path / "workspace") == files_before


def test_debug_runs_a_unit_of_tokens_and_rejects_unknown_units(recipe, tmp_path, capsys):
    curate(load_recipe(recipe, ["scores=[]"]))
    # The unit "0:0" starts at row 0 of part 0. Running it writes no files.
    files_before = files_of(tmp_path / "workspace")
    assert main(["workspace", "debug", recipe, "tokens/notes-256", "0:0", "scores=[]"]) == 0
    assert "0:0 of tokens/notes-256: 0 rows failed, no exception" in capsys.readouterr().out
    assert files_of(tmp_path / "workspace") == files_before

    # An unknown unit or table gives the exit status 2 and an explanation.
    for table, unit, message in (
        ("tokens/notes-256", "0:64", "does not have to compute a unit 0:64"),
        ("tokens/notes-256", "first", "use PART:START"),
        ("packs/notes-256", "0:0", "tokens/notes-256 does not exist"),
    ):
        assert main(["workspace", "debug", recipe, table, unit, "scores=[]"]) == 2
        assert message in capsys.readouterr().err
