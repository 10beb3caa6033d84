"""DeepSpeed for the decoder: its process group and its engine. DeepSpeed is imported lazily."""

import logging
import math
import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from nextscale.infra.training.distributed import Ranks, join_ranks
from nextscale.trainer.config import LoopConfig, TrainConfig
from nextscale.trainer.model import NEW_PARTS, Decoder, Weights
from nextscale.trainer.muon import MuonAndAdamW, muon_matrices, update_matrices
from nextscale.trainer.partitions import whole_shape

_Config = TypeVar("_Config", bound=LoopConfig)


@contextmanager
def process_group() -> Iterator[Ranks]:
    """Join the launcher's processes, or form a group of one, and set up DeepSpeed for them."""
    if not torch.cuda.is_available():
        os.environ.setdefault("DS_ACCELERATOR", "cpu")  # or DeepSpeed warns that it guesses
    # In every step of ZeRO-3, DeepSpeed 0.19 calls functions that torch 2.14 has renamed.
    warnings.filterwarnings("ignore", ".*(all_gather_into|reduce_scatter)_tensor", FutureWarning)
    import deepspeed

    # After the import, which sets the level of its own logger.
    for name in ("DeepSpeed", "torch.utils.cpp_extension", "torch._higher_order_ops.wrap"):
        logging.getLogger(name).setLevel(logging.ERROR)
    # On CPUs, DeepSpeed would compile a shared-memory all-reduce at its first start (25 s, and it
    # needs a compiler). Without compatible extensions, it uses gloo.
    deepspeed.ops.__compatible_ops__ = {}
    is_new, linear = not torch.distributed.is_initialized(), nn.functional.linear
    with _local_rank(), join_ranks() as ranks:
        backend = torch.distributed.get_backend()
        deepspeed.init_distributed(dist_backend=backend, verbose=False)
        try:
            yield ranks
        finally:
            nn.functional.linear = linear  # ZeRO-3 replaces it for the whole process
            if is_new:  # DeepSpeed's function, because DeepSpeed also stores the group
                deepspeed.comm.destroy_process_group()


@contextmanager
def _local_rank() -> Iterator[None]:
    """Set the variable LOCAL_RANK, which DeepSpeed reads also without a launcher.

    It must not stay: accelerate would then look for the launcher's other variables.
    """
    is_alone = "LOCAL_RANK" not in os.environ
    os.environ.setdefault("LOCAL_RANK", "0")
    try:
        yield
    finally:
        if is_alone:
            del os.environ["LOCAL_RANK"]


def for_device(config: _Config, device: torch.device) -> _Config:
    """Return the settings with the precision and the ZeRO stage that the engine uses."""
    if config.precision == "fp32" or (config.precision == "auto" and device.type != "cuda"):
        return replace(config, precision="fp32")
    # Stages 0 and 1 add micro-batches in bf16, which loses more gradients the more there are.
    return replace(config, precision="bf16", zero_stage=3 if config.zero_stage == 3 else 2)


def prepare_model(
    model: Decoder, weights: Weights, config: LoopConfig, device: torch.device
) -> None:
    """Create the tensors of a model on `meta`, in the precision and the partitions of the engine.

    The host holds one tensor at a time. With ZeRO-3, the device only keeps its part of each. This
    also applies the settings ``recompute`` and ``compile``. All ranks must call this.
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
    mode = config.compile if isinstance(config, TrainConfig) else False
    if mode is True or (mode == "auto" and is_gpu and config.zero_stage < 3):
        model.compile_layers()


def build_engine(
    model: Decoder, config: LoopConfig, device: torch.device, universal: bool = False
) -> Any:
    """Return the DeepSpeed engine: ZeRO, the optimizer and gradient clipping.

    Set ``universal`` to load a checkpoint of another number of ranks. The learning rate is 0 until
    `set_learning_rate`.
    """
    import deepspeed

    config = for_device(config, device)
    if config.trainable == "new":
        train_new_parts(model)
    # torch's AdamW: DeepSpeed's own CPU Adam compiles for over a minute at its first start.
    optimizer = MuonAndAdamW(_groups(model, config), lr=0.0, betas=config.betas, fused=True)
    options = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": config.micro_batches,
        "gradient_clipping": config.gradient_clip,
        "zero_optimization": {"stage": config.zero_stage},
        "zero_allow_untested_optimizer": True,  # a subclass of AdamW
        "bf16": {"enabled": config.precision == "bf16"},
        # Sums in bf16 would depend on the numbers of micro-batches and ranks.
        "data_types": {"grad_accum_dtype": "fp32"},
        "communication_data_type": "fp32",
        "checkpoint": {"load_universal": universal},
        "steps_per_print": 10**9,  # the loop writes its own log
    }
    engine, *_ = deepspeed.initialize(model=model.to(device), optimizer=optimizer, config=options)
    return engine


def _groups(model: Decoder, config: LoopConfig) -> list[dict[str, Any]]:
    """Return the parameter groups. Only matrices decay."""
    matrices = muon_matrices(model) if config.optimizer == "muon" else []
    of_muon = set(matrices)
    undecayed = {*extended_tables(model)} if config.trainable == "new" else set()
    others = [p for p in model.parameters() if p.requires_grad and p not in of_muon]
    undecayed |= {p for p in others if len(whole_shape(p)) == 1}
    decayed = [p for p in others if p not in undecayed]
    constant = [p for p in others if p in undecayed]
    return [
        # First, because ZeRO-1 and 2 can only gather the optimizer states of the first group.
        {"params": matrices, "weight_decay": config.weight_decay, "is_muon": True},
        {"params": decayed, "weight_decay": config.weight_decay, "is_muon": False},
        {"params": constant, "weight_decay": 0.0, "is_muon": False},
    ]


def set_learning_rate(engine: Any, rate: float) -> None:
    """Set the learning rate of the next step."""
    for group in engine.optimizer.param_groups:
        group["lr"] = rate


def finish_pass(engine: Any) -> Tensor | float:
    """Update the weights after the last backward pass of a step, without waiting for the update.

    Return the gradient norm before clipping, and 0 after the other passes. If the norm is not
    finite, the run must stop: ZeRO has skipped the step, and without it the weights are NaN.
    """
    if not engine.is_gradient_accumulation_boundary():
        engine.step()
        return 0.0
    norm: Tensor | float
    if engine.zero_optimization_stage():
        engine.step()
        if engine.optimizer.overflow:  # ZeRO-3 then still reports the norm of the previous step
            return math.inf
        norm = engine.get_global_grad_norm()
    else:
        gradients = [p.grad for p in engine.parameters() if p.grad is not None]
        norm = nn.utils.get_total_norm(gradients)
        engine.step()
    update_matrices(engine)
    return norm


def train_new_parts(model: Decoder) -> None:
    """Freeze the language model, for the alignment stage. Call this before creating the optimizer.

    The connector, the rows of ``<boi>``, ``<eoi>`` and the codes in both embeddings (paper, section
    3.2.2, joint strategy), and the visual, scale and length embeddings remain trainable.
    """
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
    """Return the tables with frozen text rows and new rows. Weight decay would move the former."""
    return model.embed_tokens.weight, model.lm_head.weight
