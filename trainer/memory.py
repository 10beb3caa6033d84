"""Fit a training step into the memory of a GPU, with as little recomputation as possible."""

from typing import Any

import torch

from nextscale.trainer.batch import PackTensors
from nextscale.trainer.model import Decoder
from nextscale.trainer.partitions import whole_shape

_USABLE_FRACTION = 0.9  # The rest of the memory is lost to fragmentation.
_BUCKET_BYTES = 4 * 10**9  # ZeRO's buffer for 5e8 gradients, and its copy in fp32.
_FP32_BYTES = 4


def layers_to_recompute(engine: Any, pack: PackTensors, has_moments: bool) -> int:
    """Measure the memory of a trial pass, and return how many layers need activation checkpointing.

    The trial changes neither weights nor gradients. The result is at most the model's current
    ``num_recomputed``, and on a CPU it is exactly that.

    Args:
        engine: The DeepSpeed engine.
        pack: The longest pack, on the model's device.
        has_moments: Whether the optimizer has already allocated Adam's moments.

    Raises:
        torch.OutOfMemoryError: A step with this pack does not fit.
    """
    model = engine.module
    device = pack.positions.device
    if not pack.positions.is_cpu:
        torch.cuda.reset_peak_memory_stats(device)
    # The pass only runs to measure its peak memory. `length_gain` is a scalar at the model's input,
    # so its gradient needs a backward pass through all layers, but stores no other gradient.
    torch.autograd.grad(model(pack).loss, model.length_gain)
    if pack.positions.is_cpu:
        return int(model.num_recomputed)

    free_bytes, _ = torch.cuda.mem_get_info(device)
    available = free_bytes + torch.cuda.memory_reserved(device)
    needed = torch.cuda.max_memory_allocated(device)
    needed += _optimizer_bytes(engine, has_moments=has_moments)
    if needed > available:
        raise torch.OutOfMemoryError

    spare = max(0, int(_USABLE_FRACTION * available) - needed - _BUCKET_BYTES)
    num_storable_layers = spare // layer_bytes(model, pack.num_tokens)
    return max(0, int(model.num_recomputed) - num_storable_layers)


def _optimizer_bytes(engine: Any, *, has_moments: bool) -> int:
    """Return the bytes per rank that a step still has to allocate for gradients and moments."""
    trained = [parameter for parameter in engine.module.parameters() if parameter.requires_grad]
    num_values = sum(whole_shape(parameter).numel() for parameter in trained)
    if engine.zero_optimization_stage() >= 2:
        num_values //= engine.world_size
    # A step adds gradients, and the first one also Adam's two moments, all in fp32.
    num_buffers = 1 if has_moments else 3
    return _FP32_BYTES * num_values * num_buffers


def layer_bytes(model: Decoder, num_tokens: int) -> int:
    """Return the bytes of the activations that one layer keeps if it is not recomputed."""
    config = model.config
    query_width = config.num_heads * config.head_dim
    key_width = config.num_kv_heads * config.head_dim

    # A layer keeps the inputs and the output of attention, and the other matrix products.
    values_per_token = 2 * (query_width + key_width)
    values_per_token += config.hidden_size + 2 * config.intermediate_size
    if config.qk_norm:
        values_per_token += query_width + key_width
    if not model.is_compiled:  # Eager mode also keeps the products' inputs and SiLU's result.
        values_per_token += query_width + 2 * config.hidden_size + 2 * config.intermediate_size
    return num_tokens * values_per_token * model.length_gain.dtype.itemsize
