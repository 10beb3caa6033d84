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
from nextscale.pipelines.checks.expensive_results import protect_results
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.run import compare_recipe, outdated_tables
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.tools.commands.cli import main

ENDPOINT = {"base_url": "http://localhost:1/v1", "model": "m"}
CAPTIONS = ENDPOINT | {"engine": "openai"}
JUDGE = ENDPOINT | {"use": "judge", "prompt": "judge_caption.txt"}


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
    record = TableRecord(table, str(time.time()), phase.row_spec, "", (Part("a", num_rows),))
    spec = {"operators": phase.operators}
    records.finish(recipe.storage, record, spec, (), time.time(), {"gpu_s": gpu_s})


def problem(recipe):
    """Return the message that asks for confirmation, or an empty string if none is needed."""
    try:
        protect_results(recipe.storage, outdated_tables(recipe))
    except ConfirmationError as error:
        return str(error)
    return ""


def test_repeating_many_caption_requests_needs_confirmation(recipe):
    def with_captions(**changes):
        return recipe(captions={"operator": CAPTIONS | changes})

    assert not problem(with_captions())  # Nothing is stored yet.
    # `store` records a run with 5,000 rows. `problem` returns the request for confirmation.
    store(with_captions(), "captions/photos")
    # Another URL keeps the answers, but another token limit invalidates them.
    assert not problem(with_captions(base_url="http://other:1/v1"))
    assert "would repeat 5,000 answers of a model" in problem(with_captions(max_tokens=99))
    # Up to 100 requests (`MAX_REQUESTS`) are repeated without confirmation.
    store(with_captions(), "captions/photos", 50)
    assert not problem(with_captions(max_tokens=99))
    store(recipe(), "captions/photos")  # Given captions cost nothing.
    assert not problem(with_captions())


def test_another_key_column_repeats_all_answers(recipe, tmp_path_factory):
    table = tmp_path_factory.mktemp("source") / "rows.csv"
    table.write_text("id,image\n1,a.png\n")

    def with_source(**options):
        source = {"name": "a", "kind": "csv", "path": str(table)} | options
        return recipe(sources=[source], captions={"operator": CAPTIONS})

    index_sources(Run(with_source()))

    # `store` records a run with 5,000 rows. `problem` returns the request for confirmation.
    store(with_source(), "captions/photos")
    assert not problem(with_source())
    assert "5,000 answers" in problem(with_source(key_column="id"))


def test_changing_the_judges_model_needs_confirmation(recipe):
    def with_scores(*operators):
        return recipe(scores=[{"name": "g", "operators": operators}])

    # `store` records a run with 5,000 rows. `problem` returns the request for confirmation.
    store(with_scores(JUDGE), "scores/a/g")
    assert not problem(with_scores(JUDGE, "clarity"))  # The judge's answers are cached.
    assert "5,000 answers" in problem(with_scores(JUDGE | {"model": "other"}))


@pytest.mark.parametrize(
    ("section", "operator", "change", "loss"),
    [
        ("generate", ENDPOINT, {"model": "other"}, "5,000 answers"),
        ("downloads", {}, {"robots": False}, "the downloads of 5,000 samples"),
    ],
)
def test_generating_or_downloading_images_again_needs_confirmation(
    recipe, tmp_path, section, operator, change, loss
):
    (tmp_path / "source").mkdir()
    pq.write_table(
        pa.table({"url": ["https://a.b/c"], "caption": ["d"]}), tmp_path / "source/0.parquet"
    )
    sources = [{"name": "a", "kind": "parquet", "path": str(tmp_path / "source")}]
    original = recipe(sources=sources, **{section: {"operator": operator}})

    # `store` records a run with 5,000 rows. `problem` returns the request for confirmation.
    store(original, "samples/a")
    assert not problem(original)
    assert loss in problem(recipe(sources=sources, **{section: {"operator": operator | change}}))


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
    assert "scores/a/g have changed, so the run would repeat up to 0:06:40" in problem(recipe())


def test_new_document_settings_need_confirmation_if_tokens_were_expensive(recipe):
    store(recipe(tokenize={}), "documents/photos")
    store(recipe(tokenize={}), "tokens/photos-256", gpu_s=7200)
    # A new rule only selects other documents, so the stored tokens stay valid.
    assert not problem(recipe(tokenize={}, decide={"rules": [{"name": "a", "keep": "false"}]}))
    # Another JPEG quality changes all documents, which would repeat the 7,200 GPU seconds.
    assert "2:00:00" in problem(recipe(tokenize={}, documents={"jpeg_quality": 80}))


@pytest.mark.parametrize(
    ("answer", "status", "message"),
    [(None, 2, "Add --yes"), ("", 2, "nothing was changed"), ("y", 0, "")],
)
def test_the_command_line_asks_before_it_repeats_expensive_work(
    recipe, monkeypatch, capsys, answer, status, message
):
    # The stored scores took an hour on a GPU, and the changed recipe would discard them.
    store(recipe(), "scores/a/g", gpu_s=3600)
    changed = recipe(scores=[{"name": "g", "operators": ["colour"]}])
    monkeypatch.setattr("nextscale.pipelines.recipes.load.load_recipe", lambda *_: changed)
    # The command exits with status 0 at the point where the work would start.
    monkeypatch.setattr(command, "open_run", lambda *_: sys.exit(0))
    # The user types the answer. None means that there is no terminal.
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{answer}\n"))
    monkeypatch.setattr("sys.stdin.isatty", lambda: answer is not None)
    with pytest.raises(SystemExit) as raised:
        sys.exit(main(["curate", "photos.yaml"]))
    assert raised.value.code == status
    assert message in capsys.readouterr().err


def test_selecting_other_frames_needs_confirmation_if_a_model_described_them(tmp_path):
    (tmp_path / "clips").mkdir()
    (tmp_path / "clips/a.mp4").write_bytes(b"only listed")

    def clips(**frames):
        source = {"name": "a", "kind": "folder", "path": str(tmp_path / "clips")}
        tree = {"media": "video", "dataset": "d", "workspace": f"{tmp_path}/w", "sources": [source]}
        return build_recipe(tree | {"frames": frames, "transitions": {"operator": CAPTIONS}})

    # `store` records a run with 5,000 rows. `problem` returns the request for confirmation.
    for table in ("frames/d-256", "captions/d"):
        store(clips(), table)
    assert not problem(clips())
    assert "5,000 answers of a model" in problem(clips(every_s=1))
