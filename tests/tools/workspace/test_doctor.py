"""`nextscale doctor` finds each problem, and states a fix."""

import os
from pathlib import Path

import pytest
from huggingface_hub import constants

from nextscale.infra.errors import ConfigError
from nextscale.infra.installation import install_command
from nextscale.infra.networks import memory
from nextscale.infra.store.storage import Storage
from nextscale.tools.commands.cli import main
from nextscale.tools.workspace import doctor


@pytest.mark.usefixtures("ray_session")
def test_a_problem_does_not_hide_the_other_checks(photos, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(doctor, "MIN_DISK_GB", 0)
    monkeypatch.setattr(doctor, "MIN_MEMORY_GB", 0)
    recipe = "dataset: d\nworkspace: a/b\nsources: [{name: s, kind: folder, path: %s}]"
    Path("good.yaml").write_text(recipe % photos)
    Path("bad.yaml").write_text(recipe % "nowhere")

    # The GPUs of the session are only numbers, which is the only problem.
    assert main(["doctor", "good.yaml", "--ray", "auto"]) == 1
    [problem] = (line for line in capsys.readouterr().out.splitlines() if "PROBLEM" in line)
    assert "Ray has reserved a GPU on the node" in problem

    # A valid recipe passes. The last line reports the CPUs and the GPUs of the cluster.
    monkeypatch.setattr(doctor, "_try_gpu", lambda: "H100 works")
    assert main(["doctor", "good.yaml", "--ray", "auto"]) == 0
    assert "4 CPUs and 2 GPUs; 1 node: H100 works" in capsys.readouterr().out.splitlines()[-1]

    # A missing source is a problem, but the cluster is still checked after it.
    assert main(["doctor", "bad.yaml"]) == 1
    *_, problem_line, last_line = capsys.readouterr().out.splitlines()
    assert problem_line.startswith("PROBLEM  recipe")
    assert "nowhere" in problem_line
    assert last_line.startswith("ok       cluster")

    # The checks leave no files in the workspace.
    assert os.listdir("a/b") == []


def test_a_missing_package_is_reported_for_every_extra_that_needs_it(monkeypatch):
    # Every package appears to be installed, except torchvision.
    monkeypatch.setattr(doctor, "_has", lambda name: name != "torchvision")
    # The report is "<installed extras>. For the others: <install command>".
    installed, _, advice = doctor.check_extras().partition(". ")
    assert installed.startswith("query, curate, train")
    assert advice.endswith(install_command("models", "tokenize", "lab", "diffusion"))


def test_a_gpu_that_pytorch_cannot_use_is_reported(tmp_path, monkeypatch):
    # A fake `nvidia-smi` lists one GPU, while PyTorch finds none.
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\necho 'GPU 0: NVIDIA H100'\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    with pytest.raises(ConfigError, match="lists a GPU, but PyTorch"):
        doctor.check_devices()


def test_the_memory_check_uses_the_limit_of_the_container(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "MEMORY_LIMIT", tmp_path / "memory.max")
    memory.MEMORY_LIMIT.write_text("2000000000\n")
    with pytest.raises(ConfigError, match=r"^2\.0 GB are less"):
        doctor.check_memory()


def test_the_error_for_a_full_disk_names_the_setting_to_change(tmp_path, monkeypatch):
    # No disk has a billion GB of free space.
    monkeypatch.setattr(doctor, "MIN_DISK_GB", 10**9)
    with pytest.raises(ConfigError, match="set HF_HOME to another disk"):
        doctor.check_disk(Storage(str(tmp_path)))


def test_a_store_must_refuse_to_create_a_file_twice(s3, monkeypatch):
    storage = Storage(f"{s3}/workspace")
    assert "supports leases" in doctor.check_store(storage)
    # This simulates a store that overwrites an existing file instead of refusing.
    monkeypatch.setattr(Storage, "create", Storage.write)
    with pytest.raises(ConfigError, match="ignores conditional writes"):
        doctor.check_store(storage)
    assert storage.find() == []
