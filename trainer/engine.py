"""Set up DeepSpeed for the decoder: the process group, the weights and the engine.

The decoder is created on the device `meta`, and `prepare_model` creates its tensors one at a time.
With ZeRO-3, the parameters are then empty, so use `partitions.whole_shape` for their shapes.
DeepSpeed is imported lazily.
"""

import logging
import math
import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.devices import choose_dtype
from nextscale.infra.training.distributed import Ranks, join_ranks
from nextscale.trainer.config import LoopConfig, TrainConfig
from nextscale.trainer.model import NEW_PARTS, Decoder, Weights
from nextscale.trainer.muon import MuonAndAdamW, muon_matrices, update_matrices
from nextscale.trainer.partitions import whole_shape


@contextmanager
def process_group(num_threads: int | None = None) -> Iterator[Ranks]:
    """Join the launcher's processes, or form a group of one, and set up DeepSpeed for them.

    See `join_ranks` for ``num_threads``.
    """
    if not torch.cuda.is_available():
        # Otherwise, DeepSpeed warns that it has to guess the accelerator.
        os.environ.setdefault("DS_ACCELERATOR", "cpu")
    # In every step of ZeRO-3, DeepSpeed 0.20 calls functions that torch 2.14 has renamed.
    warnings.filterwarnings("ignore", ".*(all_gather_into|reduce_scatter)_tensor", FutureWarning)
    import deepspeed

    # This must follow the import, which sets the level of DeepSpeed's logger.
    for name in ("DeepSpeed", "torch.utils.cpp_extension", "torch._higher_order_ops.wrap"):
        logging.getLogger(name).setLevel(logging.ERROR)
    # On CPUs, DeepSpeed would compile a shared-memory all-reduce at its first start (25 s, and it
    # needs a compiler). Without compatible extensions, it uses gloo.
    deepspeed.ops.__compatible_ops__ = {}

    creates_group = not torch.distributed.is_initialized()
    original_linear = nn.functional.linear
    with _local_rank(), join_ranks(num_threads=num_threads) as ranks:
        backend = torch.distributed.get_backend()
        deepspeed.init_distributed(dist_backend=backend, verbose=False)
        try:
            yield ranks
        finally:
            nn.functional.linear = original_linear  # ZeRO-3 replaces it for the whole process.
            if creates_group:  # DeepSpeed also stores the group, so its own function must end it.
                deepspeed.comm.destroy_process_group()


@contextmanager
def _local_rank() -> Iterator[None]:
    """Temporarily set LOCAL_RANK, which DeepSpeed reads even without a launcher.

    If the variable stayed set, accelerate would later look for the launcher's other variables.
    """
    was_unset = "LOCAL_RANK" not in os.environ
    os.environ.setdefault("LOCAL_RANK", "0")
    try:
        yield
    finally:
        if was_unset:
            del os.environ["LOCAL_RANK"]


def for_device[Config: LoopConfig](config: Config, device: torch.device) -> Config:
    """Resolve the precision "auto" for a device, and raise the ZeRO stage to 2 or more for bf16.

    Raises ConfigError for bf16 on a GPU that does not support it.
    """
    is_gpu = device.type == "cuda"
    is_bf16_gpu = is_gpu and choose_dtype("auto", str(device)) == torch.bfloat16
    if config.precision == "bf16" and is_gpu and not is_bf16_gpu:
        raise ConfigError(
            f"precision is bf16, which {torch.cuda.get_device_name(device)} does not support: "
            "set it to auto or fp32"
        )
    if config.precision == "fp32" or (config.precision == "auto" and not is_bf16_gpu):
        return replace(config, precision="fp32")
    # Stages 0 and 1 accumulate gradients in bf16, whose error grows with each micro-batch.
    return replace(config, precision="bf16", zero_stage=3 if config.zero_stage == 3 else 2)


def prepare_model(
    model: Decoder, weights: Weights, config: LoopConfig, device: torch.device
) -> None:
    """Create a model's tensors on a device, and set up recomputation and compilation.

    The host holds one tensor at a time. With ZeRO-3, the device only keeps its partition of each.
    All ranks must call this.

    Args:
        model: A decoder on the device `meta`, which is changed in place.
        weights: Readers for the initial tensors. All other tensors are initialised from scratch.
        config: The settings with the precision, the ZeRO stage, ``recompute`` and ``compile``.
        device: This rank's device.
    """
    from deepspeed import zero

    config = for_device(config, device)
    dtype = torch.bfloat16 if config.precision == "bf16" else torch.float32

    def partition(parameter: nn.Parameter) -> None:
        zero.Init(module=nn.ParameterList([parameter]), dtype=dtype)

    model.materialize(weights, device, dtype, partition if config.zero_stage == 3 else None)

    is_gpu = device.type != "cpu"
    if config.recompute is True or (config.recompute == "auto" and is_gpu):
        model.num_recomputed = len(model.layers)
    compile_mode = config.compile if isinstance(config, TrainConfig) else False
    if compile_mode is True or (compile_mode == "auto" and is_gpu and config.zero_stage < 3):
        model.compile_layers()


