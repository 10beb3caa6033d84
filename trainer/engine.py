"""DeepSpeed for the decoder: its process group and its engine. DeepSpeed is imported lazily."""

import logging
import math
import os
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from nextscale.infra.training.distributed import Ranks, join_ranks
from nextscale.trainer.config import LoopConfig
from nextscale.trainer.model import NEW_PARTS, Decoder


@contextmanager
def process_group(compile: bool = False) -> Iterator[Ranks]:
    """Join the launcher's processes, or form a group of one, and set up DeepSpeed for them.

    On a CPU, ``torch.compile`` only has an effect with ``compile``. DeepSpeed would otherwise
    compile Muon, which needs a C++ compiler.
    """
    if not torch.cuda.is_available():
        os.environ.setdefault("DS_ACCELERATOR", "cpu")  # or DeepSpeed warns that it guesses
    # In every step of ZeRO-3, DeepSpeed 0.19 calls functions that torch 2.14 has renamed.
    warnings.filterwarnings("ignore", ".*(all_gather_into|reduce_scatter)_tensor", FutureWarning)
    import deepspeed

    # After the import, which sets the level of its own logger.
    for name in ("DeepSpeed", "torch.utils.cpp_extension"):
        logging.getLogger(name).setLevel(logging.ERROR)
    # On CPUs, DeepSpeed would compile a shared-memory all-reduce at its first start (25 s, and it
    # needs a compiler). Without compatible extensions, it uses gloo.
    deepspeed.ops.__compatible_ops__ = {}
    is_new = not torch.distributed.is_initialized()
    stance: Any = "default" if compile or torch.cuda.is_available() else "force_eager"
    with _local_rank(), join_ranks() as ranks, torch.compiler.set_stance(stance):
        backend = torch.distributed.get_backend()
        deepspeed.init_distributed(dist_backend=backend, verbose=False)
        try:
            yield ranks
        finally:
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


def build_engine(
    model: Decoder,
    config: LoopConfig,
    device: torch.device,
    universal: bool = False,
    bf16: bool | None = None,
) -> Any:
    """Return the DeepSpeed engine: ZeRO, the optimizer and gradient clipping.

    It computes in bf16 with fp32 states on a GPU, and in fp32 on a CPU. Set ``universal`` to load a
    checkpoint of another number of ranks. The learning rate is 0 until `set_learning_rate`.
    """
    import deepspeed

    undecayed: list[Tensor] = []
    if config.trainable == "new":
        train_new_parts(model)
        undecayed += extended_tables(model)
    optimizer = _optimizer(model, config, _decayed(model, config.weight_decay, undecayed))
    bf16 = device.type == "cuda" if bf16 is None else bf16
    engine, *_ = deepspeed.initialize(
        model=model.to(device),
        optimizer=optimizer,
        config=settings(config, bf16=bf16, universal=universal),
    )
    if bf16 and not config.zero_stage:
        # DeepSpeed's wrapper has taken a step without gradients, to allocate the moments.
        for moments in optimizer.state.values():
            if "step" in moments:
                moments["step"].zero_()
    return engine


def _optimizer(model: Decoder, config: LoopConfig, groups: list[dict[str, Any]]) -> Any:
    # torch's AdamW: DeepSpeed's own CPU Adam compiles for over a minute at its first start.
    if config.optimizer == "adamw":
        return torch.optim.AdamW(groups, lr=0.0, betas=config.betas, fused=True)
    from deepspeed.runtime.zero.muon.muon_optimizer import MuonWithAuxAdam

    for name, parameter in model.named_parameters():  # ZeRO reads this attribute
        parameter.use_muon = name.startswith("layers.") and parameter.dim() == 2  # type: ignore[attr-defined]
    matrices = [p for group in groups for p in group["params"] if p.use_muon]
    for group in groups:
        others = [p for p in group["params"] if not p.use_muon]
        group.update(params=others, use_muon=False, betas=config.betas, eps=1e-8)
    if matrices:
        decay = config.weight_decay / _muon_factor(model)
        groups.append({"params": matrices, "use_muon": True, "weight_decay": decay})
    return MuonWithAuxAdam(groups, torch.optim.AdamW, {"fused": True})


def _muon_factor(model: Decoder) -> float:
    """Return the factor that gives Muon's updates the size of AdamW's (arXiv 2502.16982, 2.2)."""
    return 0.2 * math.sqrt(model.config.hidden_size)


def set_learning_rate(engine: Any, rate: float) -> None:
    """Set the learning rate of the next step."""
    for group in engine.optimizer.param_groups:
        group["lr"] = rate * _muon_factor(engine.module) if group.get("use_muon") else rate


def settings(config: LoopConfig, *, bf16: bool, universal: bool = False) -> dict[str, Any]:
    """Return the configuration of DeepSpeed."""
    options: dict[str, Any] = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": config.micro_batches,
        "gradient_clipping": config.gradient_clip,
        "zero_optimization": {"stage": config.zero_stage},
        "bf16": {"enabled": bf16},
        "checkpoint": {"load_universal": universal},
        "steps_per_print": 10**9,  # the loop writes its own log
    }
    if config.optimizer == "muon" and config.zero_stage == 3:
        options["zero_optimization"]["reduce_scatter"] = False  # Muon needs whole matrices
    if config.zero_stage >= 2:
        # Otherwise, DeepSpeed accumulates in bf16 and loses small gradients. Stage 0 does not have
        # this setting, and stage 1 would switch to another optimizer with other files.
        options["data_types"] = {"grad_accum_dtype": "fp32"}
    return options


def finish_pass(engine: Any) -> float:
    """Update the weights after the last backward pass of a step.

    Return the gradient norm before clipping, and 0 after the other passes.
    """
    norm: Any = None
    is_last = engine.is_gradient_accumulation_boundary()
    if is_last and not engine.zero_optimization_stage() and not engine.bfloat16_enabled():
        # In this case, DeepSpeed does not report it.
        norm = nn.utils.get_total_norm(p.grad for p in engine.parameters() if p.grad is not None)
    engine.step()
    return float(engine.get_global_grad_norm() if norm is None else norm) if is_last else 0.0


def _decayed(
    model: nn.Module, weight_decay: float, undecayed: Sequence[Tensor]
) -> list[dict[str, Any]]:
    """Return parameter groups that decay only matrices, except those in ``undecayed``."""
    parameters = [p for p in model.parameters() if p.requires_grad]
    decayed = [p for p in parameters if p.dim() > 1 and all(p is not other for other in undecayed)]
    rest = [p for p in parameters if all(p is not other for other in decayed)]
    return [
        {"params": decayed, "weight_decay": weight_decay},
        {"params": rest, "weight_decay": 0.0},
    ]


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
