"""The log in TensorBoard's event files, and in the files of wandb in offline mode."""

import json
import logging
import os
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import TrainingLog, read_log
from nextscale.infra.training.trackers import sample_tag
from tests.event_files import image_steps, read_curves, read_images, read_texts

ALONE = Ranks(0, 1, torch.device("cpu"))
RED = np.full((16, 24, 3), (200, 0, 0), np.uint8)


@dataclass(frozen=True)
class Settings:
    wandb_project: str | None = None
    learning_rate: float = 0.5


def run(output: Path, start: int, stop: int, loss: float, project=None, ranks=ALONE) -> None:
    """Log the steps after ``start``, with validation and samples in every second one."""
    with TrainingLog(output, Settings(project), ranks) as log:
        log.start(start)
        for step in range(start + 1, stop + 1):
            is_saved = step % 2 == 0
            curves = {"loss": {"all": loss}, "validation": {"loss": loss if is_saved else None}}
            log.write({"step": step, "loss": loss}, curves | {"scales": [None, step]})
            if is_saved:
                log.track(step, {"samples/red": RED, "texts/story": f"<b>Step</b> {step}"})


def test_curves_images_and_texts_are_written_for_tensorboard(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    output = tmp_path / "my run"
    output.mkdir()
    with caplog.at_level(logging.INFO, "nextscale.infra.training.log"):
        # Log the steps 1 and 2 with a loss of 3.0. Only even steps have validation and samples.
        run(output, 0, 2, 3.0)
    assert f"tensorboard --logdir '{output}'" in caplog.text
    assert read_curves(output) == {
        "loss/all": [(1, 3.0), (2, 3.0)],
        "validation/loss": [(2, 3.0)],
        # `run` logs the list [None, step], of which only the second entry becomes a curve.
        "scales/02": [(1, 1.0), (2, 2.0)],
    }
    [(step, image)] = read_images(output)["samples/red"]
    assert step == 2
    np.testing.assert_allclose(image, RED.astype(int), atol=2)
    # The text is indented, so that Markdown shows it as code.
    assert read_texts(output) == {"texts/story": [(2, "    <b>Step</b> 2")]}

    # A tag has the number of the sample, counted from 1, and the words of its prompt.
    assert sample_tag(0, "A/b: <fox>.") == "samples/01_A_b_fox"


def test_resuming_removes_everything_that_was_logged_after_the_checkpoint(tmp_path: Path) -> None:
    # The arguments are the step to resume from, the last step, and the loss of all steps.
    run(tmp_path, 0, 6, 3.0)
    run(tmp_path, 4, 8, 2.0)
    # This run resumes from step 2, as if the later checkpoints had been removed.
    run(tmp_path, 2, 3, 1.0)
    logged = [(entry["step"], entry["loss"]) for entry in read_log(f"{tmp_path}/log.jsonl")]
    curves = read_curves(tmp_path)
    assert curves["loss/all"] == logged == [(1, 3.0), (2, 3.0), (3, 1.0)]
    assert curves["validation/loss"] == [(2, 3.0)]
    assert image_steps(tmp_path) == {"samples/red": [2]}

    # A run that is up to date writes no new event file.
    run(tmp_path, 3, 3, 1.0)
    assert len(list((tmp_path / "tensorboard").iterdir())) == 2

    # A run from step 0 replaces all curves.
    run(tmp_path, 0, 1, 5.0)
    assert read_curves(tmp_path) == {"loss/all": [(1, 5.0)], "scales/02": [(1, 1.0)]}


@pytest.mark.parametrize(("num_lost", "num_zeros"), [(1, 0), (30, 0), (30, 4096), (0, 4096)])
def test_a_damaged_last_event_is_removed(tmp_path: Path, num_lost: int, num_zeros: int) -> None:
    # Log the steps 1 to 3 with a loss of 3.0.
    run(tmp_path, 0, 3, 3.0)
    [path] = (tmp_path / "tensorboard").iterdir()
    # The file loses its last bytes, gets trailing zeros, or both.
    path.write_bytes(path.read_bytes()[: -num_lost or None] + bytes(num_zeros))
    # Resume from step 2, and log step 3 again with a loss of 1.0.
    run(tmp_path, 2, 3, 1.0)
    assert read_curves(tmp_path)["loss/all"] == [(1, 3.0), (2, 3.0), (3, 1.0)]


def test_a_step_is_in_the_file_before_the_run_ends(tmp_path: Path) -> None:
    with TrainingLog(tmp_path, Settings(), ALONE) as log:
        log.start(0)
        log.write({"step": 1}, {"loss": {"all": 2.0}})
        assert read_curves(tmp_path) == {"loss/all": [(1, 2.0)]}


def test_other_ranks_write_and_remove_nothing(tmp_path: Path) -> None:
    run(tmp_path, 0, 2, 3.0)
    before = Storage(str(tmp_path)).find()
    # Rank 1 starts again from step 0, with the wandb project "photos".
    run(tmp_path, 0, 4, 1.0, "photos", ALONE._replace(rank=1))
    assert Storage(str(tmp_path)).find() == before


def test_a_failing_tracker_warns_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "tensorboard").write_text("not a folder")
    # All 4 steps still reach log.jsonl, although TensorBoard cannot create its folder.
    run(tmp_path, 0, 4, 3.0)
    assert caplog.text.count("TensorBoard has failed (FileExistsError") == 1
    assert len(read_log(f"{tmp_path}/log.jsonl")) == 4


