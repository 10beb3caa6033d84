"""The training views show what the model has received."""

import glob
import json
import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import duckdb
import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.sequence.segments import Image, Text
from nextscale.infra.sql import catalog, training
from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import traces
from nextscale.infra.training.log import read_log
from nextscale.packing.cost import Coefficients
from nextscale.packing.packs import open_packs
from nextscale.packing.reader import PackStream
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.stages.pack.remove_documents import erase_documents
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.pipelines.withdraw.purge_packs import pack_folders
from nextscale.tools.commands.cli import main
from nextscale.tools.forget.documents import find_documents
from nextscale.tools.forget.purge_traces import (
    describe_trained_runs,
    purge_traces,
)
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.pinned_packs import pin_or_warn
from nextscale.trainer.train import train
from tests.clusters.clouds import cloud_bucket
from tests.pipelines.train.watched_training import train_and_watch
from tests.processes import run_code
from tests.schedules import SQUARE_ROW, first_scales
from tests.trainer.conftest import TINY

TABLE = "packs/all"
COST = Coefficients(1, 0, 0)
OBJECT_STORES = [pytest.param(scheme, marks=pytest.mark.nightly) for scheme in ("s3", "gs", "az")]


@pytest.fixture
def storage(request, tmp_path, monkeypatch):
    monkeypatch.setattr(PackTable, "_write_codebook", lambda *_: None)
    scheme = getattr(request, "param", "local")
    if scheme in ("gs", "az"):
        with cloud_bucket(scheme, tmp_path) as bucket:
            yield Storage(f"{bucket}/workspace")
    elif scheme == "brackets":
        yield Storage(f"{tmp_path}/workspace[1]")
    else:
        yield Storage(f"{request.getfixturevalue('s3') if scheme == 's3' else tmp_path}/workspace")


def query(storage, sql):
    with catalog.connect(storage, query=sql) as con:
        return con.sql(sql).fetchall()


def make_documents(task, numbers, num_images=1):
    """Return documents whose codes all equal their id, so that a model's input identifies them."""
    schedule = first_scales(SQUARE_ROW, 2)
    documents = {}
    for number in numbers:
        codes = np.full(schedule.num_codes, number)
        prompt = Text(np.arange(2), loss=task != "t2i")
        documents[str(number)] = task, [prompt, Image(schedule, codes, codes)] * num_images
    return documents


