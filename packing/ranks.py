"""Find this process's rank, and its worker of a `DataLoader`."""

import os
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING or find_spec("torch"):
    import torch
else:  # Without PyTorch, there is no process group and no loader.
    torch = None


def get_worker_info() -> Any:
    """Return PyTorch's description of this loader worker, or None outside of a worker."""
    return None if torch is None else torch.utils.data.get_worker_info()


def find_worker() -> tuple[int, int]:
    """Return this loader worker's id and the number of workers, or (0, 1) outside of a worker."""
    worker = get_worker_info()
    return (0, 1) if worker is None else (worker.id, worker.num_workers)


def has_process_group() -> bool:
    """Return whether ``torch.distributed`` has been initialised."""
    if torch is None:
        return False
    return torch.distributed.is_available() and torch.distributed.is_initialized()


def find_rank(rank: int | None, num_ranks: int | None) -> tuple[int, int]:
    """Return the given rank and number of ranks, or else those of PyTorch. Raises ValueError."""
    if rank is not None and num_ranks is not None:
        return rank, num_ranks
    if rank is not None or num_ranks is not None:
        raise ValueError(f"rank is {rank} and num_ranks is {num_ranks}: set both or neither")
    if has_process_group():
        return torch.distributed.get_rank(), torch.distributed.get_world_size()

    # The launchers of PyTorch, Slurm and Open MPI set these variables.
    for name in ("WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_SIZE"):
        if os.environ.get(name, "1") not in ("", "1"):
            raise ValueError(
                f"{name} is {os.environ[name]}, but the rank is unknown: create the stream after "
                "`torch.distributed.init_process_group`, or set `rank` and `num_ranks`"
            )
    return 0, 1
