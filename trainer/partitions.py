"""Read and write whole parameters, of which ZeRO keeps a partition on each rank.

A trainable parameter has master weights in fp32, and the copy with which the model computes. All
ranks must call these functions, for the same parameters in the same order.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F


def whole_shape(parameter: Tensor) -> torch.Size:
    """Return the shape of a parameter, whose own shape is empty with ZeRO-3."""
    return torch.Size(getattr(parameter, "ds_shape", parameter.shape))


def read_weight(parameter: Tensor) -> Tensor:
    """Return the values with which the model computes."""
    from deepspeed import zero

    with zero.GatheredParameters([parameter]):
        return parameter.detach().clone()


def read_master(parameter: Tensor) -> Tensor:
    """Return the master weights, or the values of a parameter or buffer that has none."""
    from deepspeed.utils import safe_get_full_fp32_param

    master: Tensor | None = safe_get_full_fp32_param(parameter)
    return read_weight(parameter) if master is None else master


def read_moment(engine: Any, parameter: Tensor, key: str) -> Tensor:
    """Return a state of the optimizer with the shape of the parameter."""
    from deepspeed.utils import safe_get_full_optimizer_state

    state: Tensor | None = safe_get_full_optimizer_state(parameter, key)
    return engine.optimizer.state[parameter][key] if state is None else state


@torch.no_grad()
def write_weight(parameter: Tensor, values: Tensor) -> None:
    """Set a parameter or buffer, and its master weights."""
    from deepspeed import zero
    from deepspeed.utils import safe_set_full_fp32_param, safe_set_local_fp32_param

    if not hasattr(parameter, "ds_id"):
        safe_set_full_fp32_param(parameter, values)
    elif parameter.requires_grad:
        # For ZeRO-3, the function above fails if the ranks do not divide the number of values.
        size, rank = torch.distributed.get_world_size(), torch.distributed.get_rank()
        padded = F.pad(values.flatten(), (0, -values.numel() % size))
        safe_set_local_fp32_param(parameter, padded.chunk(size)[rank])
    with zero.GatheredParameters([parameter], modifier_rank=0):
        parameter.copy_(values)