@pytest.mark.nightly
def test_the_views_match_the_model_inputs_on_two_ranks_and_after_resuming_on_one(
    storage, token_table, tmp_path
):
    # The mixture has repeats, a noise variant, dropped prompts, and pages of 7 images that are
    # split.
    images = make_documents("t2i", range(12))
    tokens = token_table(storage, "my-images-256", images)
    variant = token_table(storage, "my-images-256-r1", images)
    pages = token_table(storage, "pages-256", make_documents("interleaved", range(12, 15), 7))
    tokens = replace(tokens, inputs={"documents/my-images": ""})
    pages = replace(pages, inputs={"documents/pages": ""})
    components = (
        PackComponent("images", tokens, (variant,), repeats=2),
        PackComponent("same", tokens, repeats=2),
        PackComponent("pages", pages, max_epochs=2),
    )
    slicing = Slicing(drop_captions=0.3, split_at_images=True)
    packing = Packing(tokens_per_pack=40)
    PackTable("all", components, packing, COST, slicing=slicing).materialize(storage)
    output = tmp_path / "run"

    def take_received():
        lines = (output / "received.jsonl").read_text().splitlines()
        (output / "received.jsonl").unlink()
        return [tuple(json.loads(line)) for line in lines]

    def compare(received):
        # The views must list the received documents, and their losses must give the logged losses.
        columns = "step, rank, doc_id, position, without_text, loss"
        rows = query(storage, f"SELECT {columns} FROM training_documents")
        for row, expected in zip(sorted(rows), sorted(received), strict=True):
            assert row == (*expected[:-1], pytest.approx(expected[-1], rel=1e-5))
        assert sorted(query(storage, f"SELECT {columns} FROM training_samples")) == sorted(rows)
        logged_losses = [entry["loss"] for entry in read_log(f"{output}/log.jsonl")]
        for losses in (
            "weighted_avg(loss, loss_weight) FROM training_documents GROUP BY step",
            "weighted_avg(loss, loss_weight) FROM training_packs GROUP BY step",
            "loss FROM training_steps",
        ):
            rows = query(storage, f"SELECT {losses} ORDER BY step")
            assert [loss for (loss,) in rows] == pytest.approx(logged_losses)

    # The first run trains for two epochs on two ranks.
    code = (
        "from tests.pipelines.train.watched_training import train_and_watch\n"
        "train_and_watch(*sys.argv[1:])"
    )
    run_code(code, storage.path(TABLE), output, 2, num_ranks=2)
    first_inputs = take_received()
    compare(first_inputs)

    # A reader lists the same packs for the second epoch as the trace has recorded.
    stream = PackStream(
        open_packs(storage.path(TABLE)), rank=0, num_ranks=2, micro_steps=2, epoch=1, seed=3
    )
    listed_steps = stream.list_steps(first_step=stream.num_steps + 1).to_pylist()
    recorded_steps = query(
        storage, "SELECT step, epoch, rank, pinned_pack FROM training_packs WHERE epoch = 1"
    )
    assert sorted(recorded_steps) == sorted(tuple(row.values()) for row in listed_steps)

    # The run resumes on one rank from its first checkpoint, which is at step 7.
    for checkpoint in sorted(output.glob("checkpoints/step-*"))[1:]:
        shutil.rmtree(checkpoint)
    train_and_watch(storage.path(TABLE), str(output), 2)
    compare([row for row in first_inputs if row[0] <= 7] + take_received())

    # The ids below 12 are images. Only the pages were split into pieces.
    kinds_sql = (
        "SELECT dataset, doc_id::INT < 12, max(piece) > 0 FROM training_documents GROUP BY ALL"
    )
    assert sorted(query(storage, kinds_sql)) == [("my-images", True, False), ("pages", False, True)]
    # Two components have put the same repeat into one pack.
    assert query(
        storage, "SELECT 1 FROM pack_plan GROUP BY pack, doc_id, repeat HAVING count() > 1"
    )

    # Each view has its declared columns.
    with catalog.connect(storage) as con:
        for name, fields in training.COLUMNS.items():
            assert con.sql(f"FROM {name}").to_arrow_table().schema == pa.schema(fields)


@pytest.fixture
def pack(storage, token_table):
    """Packs a text for each digit, which is its id and its number of targets."""

    def run(digits, **options):
        texts = {digit: ("text", [Text(np.arange(int(digit) + 1))]) for digit in digits}
        component = PackComponent("texts", token_table(storage, "texts-256", texts))
        table = PackTable("all", (component,), Packing(tokens_per_pack=64), COST, **options)
        table.materialize(storage)

    return run


def list_trained(storage):
    """Return the documents of each step, and check that each has its own weight."""
    sql = "SELECT string_agg(doc_id, '' ORDER BY doc_id), bool_and(loss_weight = doc_id::INT)"
    with catalog.connect(storage, query="FROM training_documents, training_samples") as con:
        rows, sample_rows = (
            con.sql(f"{sql} FROM {view} GROUP BY step ORDER BY step").fetchall()
            for view in ("training_documents", "training_samples")
        )
    assert rows == sample_rows
    assert all(has_own_weight for _, has_own_weight in rows)
    return [digits for digits, _ in rows]


