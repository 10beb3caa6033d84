"""The tasks of `srun` become ranks, and no other process of a Slurm job does."""

import os

import pytest

from nextscale.infra.training.slurm import rank_variables, tasks_as_ranks

SCRIPT = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "16", "SLURM_PROCID": "0", "SLURM_LOCALID": "0"}
TASK = SCRIPT | {"SLURM_STEP_NUM_TASKS": "16", "SLURM_STEP_ID": "0", "SLURM_STEP_NODELIST": "a,b"}
TASK |= {"SLURM_PROCID": "11", "SLURM_LOCALID": "3"}


@pytest.mark.parametrize(
    "given", [{}, SCRIPT, TASK | {"SLURM_STEP_NUM_TASKS": "1"}, TASK | {"RANK": "5"}]
)
def test_scripts_single_tasks_and_processes_of_torchrun_are_unchanged(given):
    assert rank_variables(given) == {}


@pytest.mark.parametrize(
    ("nodes", "first"),
    [("a,b", "a"), ("gpu[007-009,012],b", "gpu007"), ("r[1,3]n[02-04]-ib,c[1-2]", "r1n02-ib")],
)
def test_the_ranks_meet_on_the_first_node(nodes, first):
    assert rank_variables(TASK | {"SLURM_STEP_NODELIST": nodes})["MASTER_ADDR"] == first


def test_each_step_has_its_own_port_unless_one_is_given():
    # Another step or job gets another port, but another task of the same step does not.
    changes = {}, {"SLURM_STEP_ID": "1"}, {"SLURM_JOB_ID": "8"}, {"SLURM_PROCID": "0"}
    assert len({rank_variables(TASK | change)["MASTER_PORT"] for change in changes}) == 3
    explicit_address = {"MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "1234"}
    assert rank_variables(TASK | explicit_address).items() >= explicit_address.items()


@pytest.mark.parametrize(("visible", "index"), [("0,1,2,3", "3"), ("3", "0"), ("GPU-8f6c", "0")])
def test_a_task_uses_a_gpu_that_it_sees(visible, index):
    """The task has the local id 3, but uses the index 0 if it sees only one GPU."""
    assert rank_variables(TASK | {"CUDA_VISIBLE_DEVICES": visible})["LOCAL_RANK"] == index


@pytest.mark.parametrize(("is_terminal", "rank"), [(False, "11"), (True, None)])
def test_variables_are_set_only_in_the_block_and_not_in_a_shell(monkeypatch, is_terminal, rank):
    """The task has the Slurm rank 11. If it runs in a terminal, it is a shell and gets no rank."""
    for name, value in (TASK | {"MASTER_PORT": "1234"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(os, "isatty", lambda _: is_terminal)
    before = dict(os.environ)
    with tasks_as_ranks():
        assert os.environ.get("RANK") == rank
    assert os.environ == before
