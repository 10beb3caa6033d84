"""Fit a training step into the memory of a GPU, with as little recomputation as possible."""

from typing import Any

import torch

from nextscale.trainer.batch import PackTensors
from nextscale.trainer.model import Decoder
from nextscale.trainer.partitions import whole_shape

_USABLE_FRACTION = 0.9  # of the memory; the rest is lost to fragmentation
_BUCKET_BYTES = 4 * 10**9  # ZeRO's buffer for 5e8 gradients, and its copy in fp32


def layers_to_recompute(engine: Any, pack: PackTensors, has_moments: bool) -> int:
    """Try the longest pack, and return how many of the recomputed layers must remain so.

    No step changes by this. Raises torch.OutOfMemoryError if the pack does not fit.
    """
    model, device = engine.module, pack.positions.device
    if not pack.positions.is_cpu:
        torch.cuda.reset_peak_memory_stats(device)
    # The gradient of this parameter passes through all layers, and no other one is stored.
    torch.autograd.grad(model(pack).loss, model.length_gain)
    if pack.positions.is_cpu:
        return int(model.num_recomputed)
    available = torch.cuda.mem_get_info(device)[0] + torch.cuda.memory_reserved(device)
    needed = torch.cuda.max_memory_allocated(device) + _optimizer_bytes(engine, has_moments)
    if needed > available:
        raise torch.OutOfMemoryError
    spare = max(0, int(_USABLE_FRACTION * available) - needed - _BUCKET_BYTES)
    of_layer = layer_bytes(model, pack.num_tokens)
    return max(0, int(model.num_recomputed) - spare // of_layer)


def _optimizer_bytes(engine: Any, has_moments: bool) -> int:
    """Return the memory that a step needs in addition to its passes."""
    trained = [p for p in engine.module.parameters() if p.requires_grad]
    num_values = sum(whole_shape(p).numel() for p in trained)
    if engine.zero_optimization_stage() >= 2:
        num_values //= engine.world_size
    # A step adds gradients, and the first one also Adam's two moments, all in fp32.
    return 4 * num_values * (1 if has_moments else 3)


def layer_bytes(model: Decoder, num_tokens: int) -> int:
    """Return the memory of the activations that a layer keeps if it is not recomputed."""
    config = model.config
    queries, keys = (n * config.head_dim for n in (config.num_heads, config.num_kv_heads))
    # The inputs and the output of attention, and the results of the other matrix products.
    values = 2 * (queries + keys) + config.hidden_size + 2 * config.intermediate_size
    values += queries + keys if config.qk_norm else 0
    if not model.is_compiled:  # also the inputs of the products, and the result of SiLU
        values += queries + 2 * config.hidden_size + 2 * config.intermediate_size
    return num_tokens * values * model.length_gain.dtype.itemsize
