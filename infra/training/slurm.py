"""Convert the environment variables of Slurm's ``srun`` to the ones that torchrun would set.

``nextscale train`` does this, so PyTorch, DeepSpeed and our own code only read torchrun's names.

Source: "Output environment variables" in https://slurm.schedmd.com/srun.html
"""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

_PORTS = range(20_000, 30_000)  # Linux gives higher ports to outgoing connections.


@contextmanager
def tasks_as_ranks() -> Iterator[None]:
    """Set torchrun's environment variables during the block, if ``srun`` started this process.

    Only commands may call this, because a Ray worker can also be an ``srun`` task but trains alone.
    """
    # A terminal means an interactive `srun --pty` shell, in which only one task runs the command.
    added = {} if os.isatty(0) else rank_variables(os.environ)
    previous_values = {name: os.environ[name] for name in added if name in os.environ}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            del os.environ[name]
        os.environ.update(previous_values)


def rank_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Derive torchrun's variables from Slurm's. Returns {} unless ``srun`` has several tasks."""
    # SLURM_NTASKS would be wrong, because `sbatch` scripts and `salloc` shells also have it.
    num_tasks = int(environment.get("SLURM_STEP_NUM_TASKS", 1))
    # With `srun torchrun`, the variables are already set.
    if num_tasks == 1 or "RANK" in environment:
        return {}

    # Containers lack `scontrol`, so a node list such as gpu[007-009,012],gpu-b1 is parsed here.
    # Each bracket is replaced by its first number.
    nodes = re.sub(r"\[(\d+)[^]]*]", r"\1", environment["SLURM_STEP_NODELIST"])
    first_node = nodes.partition(",")[0]

    # Jobs and steps that share a node need different ports.
    step_hash = int(environment["SLURM_JOB_ID"]) * 101 + int(environment["SLURM_STEP_ID"])
    port = _PORTS[step_hash % len(_PORTS)]

    # With --gpus-per-task, a task sees only its own GPU.
    has_one_gpu = re.fullmatch("[^,]+", environment.get("CUDA_VISIBLE_DEVICES", ""))
    return {
        "RANK": environment["SLURM_PROCID"],
        "WORLD_SIZE": str(num_tasks),
        "LOCAL_RANK": "0" if has_one_gpu else environment["SLURM_LOCALID"],
        "MASTER_ADDR": environment.get("MASTER_ADDR", first_node),
        "MASTER_PORT": environment.get("MASTER_PORT", str(port)),
    }
