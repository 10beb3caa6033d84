"""A changed recipe or an upgrade does not silently repeat expensive work."""

import io
import sys
import time

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfirmationError
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.operators.image.clarity import Clarity
from nextscale.pipelines import run as command
from nextscale.pipelines.plan.changes import approve
from nextscale.pipelines.plan.redone import plan_new_settings
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import compare_recipe, outdated_tables
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.tools.commands.cli import main

ENDPOINT = {"base_url": "http://localhost:1/v1", "model": "m"}
CAPTIONS = ENDPOINT | {"engine": "openai"}


@pytest.fixture
def recipe(photos, tmp_path):
    def build(**sections):
        tree = {
            "dataset": "photos",
            "workspace": str(tmp_path),
            "sources": [{"name": "a", "kind": "folder", "path": str(photos)}],
            "scores": [{"name": "g", "operators": ["clarity"]}],
        }
        return build_recipe(tree | sections)

    return build


def store(recipe, table, num_rows=5_000, gpu_s=0.0):
    """Write the records of a run that has computed a table of the recipe."""
    [phase] = [c.table for c in compare_recipe(recipe) if c.table.table == table]
    record = TableRecord(table, str(time.time()), phase.row_spec, "", (Part("", num_rows),))
    spec = {"operators": phase.operators}
    records.finish(recipe.storage, record, spec, (), time.time(), {"gpu_s": gpu_s})


def problem(recipe):
    """Return the message that asks for confirmation, or an empty string if none is needed."""
    try:
        approve(list(plan_new_settings(recipe.storage, outdated_tables(recipe))), yes=False)
    except ConfirmationError as error:
        return str(error)
    return ""


def test_downloading_images_again_needs_confirmation(recipe, tmp_path):
    (tmp_path / "source").mkdir()
    pq.write_table(
        pa.table({"url": ["https://a.b/c"], "caption": ["d"]}), tmp_path / "source/0.parquet"
    )
    sources = [{"name": "a", "kind": "parquet", "path": str(tmp_path / "source")}]
    original = recipe(sources=sources, downloads={})

    # `store` records a run with 5,000 rows. `problem` returns the request for confirmation.
    store(original, "samples/a")
    assert not problem(original)
    changed = recipe(sources=sources, downloads={"operator": {"robots": False}})
    assert "redo 5,000 of its 5,000 rows (5,000 downloads)" in problem(changed)


def test_an_upgrade_that_discards_much_gpu_time_needs_confirmation(recipe, monkeypatch):
    # One run of 200 s is below the limit of 300 s (`MAX_GPU_S`).
    store(recipe(), "scores/a/g", gpu_s=200)
    with monkeypatch.context() as patch:
        # A new version of the operator simulates an upgrade, which invalidates the scores.
        patch.setattr(Clarity, "version", Clarity.version + 1)
        assert not problem(recipe())

    # The dataset grows, and the two runs add up to 400 s, or 0:06:40.
    store(recipe(), "scores/a/g", gpu_s=200)
    assert not problem(recipe())
    monkeypatch.setattr(Clarity, "version", Clarity.version + 1)
    assert "scores/a/g would redo 5,000 of its 5,000 rows (0:06:40 hours" in problem(recipe())


def test_new_document_settings_need_confirmation_if_tokens_were_expensive(recipe):
    store(recipe(tokenize={}), "documents/photos")
    store(recipe(tokenize={}), "tokens/photos-256", gpu_s=7200)
    # A new rule only selects other documents, so the stored tokens stay valid.
    assert not problem(recipe(tokenize={}, decide={"rules": [{"name": "a", "keep": "false"}]}))
    # Another JPEG quality changes all documents, which would repeat the 7,200 GPU seconds.
    assert "2:00:00" in problem(recipe(tokenize={}, documents={"jpeg_quality": 80}))


@pytest.mark.parametrize(
    ("answer", "status", "message"),
    [(None, 2, "Add --yes"), ("", 2, "nothing was lost"), ("y", 0, "")],
)
def test_the_command_line_asks_before_it_repeats_expensive_work(
    recipe, monkeypatch, capsys, answer, status, message
):
    # The stored scores took an hour on a GPU, and the changed recipe would discard them.
    store(recipe(), "scores/a/g", gpu_s=3600)
    changed = recipe(scores=[{"name": "g", "operators": ["colour"]}])
    monkeypatch.setattr("nextscale.pipelines.recipes.load.load_recipe", lambda *_: changed)
    # The command exits with status 0 at the point where the work would start.
    monkeypatch.setattr(command, "open_dataset_run", lambda *_, **__: sys.exit(0))
    # The user types the answer. None means that there is no terminal.
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{answer}\n"))
    monkeypatch.setattr("sys.stdin.isatty", lambda: answer is not None)
    with pytest.raises(SystemExit) as raised:
        sys.exit(main(["curate", "photos.yaml"]))
    assert raised.value.code == status
    assert message in capsys.readouterr().err


def test_a_question_about_gpu_time_also_names_the_answers_that_it_confirms(
    recipe, tmp_path_factory
):
    table = tmp_path_factory.mktemp("source") / "rows.csv"
    table.write_text("id,image\n1,a.png\n")

    def with_source(**options):
        source = {"name": "a", "kind": "csv", "path": str(table)} | options
        return recipe(sources=[source], captions={"operator": CAPTIONS})

    index_sources(Run(with_source()))
    store(with_source(), "scores/a/g", gpu_s=3600)
    store(with_source(), "captions/photos")
    assert not problem(with_source())
    message = problem(with_source(key_column="id"))
    assert "1:00:00 hours of GPU time" in message
    assert "photos would redo some or all of its 5,000 rows (at most 5,000 requests)" in message


def test_the_gpu_time_of_stored_answers_is_not_repeated(recipe):
    operator = {"engine": "vllm", "model": "m"}
    store(recipe(captions={"operator": operator}), "captions/photos", gpu_s=3600)
    assert not problem(recipe(captions={"operator": operator | {"language": "en"}}))
