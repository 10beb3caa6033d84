"""nextscale as a library: its names, its examples, and how it treats the program that calls it."""

import runpy
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

import nextscale
from nextscale.operators.image.clarity import Clarity

EXAMPLES = Path(__file__).parents[1] / "examples"


def test_public_names_are_documented_and_imported_lazily():
    # Importing nextscale in a new process imports none of the heavy packages.
    code = "import sys, nextscale; print({'duckdb', 'ray', 'pyarrow'} & sys.modules.keys())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"

    # Every public name has a docstring, and every error is a `NextscaleError`.
    for name in dir(nextscale):
        value = getattr(nextscale, name)
        assert value.__doc__, name
        assert not name.endswith("Error") or issubclass(value, nextscale.NextscaleError)
    assert not hasattr(nextscale, "nothing")
    # `open` is not in `__all__`, so that `import *` does not replace the built-in function.
    assert {*dir(nextscale)} - {*nextscale.__all__} == {"open"}


def test_overrides_accept_plain_values_and_objects(tmp_path):
    group = nextscale.ScoreGroup(name="g", operators=["colour", Clarity(short_side=64)])
    changes = {"documents.level": 512, "workspace": tmp_path, "scores": [group], "train.steps": 9}
    recipe = nextscale.load_recipe("demo", changes)
    assert (recipe.level, recipe.workspace, recipe.scores) == (512, str(tmp_path), (group,))


def test_every_user_mistake_raises_a_nextscale_error(tmp_path):
    source = nextscale.Source(name="a", kind="folder", path=tmp_path / "missing")
    recipe = nextscale.ImageRecipe(dataset="d", workspace=tmp_path / "w", sources=(source,))
    for mistake, message in (
        (lambda: nextscale.load_recipe("demo", {"documents.levl": 1}), "did you mean `level`"),
        (lambda: nextscale.Pool(workers=0), "workers is 0"),
        (lambda: nextscale.Rule(name="a"), "keep"),
        (lambda: nextscale.ScoreGroup(name="g", operators=["clarty"]), "did you mean `clarity`"),
        (lambda: nextscale.run("photos.yaml"), "photos.yaml does not exist"),
        (lambda: nextscale.run({"dataset": "d"}), "is a dict: pass a file or a Recipe"),
        (lambda: nextscale.open(recipe, {"hold_out": 0.1}), "dataclasses.replace"),
        (
            lambda: nextscale.open_packs(recipe),
            # At most 60 characters may follow, so the message cannot contain the whole recipe.
            "^the ImageRecipe is not a folder of packs: .{,60}$",
        ),
        (lambda: nextscale.run(recipe, until="packs"), "choose one of"),
        (lambda: nextscale.run(recipe, until="pack"), "`tokenize` section"),
        (lambda: nextscale.run(recipe), "missing does not exist"),
        (lambda: nextscale.connect(tmp_path / "nothing"), "does not exist"),
        (lambda: nextscale.open_packs(str(tmp_path)), "packs"),
    ):
        with pytest.raises(nextscale.NextscaleError, match=message):
            mistake()


@pytest.fixture
def run_example(monkeypatch, capsys):
    """Run a script in this process, which has a Ray session, and return its output."""

    def run(name, *arguments):
        monkeypatch.setattr(sys, "argv", [name, *map(str, arguments)])
        runpy.run_path(str(EXAMPLES / f"{name}.py"), run_name="__main__")
        return capsys.readouterr().out

    return run


def test_the_example_packs_a_folder(run_example, photos, tmp_path):
    output = run_example("folder_to_packs", photos, tmp_path)
    assert "rejected aesthetic" in output

    # The output has the line "packs   <folder>".
    [packs] = [line.split()[1] for line in output.splitlines() if line.startswith("packs   ")]
    assert len(nextscale.open_packs(packs)[0].documents) > 0


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_an_operator_that_is_defined_in_a_script_runs(run_example, photos, tmp_path):
    output = run_example("own_operator", photos, tmp_path)
    assert "rocket.jpg" in output  # This photo was taken at night.
    # At least one image was rejected by the script's rule `dark`.
    assert nextscale.connect(tmp_path).sql("FROM results WHERE reason = 'dark'").fetchall()


NOTEBOOK = """
import logging, os, signal, nextscale
from ray.data import DataContext

def settings():
    ours = {{name: os.environ.get(name) for name in ("RAY_task_oom_retries", "MALLOC_ARENA_MAX")}}
    handlers = signal.getsignal(signal.SIGTERM), logging.getLogger("nextscale").handlers[:]
    return ours, handlers, DataContext.get_current().target_max_block_size

before = settings()
source = nextscale.Source(name="a", kind="folder", path={photos!r})
scores = [nextscale.ScoreGroup(name="g", operators=["clarity"])]
recipe = nextscale.ImageRecipe(dataset="d", workspace="workspace", sources=[source], scores=scores)
result = nextscale.run(recipe, num_cpus=1)
assert settings() == before
result
"""


@pytest.mark.integration
def test_a_run_in_a_notebook_prints_nothing_and_restores_the_settings(photos, tmp_path):
    # The cell runs a recipe, and asserts that environment variables, handlers and Ray's settings
    # are unchanged. Its last expression is the result of the run.
    cell = nbformat.v4.new_code_cell(NOTEBOOK.format(photos=str(photos)))
    notebook = nbformat.v4.new_notebook(cells=[cell])
    NotebookClient(notebook, timeout=600, resources={"metadata": {"path": tmp_path}}).execute()
    # Apart from messages about ipywidgets, the only output is the result, as HTML and as text.
    [result] = [output for output in cell.outputs if "ipywidgets" not in output.get("text", "")]
    assert ">documents/d</td>" in result.data["text/html"]
    assert "kept" in result.data["text/plain"]
