"""Give the tasks of ``srun`` the variables of torchrun, which PyTorch and DeepSpeed read.

Source: "Output environment variables" in https://slurm.schedmd.com/srun.html
"""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

_PORTS = range(20_000, 30_000)  # below those that Linux gives to outgoing connections


@contextmanager
def tasks_as_ranks() -> Iterator[None]:
    """Make this task of ``srun`` a rank of a training while the block runs.

    Only commands may do this: a worker of Ray is also a task of ``srun``, but trains alone.
    """
    # With a terminal, this is a command in the shell of `srun --pty`, which only one task has.
    added = {} if os.isatty(0) else rank_variables(os.environ)
    before = {name: os.environ[name] for name in added if name in os.environ}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            del os.environ[name]
        os.environ.update(before)


def rank_variables(given: Mapping[str, str]) -> dict[str, str]:
    """Return torchrun's variables for one of several tasks, and nothing for other processes."""
    # Not SLURM_NTASKS, which the script of `sbatch` and the shell of `salloc` also have.
    num_tasks = int(given.get("SLURM_STEP_NUM_TASKS", 1))
    if num_tasks == 1 or "RANK" in given:  # `srun torchrun` has set them
        return {}
    # The first of a list such as gpu[007-009,012],gpu-b1. Containers do not have `scontrol`.
    first_node = re.sub(r"\[(\d+)[^]]*]", r"\1", given["SLURM_STEP_NODELIST"]).partition(",")[0]
    # Jobs and steps that share a node need different ports.
    port = _PORTS[(int(given["SLURM_JOB_ID"]) * 101 + int(given["SLURM_STEP_ID"])) % len(_PORTS)]
    # With --gpus-per-task, a task sees only its own GPU.
    has_one_gpu = re.fullmatch("[^,]+", given.get("CUDA_VISIBLE_DEVICES", ""))
    return {
        "RANK": given["SLURM_PROCID"],
        "WORLD_SIZE": str(num_tasks),
        "LOCAL_RANK": "0" if has_one_gpu else given["SLURM_LOCALID"],
        "MASTER_ADDR": given.get("MASTER_ADDR", first_node),
        "MASTER_PORT": given.get("MASTER_PORT", str(port)),
    }
