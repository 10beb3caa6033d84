"""Read and write whole parameters, although ZeRO keeps only a partition on each rank.

A trainable parameter has master weights in fp32, and a working copy that the model computes with.
All ranks must call the reading and writing functions for the same parameters, in the same order.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F


def whole_shape(parameter: Tensor) -> torch.Size:
    """Return the full shape of a parameter, also with ZeRO-3, where ``shape`` is empty."""
    return torch.Size(getattr(parameter, "ds_shape", parameter.shape))


def read_weight(parameter: Tensor) -> Tensor:
    """Gather a parameter from all ranks, and return a copy in the model's precision."""
    from deepspeed import zero

    with zero.GatheredParameters([parameter]):
        return parameter.detach().clone()


def read_master(parameter: Tensor) -> Tensor:
    """Gather a parameter's fp32 master weights, or its plain values if it has no master copy."""
    from deepspeed.utils import safe_get_full_fp32_param

    master: Tensor | None = safe_get_full_fp32_param(parameter)
    return read_weight(parameter) if master is None else master


def read_moment(engine: Any, parameter: Tensor, key: str) -> Tensor:
    """Gather a parameter's optimizer state ``key``, such as "exp_avg", from all ranks."""
    from deepspeed.utils import safe_get_full_optimizer_state

    state: Tensor | None = safe_get_full_optimizer_state(parameter, key)
    return engine.optimizer.state[parameter][key] if state is None else state


@torch.no_grad()
def write_weight(parameter: Tensor, values: Tensor) -> None:
    """Overwrite a parameter or buffer, and its fp32 master weights, at any ZeRO stage."""
    from deepspeed import zero
    from deepspeed.utils import safe_set_full_fp32_param, safe_set_local_fp32_param

    is_zero3 = hasattr(parameter, "ds_id")
    if not is_zero3:
        safe_set_full_fp32_param(parameter, values)
    elif parameter.requires_grad:
        # With ZeRO-3, `safe_set_full_fp32_param` fails unless the values divide evenly by ranks.
        num_ranks = torch.distributed.get_world_size()
        rank = torch.distributed.get_rank()
        padded = F.pad(values.flatten(), (0, -values.numel() % num_ranks))
        safe_set_local_fp32_param(parameter, padded.chunk(num_ranks)[rank])

    with zero.GatheredParameters([parameter], modifier_rank=0):
        parameter.copy_(values)