@pytest.mark.integration
@pytest.mark.parametrize("storage", ["local", *OBJECT_STORES], indirect=True)
def test_steps_keep_their_documents_when_the_packs_change(storage, pack):
    """Each digit is a document, whose loss weight equals the digit."""

    def forget(sample):
        documents = find_documents(storage, [sample])
        purge_traces(storage, documents)
        erase_documents(storage, TABLE, pack_folders(storage, TABLE), documents)

    # Step 1 reads 12345, of which 5 is then forgotten. Steps 2 to 4 read the changed packs.
    pack("12345")
    output = storage.path("train/run")
    config = TrainConfig(packs=storage.path(TABLE), output=output, model=TINY, steps=9)
    train(config)
    forget("5")
    pack("1236", append=True, outdated="remove")
    pack("126", append=True, outdated="remove")
    train(replace(config, epochs=2))
    pack("789", append=False)
    gc = ["workspace", "gc", "-w", storage.root, "--days", "0"]
    assert main(gc) == 0
    # Each string has the documents of one step. Only the forgotten 5 is missing.
    assert list_trained(storage) == ["1234", "6", "6", "12"]
    with pytest.raises(duckdb.BinderException):  # The rebuilt packs have other numbers.
        query(storage, "FROM training_packs JOIN pack_plan USING (pack)")

    # A takedown removes documents from the steps that have read them.
    forget("4")
    forget("6")
    assert list_trained(storage) == ["123", "12"]
    assert not find_documents(storage, ["4"])
    weights = query(storage, "SELECT loss_weight FROM training_packs ORDER BY step")
    # The remaining weights are 1 + 2 + 3 in the first step, and 1 + 2 in the last.
    assert weights == [(6,), (0,), (0,), (3,)]
    # The row has the run's folder, the name of its packs, and its 4 steps.
    assert query(storage, "SELECT * EXCLUDE (pin, run_id, starts_from) FROM training_runs") == [
        ("train/run", "all", 4)
    ]

    # Releasing the run removes its trace and its views.
    assert main([*gc, "--release", "train/run"]) == 0
    assert not storage.find("traces")
    assert b"training_" not in storage.read("catalog.sql")


@pytest.mark.integration
def test_a_failing_store_does_not_end_the_run(storage, pack, tmp_path, caplog):
    pack("12")
    output = str(tmp_path / "run")
    config = TrainConfig(packs=storage.path(TABLE), output=output, model=TINY, steps=3, epochs=3)
    # Every write of the trace fails, but the run finishes its 3 steps and warns only once.
    with patch.object(traces.RankTrace, "append", side_effect=OSError("full")):
        assert train(config).steps == 3
    assert caplog.text.count("training views lack") == 1


@pytest.mark.integration
@pytest.mark.parametrize("method", ["rewind", "append"])
def test_a_transient_error_loses_no_step(storage, pack, tmp_path, monkeypatch, method):
    """The trace's `method` fails twice, each time after it has already written its data."""
    pack("12")
    write = getattr(traces.RankTrace, method)
    errors = [OSError("timeout")] * 2

    def write_and_fail(*args):
        write(*args)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(traces.RankTrace, method, write_and_fail)
    monkeypatch.setattr("nextscale.trainer.trace.RETRY_STEPS", 2)
    output = str(tmp_path / "run")
    train(TrainConfig(packs=storage.path(TABLE), output=output, model=TINY, steps=5, epochs=5))

    # Each of the 5 steps lists the documents 1 and 2 exactly once.
    assert list_trained(storage) == ["12"] * 5


