"""After an edit of custom code, a long-lived process stops or runs the new code."""

import importlib
import json
import sys
from pathlib import Path
from types import ModuleType

import pytest

import nextscale
from nextscale.infra.errors import ConfigError, PluginError
from nextscale.infra.loaded_code import source_of
from nextscale.infra.plugins import code_versions, require_versions
from tests.scenes import query

CODE = """
from dataclasses import dataclass

FACTOR = 1
OFFSET = int("0")

def unused():
    pass

def rate(batch):
    return batch.append_column("rating", [[FACTOR * 2 + OFFSET] * len(batch)])

@dataclass(frozen=True)
class Texts:
    count: int = 3

    def read(self, file, key):
        return {"text": "The boats leave at dawn."}
"""
CHANGED = "has changed since `edited_lab` was imported"


@pytest.fixture
def lab(tmp_path, monkeypatch):
    """A module that the user has imported."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    Path("edited_lab.py").write_text(CODE)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("edited_lab")
    del sys.modules["edited_lab"]


def edit(old, new):
    path = Path("edited_lab.py")
    path.write_text(path.read_text().replace(old, new))
    return path.read_text()


def test_a_notebook_stops_until_it_reloads_its_operator(lab, curate_here):
    operator = {"use": "edited_lab:rate", "reads": ["bytes"], "columns": {"rating": "int64"}}
    tree = {
        "media": "text",
        "dataset": "d",
        "workspace": "workspace",
        "sources": [{"name": "s", "kind": "jsonl", "path": "texts.jsonl"}],
        "scores": [{"name": "g", "operators": [operator]}],
    }
    Path("texts.jsonl").write_text(json.dumps({"text": "The boats leave at dawn."}))
    Path("d.yaml").write_text(json.dumps(tree))
    recipe = nextscale.load_recipe("d.yaml")
    curate_here(recipe)

    # Edit the module's file: the operator now rates 500.
    edit("* 2", "* 500")
    with pytest.raises(ConfigError, match=CHANGED):
        nextscale.run(recipe)
    with pytest.raises(ConfigError, match=CHANGED):
        nextscale.open("d.yaml")

    # After a reload, the run uses the new code.
    importlib.reload(lab)
    curate_here(recipe)
    assert query(recipe, "SELECT rating FROM results") == [(500,)]


@pytest.mark.parametrize(
    ("old", "new", "has_bytecode"),
    [
        ("* 2", "* 500", False),
        ("dawn", "midnight", False),
        ("FACTOR = 1", "FACTOR = 10", False),
        ("int = 3", "int = 30", False),
        ("def unused():\n    pass", "", False),
        ('"0"', '"100"', True),
    ],
)
def test_an_edit_before_the_first_use_is_found(lab, old, new, has_bytecode):
    # Delete the .pyc file of the import, so that it cannot reveal the edit.
    if not has_bytecode:
        Path(lab.__spec__.cached).unlink()
    old_class = lab.Texts
    source = edit(old, new)
    with pytest.raises(ConfigError, match=CHANGED):
        source_of(lab.rate)

    # After a reload, the new objects are accepted, but the class from before is not.
    importlib.reload(lab)
    assert source_of(lab.rate) == source_of(lab.Texts) == source
    with pytest.raises(ConfigError, match=CHANGED):
        source_of(old_class)


def test_a_class_from_a_notebook_cell_needs_an_explicit_version(lab, monkeypatch):
    notebook = ModuleType("__main__")
    # The notebook has a file, but this file must not be taken for the source of the cell.
    notebook.__file__ = lab.__file__
    monkeypatch.setitem(sys.modules, "__main__", notebook)
    exec(compile(CODE, "<cell>", "exec"), vars(notebook))
    with pytest.raises(ConfigError, match="give the class a `version`"):
        source_of(notebook.Texts)


def test_a_worker_refuses_code_that_differs_from_the_driver(lab):
    # The driver records the versions of its code, and a worker calls `require_versions`.
    versions = code_versions([lab.rate])
    require_versions(versions)

    # Imitate a worker that has imported an edited module.
    edit("* 2", "* 500")
    importlib.reload(lab)
    with pytest.raises(PluginError, match="a worker has another version of `edited_lab:rate`"):
        require_versions(versions)
