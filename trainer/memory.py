"""Fit a training step into the memory of a GPU, with as little recomputation as possible."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import product
from typing import Any, NamedTuple

import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.memory import is_out_of_gpu_memory, is_out_of_memory
from nextscale.infra.training.distributed import Ranks
from nextscale.packing.tensors import PackTensors
from nextscale.trainer.config import LoopConfig
from nextscale.trainer.engine import for_device
from nextscale.trainer.model import Decoder
from nextscale.trainer.partitions import whole_shape

_USABLE_FRACTION = 0.9  # The rest of the memory is lost to fragmentation.
_BUCKET_BYTES = 4 * 10**9  # ZeRO's buffer for 5e8 gradients, and its copy in fp32.
_FP32_BYTES = 4
_VALUE_BYTES = {"bf16": 2, "fp32": _FP32_BYTES}
_GATHERED_VALUES = 10**9  # ZeRO-3 keeps at most this many weights of other ranks.
_SUGGESTED_LENGTHS = (8192, 4096)  # Shorter packs save little memory.


class MemoryPlan(NamedTuple):
    """How a step fits into the memory of a device."""

    num_recomputed: int  # Number of layers that need activation checkpointing.
    peak_bytes: int  # The predicted peak of allocated memory, or 0 on a CPU.


def plan_memory(engine: Any, pack: PackTensors, has_moments: bool) -> MemoryPlan:
    """Measure the memory of a trial pass, and plan how many layers need activation checkpointing.

    The trial changes neither weights nor gradients. The plan has at most the model's current
    ``num_recomputed`` layers, and on a CPU exactly that number.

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
        return MemoryPlan(model.num_recomputed, peak_bytes=0)

    free_bytes, _ = torch.cuda.mem_get_info(device)
    available = free_bytes + torch.cuda.memory_reserved(device)
    needed = torch.cuda.max_memory_allocated(device)
    partition = _partition_bytes(model, engine.zero_optimization_stage(), engine.world_size)
    # A step adds gradients, and the first one also Adam's two moments.
    needed += partition if has_moments else 3 * partition
    if needed > available:
        raise torch.OutOfMemoryError

    # The buckets are only a reserve. On a large GPU, the peak is in the loss, before they exist.
    spare = max(0, int(_USABLE_FRACTION * available) - needed - _BUCKET_BYTES)
    per_layer = layer_bytes(model, pack.num_tokens)
    num_stored = min(model.num_recomputed, spare // per_layer)
    return MemoryPlan(model.num_recomputed - num_stored, needed + num_stored * per_layer)


def _count_values(parameters: Iterable[torch.nn.Parameter]) -> int:
    return sum(whole_shape(parameter).numel() for parameter in parameters)


def _partition_bytes(model: Decoder, zero_stage: int, num_ranks: int) -> int:
    """Return a rank's bytes for one fp32 value per trained weight, such as the gradients."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    num_partitions = num_ranks if zero_stage >= 2 else 1
    return _FP32_BYTES * _count_values(trained) // num_partitions


def layer_bytes(model: Decoder, num_tokens: int) -> int:
    """Return the bytes of the activations that one layer keeps if it is not recomputed."""
    return num_tokens * _layer_values(model) * model.length_gain.dtype.itemsize


def _layer_values(model: Decoder) -> int:
    """Return how many values per token one layer keeps if it is not recomputed."""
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
    return values_per_token


@contextmanager
def explain_out_of_memory(
    model: Decoder, config: LoopConfig, ranks: Ranks, num_tokens: int
) -> Iterator[None]:
    """Convert a lack of device memory to a ConfigError that names settings which fit.

    ``num_tokens`` is the length of the longest pack. If the model clearly cannot fit, the block
    does not start, because DeepSpeed would first copy all weights to the host.
    """
    config = for_device(config, ranks.device)
    try:
        if ranks.device.type == "cuda" and _min_bytes(model, config, ranks.size) > _capacity(ranks):
            raise torch.OutOfMemoryError
        yield
    except (MemoryError, RuntimeError) as error:
        # The settings for a GPU would not help if the host's memory has run out.
        is_device_full = is_out_of_gpu_memory if ranks.device.type == "cuda" else is_out_of_memory
        if not is_device_full(error):
            raise
        num_parameters = _count_values(model.parameters())
        raise ConfigError(
            f"training {num_parameters / 1e6:,.0f} million parameters on packs of {num_tokens:,} "
            "tokens does not fit into the memory of the device: "
            f"{_suggest_settings(model, config, ranks, num_tokens)}"
        ) from None


def _capacity(ranks: Ranks) -> int:
    """Return the memory of this rank's GPU in bytes."""
    return int(torch.cuda.get_device_properties(ranks.device).total_memory)


def _min_bytes(model: Decoder, config: LoopConfig, num_ranks: int) -> int:
    """Return a lower bound of a rank's memory: the weights, the gradients and Adam's moments."""
    num_values = _count_values(model.parameters())
    weights = _VALUE_BYTES[config.precision] * num_values
    if config.zero_stage == 3:
        weights //= num_ranks
    if config.trainable != "all":
        return weights
    return weights + 3 * _FP32_BYTES * num_values // num_ranks


def _suggest_settings(model: Decoder, config: LoopConfig, ranks: Ranks, num_tokens: int) -> str:
    """Return advice that fits by `_estimate_bytes`, with as few additional GPUs as possible."""
    if ranks.device.type != "cuda":
        return "lower tokens_per_pack, or use a smaller model"

    usable = _USABLE_FRACTION * _capacity(ranks)
    rank_counts = [ranks.size * factor for factor in (1, 2, 4, 8, 16, 32, 64)]
    lengths = [num_tokens, *(length for length in _SUGGESTED_LENGTHS if length < num_tokens)]
    stages = range(config.zero_stage, 4)
    for num_ranks, length, stage in product(rank_counts, lengths, stages):
        if _estimate_bytes(model, config.precision, stage, num_ranks, length) > usable:
            continue
        changes = []
        if num_ranks != ranks.size:
            changes.append(f"{num_ranks} GPUs")
        if stage != config.zero_stage:
            changes.append(f"`zero_stage: {stage}`")
        if length != num_tokens:
            changes.append(f"packs with `tokens_per_pack: {length}`")
        if config.recompute is False:
            changes.append("`recompute: auto`")
        if not changes:
            return "set `recompute: true`, stop other programs on the GPU, or lower tokens_per_pack"
        return f"use {' and '.join(changes)}, or a smaller model"
    return "use a smaller model, or GPUs with more memory"


def _estimate_bytes(
    model: Decoder, precision: str, zero_stage: int, num_ranks: int, num_tokens: int
) -> int:
    """Estimate a rank's peak without a trial pass, generously, if all layers are recomputed."""
    value_bytes = _VALUE_BYTES[precision]
    weights = value_bytes * _count_values(model.parameters())
    if zero_stage == 3:
        weights = weights // num_ranks + min(weights, value_bytes * _GATHERED_VALUES)
    # These are the master weights, the gradients and Adam's two moments.
    optimizer = 4 * _partition_bytes(model, zero_stage, num_ranks)
    # The loss has a padded copy of the head, its gradient, and two more versions of it in fp32.
    loss = 2 * (value_bytes + _FP32_BYTES) * _count_values(model.lm_head.parameters())
    layer_inputs = model.config.hidden_size * len(model.layers)
    activations = value_bytes * num_tokens * (layer_inputs + 2 * _layer_values(model))
    return weights + optimizer + loss + activations + _BUCKET_BYTES