@pytest.mark.parametrize("storage", ["local", "brackets"], indirect=True)
def test_a_kill_loses_only_the_last_step(storage, pack, tmp_path, monkeypatch):
    # These limits move the journal into a segment every 3 steps, and keep the segments small.
    monkeypatch.setattr(traces, "JOURNAL_STEPS", 3)
    monkeypatch.setattr(traces, "SEGMENT_DOCUMENTS", 4)
    pack("1")
    # Every step has the same document, with a weight of 1 and a loss of NaN.
    documents = traces.describe_documents([traces.TracedDocument("1", 0, False)], [(1, np.nan)])

    def resume(step, until):
        trace = traces.RankTrace(storage, "run", 0)
        trace.rewind(step)
        for number in range(step + 1, until + 1):
            trace.append([{"step": number, "rank": 0, "pack": 0, "documents": documents}])
        return trace

    def assert_steps(count):
        with duckdb.connect() as con:  # The catalog is older than all steps.
            con.execute(script)
            sql = "SELECT step FROM training_documents WHERE isnan(loss) ORDER BY step"
            assert con.sql(sql).fetchall() == [(step + 1,) for step in range(count)]

    resume(0, until=0)
    pin = pin_or_warn(open_packs(storage.path(TABLE)), storage.path("run"))
    traces.save_run(storage, traces.TracedRun("run", pin, "id", ["all"]))
    script = Path(write_catalog(storage)).read_text()
    assert_steps(0)

    # A kill cuts off the journal's last line, which is step 14.
    trace = resume(0, until=14)
    [journal] = Path(storage.root).glob("traces/*/*.jsonl")
    # Removing 9 bytes leaves the last line as incomplete JSON.
    truncated_journal = journal.read_bytes()[:-9]
    journal.write_bytes(truncated_journal)
    assert_steps(13)
    trace.compact()
    journal.write_bytes(truncated_journal)  # The kill comes before the journal is emptied.
    assert_steps(13)

    # A resumed run replaces all steps after its checkpoint.
    resume(13, until=14)
    assert_steps(14)
    resume(4, until=5)
    assert_steps(5)

    # A takedown also cleans a journal whose last line is cut off.
    assert "still training" in "".join(describe_trained_runs(storage, frozenset("1")))
    journal.write_bytes(journal.read_bytes()[:-9])
    purge_traces(storage, frozenset("1"))
    assert str(documents[0]["hash"]) not in journal.read_text()
    assert_steps(0)

    # The catalog still works after the workspace has moved, if its one path is changed.
    resume(0, until=4)
    moved = Path(storage.root).rename(tmp_path / "moved")
    script = script.replace(glob.escape(storage.root), str(moved), 1)
    assert_steps(4)


@pytest.mark.integration
@pytest.mark.usefixtures("without_summaries")
def test_explain_and_forget_name_the_steps_and_checkpoints(tmp_path, photos, capsys):
    (tmp_path / "images").mkdir()
    # The pattern matches JPG and PNG files. Each of the two steps will train on one photo.
    for photo in sorted(photos.glob("*.[jp][pn]g"))[:2]:
        shutil.copy(photo, tmp_path / "images")
        (tmp_path / "images" / f"{photo.stem}.txt").write_text("A photograph of something.")
    recipe = str(tmp_path / "recipe.yaml")
    Path(recipe).write_text(f"""
dataset: photos
workspace: {tmp_path}/workspace
sources: [{{name: a, kind: folder, path: {tmp_path}/images}}]
scores: []
documents: {{level: 64}}
tokenize: {{}}
pack: {{packing: {{tokens_per_pack: 64}}}}
train:
  steps: 2
  checkpoint_every: 1
  restrict_text_vocabulary: true
  model: {{hidden_size: 48, intermediate_size: 64, num_layers: 1, num_heads: 2, num_kv_heads: 2}}
""")

    def list_keys():
        with duckdb.connect() as con:
            con.execute((tmp_path / "workspace/catalog.sql").read_text())
            sql = "SELECT step, key FROM training_documents JOIN results USING (dataset, doc_id)"
            return dict(con.sql(sql).fetchall())

    assert main(["run", recipe, "--until", "pack"]) == 0
    assert main(["train", recipe]) == 0
    keys_by_step = list_keys()
    assert main(["explain", keys_by_step[2], "-w", recipe]) == 0
    assert "step 2 epoch 0, pack 1, loss" in " ".join(capsys.readouterr().out.split())

    # Only the checkpoint of step 2 has seen the sample of step 2.
    assert main(["forget", recipe, "--where", f"key = '{keys_by_step[2]}'", "--verify"]) == 0
    stdout = capsys.readouterr().out
    assert "checkpoints/step-00000002" in stdout
    assert "checkpoints/step-00000001" not in stdout
    assert "still training" not in stdout
    assert list_keys() == {1: keys_by_step[1]}