def build_engine(
    model: Decoder, config: LoopConfig, device: torch.device, *, universal: bool = False
) -> Any:
    """Return the DeepSpeed engine: ZeRO, the optimizer and gradient clipping.

    The learning rate is 0 until `set_learning_rate` is called.

    Args:
        model: The decoder. With ``trainable: new``, its language model is frozen in place.
        config: The settings of the optimizer, the precision and ZeRO.
        device: This rank's device.
        universal: Whether the engine will load a checkpoint from a different number of ranks.
    """
    import deepspeed

    config = for_device(config, device)
    if config.trainable == "new":
        train_new_parts(model)

    # This builds on PyTorch's AdamW, because DeepSpeed's CPU Adam first compiles for over a minute.
    optimizer = MuonAndAdamW(
        _parameter_groups(model, config), lr=0.0, betas=config.betas, fused=True
    )
    options = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": config.micro_batches,
        "gradient_clipping": config.gradient_clip,
        "zero_optimization": {"stage": config.zero_stage},
        "zero_allow_untested_optimizer": True,  # DeepSpeed does not know our subclass of AdamW.
        "bf16": {"enabled": config.precision == "bf16"},
        # Sums in bf16 would depend on the numbers of micro-batches and ranks.
        "data_types": {"grad_accum_dtype": "fp32"},
        "communication_data_type": "fp32",
        "checkpoint": {"load_universal": universal},
        "steps_per_print": 10**9,  # The loop writes its own log.
    }
    engine, *_ = deepspeed.initialize(model=model.to(device), optimizer=optimizer, config=options)
    return engine


def _parameter_groups(model: Decoder, config: LoopConfig) -> list[dict[str, Any]]:
    """Return three optimizer groups: Muon, AdamW with weight decay, and AdamW without it."""
    matrices = muon_matrices(model) if config.optimizer == "muon" else []
    muon_parameters = set(matrices)
    # Weight decay would also change the frozen text rows in these tables.
    partly_frozen = set(extended_tables(model)) if config.trainable == "new" else set()

    decayed = []
    undecayed = []
    for parameter in model.parameters():
        if not parameter.requires_grad or parameter in muon_parameters:
            continue
        is_vector = len(whole_shape(parameter)) == 1
        if is_vector or parameter in partly_frozen:
            undecayed.append(parameter)
        else:
            decayed.append(parameter)

    return [
        # Muon comes first, because ZeRO-1 and 2 can only gather the first group's optimizer states.
        {"params": matrices, "weight_decay": config.weight_decay, "is_muon": True},
        {"params": decayed, "weight_decay": config.weight_decay, "is_muon": False},
        {"params": undecayed, "weight_decay": 0.0, "is_muon": False},
    ]


def set_learning_rate(engine: Any, rate: float) -> None:
    """Set the learning rate of the next step."""
    for group in engine.optimizer.param_groups:
        group["lr"] = rate


def finish_pass(engine: Any) -> Tensor | float:
    """Finish a micro-batch after its backward pass, and update the weights if it ends a step.

    This does not wait for the device to complete the update.

    Returns:
        The gradient norm before clipping, or 0 if the step has further micro-batches. If the norm
        is not finite, the run must stop: ZeRO has skipped the step, and without ZeRO, the weights
        are NaN.
    """
    if not engine.is_gradient_accumulation_boundary():
        engine.step()
        return 0.0

    norm: Tensor | float
    if engine.zero_optimization_stage():
        engine.step()
        if engine.optimizer.overflow:  # ZeRO-3 would still report the previous step's norm.
            return math.inf
        norm = engine.get_global_grad_norm()
    else:
        gradients = [
            parameter.grad for parameter in engine.parameters() if parameter.grad is not None
        ]
        norm = nn.utils.get_total_norm(gradients)
        engine.step()
    # If the optimizer is Muon, it updates the weight matrices after DeepSpeed's step.
    update_matrices(engine)
    return norm


def train_new_parts(model: Decoder) -> None:
    """Freeze the language model, for the alignment stage. Call this before creating the optimizer.

    The connector, the rows of ``<boi>``, ``<eoi>`` and the codes in both embeddings (paper, section
    3.2.2, joint strategy), and the visual, scale and length embeddings remain trainable.
    """
    # The embedding tables have both text rows and new rows, so a hook freezes their text rows.
    tables = extended_tables(model)
    for name, parameter in model.named_parameters():
        is_new = name.startswith(NEW_PARTS)
        parameter.requires_grad_(is_new or any(parameter is table for table in tables))

    num_text_rows = model.rows.text_size

    def clear_text_rows(gradient: Tensor) -> Tensor:
        gradient[:num_text_rows] = 0
        return gradient

    for table in tables:
        table.register_hook(clear_text_rows)  # type: ignore[no-untyped-call]


def extended_tables(model: Decoder) -> tuple[Tensor, Tensor]:
    """Return the input embeddings and the output head, which have text rows and new rows."""
    return model.embed_tokens.weight, model.lm_head.weight
