"""Runs whose output is on S3 equal those in a local folder."""

import json
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from nextscale.infra.errors import ConfigError, StorageError
from nextscale.infra.store.folders import download_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.training import remote
from nextscale.infra.training.checkpoint import newest_checkpoint, read_state
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import read_log
from nextscale.lab.reinforce.config import ReinforceConfig
from nextscale.lab.reinforce.loop import Condition, reinforce
from nextscale.trainer.export import export, local_model, read_model_metadata
from nextscale.trainer.train import train
from tests.event_files import image_steps, read_curves
from tests.processes import run_code
from tests.schedules import first_scales

pytestmark = pytest.mark.integration
ALONE = Ranks(0, 1, torch.device("cpu"))


@pytest.fixture(autouse=True)
def temporary(tmp_path, monkeypatch):
    """The temporary folder of the machine, in which a run must leave none of its files."""
    monkeypatch.setenv("NEXTSCALE_CACHE", str(tmp_path / "cache"))
    folder = tmp_path / "temporary"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    yield
    assert not list(folder.glob("nextscale-*"))


def losses(config):
    return [entry["loss"] for entry in read_log(f"{config.output}/log.jsonl")]


def checksums(config):
    return read_state(newest_checkpoint(config.output))["checksums"]


KILLED_IN_AN_UPLOAD = """
import os, signal, sys
from nextscale.infra.config import load
from nextscale.infra.training import remote
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.train import train

upload = remote.upload_files

def upload_and_die(folder, target, names):
    upload(folder, target, names)
    if target.root.endswith("step-00000004"):
        target.write("engine/of-another-rank.pt", b"")
        os.kill(os.getpid(), signal.SIGKILL)

remote.upload_files = upload_and_die
train(load(TrainConfig, sys.argv[1]))
"""


def test_a_run_that_was_killed_in_an_upload_equals_a_local_one(config, s3, write_recipe, tmp_path):
    def draw(checkpoint):
        assert read_state(checkpoint)
        return {"samples/black": np.zeros((8, 8, 3), np.uint8)}

    s3_config = replace(config, output=f"{s3}/run")
    # The script kills itself with SIGKILL (exit code -9) while it uploads the checkpoint of step 4.
    run_code(KILLED_IN_AN_UPLOAD, write_recipe(s3_config, tmp_path / "run.yaml"), exit_code=-9)
    result = train(s3_config, on_checkpoint=draw)
    # The upload of step 4 was incomplete, so the run resumes from step 2.
    assert (result.resumed_from, result.checkpoint) == (2, f"{s3}/run/checkpoints/step-00000006")

    # An uninterrupted local run has the same losses, weights and checkpoint files.
    train(config)
    assert (losses(s3_config), checksums(s3_config)) == (losses(config), checksums(config))
    files = [
        [path for path, *_ in Storage(run.output).find("checkpoints")]
        for run in (s3_config, config)
    ]
    assert files[0] == files[1]

    # The curves are equal too. Only the resumed run drew images, at steps 4 and 6.
    copy = tmp_path / "copy"
    download_files(Storage(s3_config.output), copy)
    assert {path.name for path in copy.iterdir()} == {"checkpoints", "log.jsonl", "tensorboard"}
    assert read_curves(copy)["loss/all"] == read_curves(config.output)["loss/all"]
    assert image_steps(copy) == {"samples/black": [4, 6]}


TWO_MACHINES = """
import os, sys, tempfile
from dataclasses import replace
from nextscale.infra.config import load
from nextscale.trainer import checkpoint
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.engine import process_group
from nextscale.trainer.train import train

config, rank = load(TrainConfig, sys.argv[1]), os.environ["RANK"]
tempfile.tempdir = tempfile.mkdtemp(dir=os.path.dirname(sys.argv[1]))
download, downloads = checkpoint.download_files, []

def record(source, folder, is_needed):
    download(source, folder, is_needed)
    downloads.extend(path.name for path in folder.rglob("*.pt") if path.stat().st_size)

checkpoint.download_files = record
with process_group():
    train(replace(config, steps=1))
    assert train(config).resumed_from == 1
partitions = [path for path in downloads if "zero_pp_rank_" in path]
assert partitions and all(f"zero_pp_rank_{rank}_" in path for path in partitions), downloads
"""


