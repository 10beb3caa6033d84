"""Waits, compilations and memory of the real CUDA code of training. This needs no GPU:

    python -m tests.null_gpu.launch H100 -m benchmarks.cuda_training

The process is the first rank of a group without a network, so NCCL's buffers are missing.
"""

import gc
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import numpy as np
import torch
from torch import distributed
from torch._dynamo.utils import counters
from torch.testing._internal.distributed.fake_pg import FakeStore

from benchmarks.training_work import MODELS, VOCABULARY, full_pack, paper_recipe
from nextscale.infra.sequence.layout import Text, layout
from nextscale.packing.tensors import sequence_tensors
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.engine import build_engine, finish_pass, prepare_model, process_group
from nextscale.trainer.memory import MemoryPlan, explain_out_of_memory, plan_memory
from nextscale.trainer.model import Decoder

CUDA = torch.device("cuda", 0)


@contextmanager
def fake_ranks(num_ranks: int) -> Iterator[None]:
    """Make this process the first rank of a group whose collectives do nothing."""
    import deepspeed  # This import is slow.

    distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=num_ranks)
    try:
        # ZeRO-3 compares lists between ranks through the device, which a null GPU reads as zeros.
        coordinator = "deepspeed.runtime.zero.partitioned_param_coordinator"
        with patch(f"{coordinator}.assert_ints_same_as_other_ranks"):
            yield
    finally:
        deepspeed.comm.destroy_process_group()


@contextmanager
def record_waits() -> Iterator[list[str]]:
    """Yield a list that afterwards has the file and line of each wait for the device."""
    waits = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", ".*synchroniz")
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield waits
        finally:
            torch.cuda.set_sync_debug_mode("default")
    for warning in caught:
        if "called a synchronizing" in str(warning.message):
            waits.append(f"{warning.filename}:{warning.lineno}")


def create_model(config: TrainConfig) -> Decoder:
    with torch.device("meta"):
        return Decoder(config.model, VOCABULARY, config.code_dim)


def prepare_with_zeros(model: Decoder, config: TrainConfig) -> None:
    """Create the weights on the device. Drawing random ones would take minutes."""
    zero = torch.zeros(1, device=CUDA)
    weights = {name: partial(zero.expand, x.shape) for name, x in model.state_dict().items()}
    prepare_model(model, weights, config, CUDA)


def measure_memory(
    config: TrainConfig, num_ranks: int, max_tokens: int = 20_480
) -> tuple[MemoryPlan, int]:
    """Return the plan of `recompute: auto`, and the allocator's peak bytes in two full steps."""
    gc.collect()
    torch.cuda.empty_cache()
    assert torch.cuda.memory_allocated() < 3e8, "an earlier model is still on the device"
    pack = sequence_tensors(full_pack(256, max_tokens), config.scale_alpha).to(CUDA)
    model = create_model(config)
    with (
        fake_ranks(num_ranks),
        process_group() as ranks,
        explain_out_of_memory(model, config, ranks, pack.num_tokens),
    ):
        prepare_with_zeros(model, config)
        engine = build_engine(model, config, CUDA)
        try:
            plan = plan_memory(engine, pack, has_moments=False)
            model.num_recomputed = plan.num_recomputed
            torch.cuda.reset_peak_memory_stats()
            for _ in range(2 * config.micro_batches):
                engine.backward(engine(pack).loss)
                finish_pass(engine)
            assert engine.optimizer.state, "the optimizer has not run"
        finally:
            engine.destroy()
    return plan, torch.cuda.max_memory_allocated()


def count_graphs_and_waits() -> tuple[int, int]:
    """Train and validate on 200 packs. Return the graphs, and the waits after the first pack.

    Raises an error if a function reaches its limit of variants, and would run without compilation.
    """
    config = replace(paper_recipe("1.5B"), model=replace(MODELS["1.5B"], num_layers=2))
    model = create_model(config)
    prepare_with_zeros(model, config)
    model.num_recomputed = 1
    lengths = [20_020, 19_000, 20_480, 1, 100, 128, 129, 1536, 4095, 4096]
    lengths += np.random.default_rng(0).integers(1, 20_480, 190).tolist()
    torch.compiler.reset()
    counters.clear()
    num_waits = []
    for length in lengths:
        sequence = layout([[Text(np.zeros(length, np.int64))]], VOCABULARY)
        pack = sequence_tensors(sequence, config.scale_alpha).to(CUDA)
        with torch._dynamo.config.patch(fail_on_recompile_limit_hit=True), record_waits() as waits:
            model(pack).loss.backward()
            with torch.no_grad():
                model(pack)
        num_waits.append(len(waits))
    assert not counters["graph_break"]
    return counters["stats"]["unique_graphs"], sum(num_waits[1:])


def main() -> None:
    num_graphs, num_waits = count_graphs_and_waits()
    print(f"200 packs: {num_graphs} graphs, {num_waits} waits")
    print("| model | GPUs | micro-batches | recomputed layers | predicted | allocator's peak |")
    for size in MODELS:
        for num_ranks, micro_batches in ((8, 1), (8, 3), (64, 1)):
            plan, peak = measure_memory(paper_recipe(size, micro_batches=micro_batches), num_ranks)
            print(
                f"| {size} | {num_ranks} | {micro_batches} | {plan.num_recomputed} | "
                f"{plan.peak_bytes / 1e9:.1f} GB | {peak / 1e9:.1f} GB |"
            )


if __name__ == "__main__":
    main()