@pytest.fixture
def wandb(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch):
    """The real package, without the user's key and settings."""
    for name in [name for name in os.environ if name.startswith(("WANDB_", "XDG_", "NETRC"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path_factory.mktemp("home")))
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    import wandb

    yield wandb
    wandb.teardown()


def read_wandb(path: Path) -> list:
    """Return the records of an offline run that fits into one block of LevelDB's log format."""
    from wandb.proto.wandb_internal_pb2 import Record

    data = path.read_bytes()
    # The file and each record have a header of 7 bytes. Bytes 4 and 5 are a record's length.
    start = 7
    records = []
    while start < len(data):
        end = start + 7 + int.from_bytes(data[start + 4 : start + 6], "little")
        records.append(Record.FromString(data[start + 7 : end]))
        start = end
    return records


def test_wandb_continues_the_same_run(wandb, tmp_path: Path, monkeypatch, caplog) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    sessions: list[Path] = []
    # The runs are a first run, a resumed run, a run that is up to date, and a new run.
    for start, stop, loss in ((0, 3, 3.0), (2, 4, 2.0), (4, 4, 2.0), (0, 1, 1.0)):
        run(tmp_path, start, stop, loss, "photos")
        sessions += set(tmp_path.glob("wandb/offline-run-*/*.wandb")) - set(sessions)
    assert "has failed" not in caplog.text
    # The run that is up to date has no session.
    first, resumed, new = map(read_wandb, sessions)
    # Each session has a protobuf record with the field `run`, which has its id and settings.
    runs = [next(r.run for r in records if r.HasField("run")) for records in (first, resumed, new)]
    assert runs[0].run_id == runs[1].run_id != runs[2].run_id
    assert runs[0].project == "photos"
    assert {item.key: item.value_json for item in runs[0].config.update}["learning_rate"] == "0.5"

    # The resumed session logs only its own steps, and a further row for the samples of step 4.
    rows = [
        {".".join(i.nested_key) or i.key: json.loads(i.value_json) for i in record.history.item}
        for record in resumed
        if record.HasField("history")
    ]
    assert [(row["step"], row.get("loss/all")) for row in rows] == [(3, 2.0), (4, 2.0), (4, None)]

    # All metrics (the pattern "*") use "step" as their x-axis.
    assert [r.metric.step_metric for r in resumed if r.metric.glob_name == "*"] == ["step"]

    # The resumed session has saved the text, with escaped HTML, and the image of step 4.
    [text] = sessions[1].parent.glob("files/media/html/**/*.html")
    assert "&lt;b&gt;Step&lt;/b&gt; 4" in text.read_text()
    assert len(list(sessions[1].parent.glob("files/media/images/**/*.png"))) == 1
    # `forget` must be able to list the folder, although wandb creates links in it.
    assert Storage(str(tmp_path)).find()


@pytest.mark.integration
def test_a_missing_login_or_package_stops_a_run_before_it_starts(
    wandb, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError, match=r"photos.*`wandb login`"):
        TrainingLog(tmp_path, Settings("photos"), ALONE)
    with pytest.raises(ConfigError, match=r"wandb_project is a/b: .*project"):
        TrainingLog(tmp_path, Settings("a/b"), ALONE)
    wandb.teardown()
    # An API key is accepted instead of a login.
    monkeypatch.setenv("WANDB_API_KEY", "0" * 40)
    TrainingLog(tmp_path, Settings("photos"), ALONE)
    # If wandb cannot be imported, only a run with a project is refused.
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "wandb", None)
        with pytest.raises(ConfigError, match=r"pip install .*\[wandb\]'"):
            TrainingLog(tmp_path, Settings("photos"), ALONE)
        TrainingLog(tmp_path, Settings(), ALONE)
    assert not list(tmp_path.iterdir())