@pytest.mark.nightly
@pytest.mark.parametrize("zero_stage", [2, 3])
def test_each_rank_downloads_only_its_partition_and_one_rank_can_resume(
    config, s3, write_recipe, tmp_path, zero_stage
):
    config = replace(config, steps=3, zero_stage=zero_stage)
    two_rank_config = replace(config, steps=2, micro_batches=1, output=f"{s3}/run")
    # The script resumes on two ranks, and asserts that each downloads only its own partition.
    run_code(TWO_MACHINES, write_recipe(two_rank_config, tmp_path / "run.yaml"), num_ranks=2)

    # One rank adds the third step, and all losses equal those of a local run.
    assert train(replace(config, output=two_rank_config.output)).resumed_from == 2
    train(config)
    assert losses(two_rank_config) == pytest.approx(losses(config), abs=1e-4)


def test_only_one_run_writes_to_an_output(config, s3, monkeypatch):
    monkeypatch.setattr(leases, "BEAT_S", 0.1)
    # A run is refused while another run holds the output.
    refused = pytest.raises(ConfigError, match=f"another .* {s3}:")
    with remote.open_output(s3, config, ALONE), refused:
        train(replace(config, output=s3))

    # The lease of a killed run expires. A run that loses its lease in step 3 writes no further
    # checkpoint.
    monkeypatch.setattr(leases, "EXPIRY_S", 1.0)
    foreign_lease = leases.Lease("output", "someone", "another-host", 1, time.time())
    Storage(s3).write("leases/output/lease.json", foreign_lease.encode())

    def take_over(entry, _):
        if entry.step == 3:
            Storage(s3).write("leases/output/lease.json", foreign_lease.encode())

    monkeypatch.setattr(leases, "BEAT_S", 60.0)
    with pytest.raises(StorageError, match=r"lost .*lease"):
        train(replace(config, output=s3), take_over)
    assert Storage(s3).names("checkpoints") == ["step-00000002"]

    # An output in a missing bucket is reported.
    with pytest.raises(ConfigError, match="access `s3://no-such-bucket/run`"):
        train(replace(config, output="s3://no-such-bucket/run"))


def test_models_are_exported_to_the_store_and_trained_from_there(config, s3, tmp_path):
    checkpoint = train(replace(config, steps=2, output=f"{s3}/run", zero_stage=0)).checkpoint

    # Paths that are not a checkpoint, not accessible or not a model are reported.
    with pytest.raises(ConfigError, match=f"{s3}/run .* {checkpoint}$"):
        export(f"{s3}/run", tmp_path / "model")
    with pytest.raises(ConfigError, match=r"no-such-bucket/run .* step-"):
        export("s3://no-such-bucket/run", tmp_path / "model")
    with pytest.raises(ConfigError, match="access `s3://no-such-bucket/model`"):
        export(checkpoint, "s3://no-such-bucket/model")
    with pytest.raises(ConfigError, match=r"s3://no-such-bucket/model .*config\.json"):
        local_model("s3://no-such-bucket/model")
    with pytest.raises(ConfigError, match=r"config\.json.*model export"):
        local_model(checkpoint)

    # Exports to S3 and to a local folder give the same run. S3 has the files of a killed export.
    for name in (".config.json.writing", "model-00001-of-00002.safetensors"):
        Storage(s3).write(f"model/{name}", b"")
    runs = []
    for number, folder in enumerate((f"{s3}/model", str(tmp_path / "model"))):
        export(checkpoint, folder)
        assert Storage(folder).names() == [
            "README.md",
            "config.json",
            "model.safetensors",
            "provenance.json",
        ]
        with pytest.raises(ConfigError, match=r"already .* model"):
            export(checkpoint, folder)
        runs += [
            replace(config, steps=1, initialise_from=folder, output=f"{config.output}{number}")
        ]
        train(runs[-1])
    assert checksums(runs[0]) == checksums(runs[1])

    # Reinforcement learning also reads its model from S3, and resumes there.
    settings = ReinforceConfig(
        model=f"{s3}/model", output=f"{s3}/rewards", steps=1, micro_batches=1, trained_scales=2
    )

    # The reward is the share of codes below 10.
    def rate(groups):
        return [{"small": (group.codes < 10).mean(axis=1)} for group in groups]

    for steps in (1, 2):
        # The arguments are one empty prompt, a schedule, the weights of the rewards, and their
        # function.
        arguments = [Condition([])], first_scales(7, 3), {"small": 1.0}, rate
        model = reinforce(replace(settings, steps=steps), *arguments)
        assert model == f"{s3}/rewards/model-{steps:08d}"
    assert read_model_metadata(local_model(model)).step == 2
    assert json.loads(Path(local_model(model), "later_scales/config.json").read_text())["step"] == 2
    assert len(read_log(f"{s3}/rewards/log.jsonl")) == 2
