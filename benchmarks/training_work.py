"""What training asks of an H100 and of its host, counted on the `meta` device.

    python -m benchmarks.training_work [--models 1.5B 7B] [--layers 28]

The MFU is an upper limit, since the optimizer and communication are left out.
"""

import argparse
import importlib
import json
import logging
import math
import re
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch import distributed
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode

from nextscale.infra.config import load
from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.training.distributed import Ranks
from nextscale.packing import attention
from nextscale.packing.loss import TokenLoss, fused_linear_cross_entropy
from nextscale.packing.tensors import sequence_tensors
from nextscale.pipelines.recipes import built_in
from nextscale.trainer.config import ModelConfig, TrainConfig
from nextscale.trainer.engine import prepare_model
from nextscale.trainer.log import StepTotals
from nextscale.trainer.memory import plan_memory
from nextscale.trainer.model import Decoder
from nextscale.trainer.pretrained import text_weights
from tests.device_work import PEAK_FLOPS, Kernel, Work, count_work

META, VOCABULARY = torch.device("meta"), Vocabulary(16_384)
MODELS = {  # the shapes of Qwen2.5
    "1.5B": ModelConfig(1536, 8960, 28, 12, 2, 128),
    "7B": ModelConfig(3584, 18944, 28, 28, 4, 128),
}


class Step(NamedTuple):
    mfu: float
    num_recomputed: int
    peak_bytes: int  # with the optimizer's state


def paper_recipe(size: str, num_layers: int = 28, **changes) -> TrainConfig:
    """Return the built-in recipe of pre-training, as it is applied on a GPU."""
    recipe = load(TrainConfig, Path(built_in.__file__).with_name("train_pretrain_256.yaml"))
    model = replace(MODELS[size], num_layers=num_layers)
    return replace(recipe, model=model, precision="bf16", **changes)


def full_pack(level: int, max_tokens: int = 20_480):
    """Return images with captions of 100 tokens, as many as fit into ``max_tokens`` positions."""
    schedule = PAPER.nearest(1, 1, level)
    codes = np.zeros(schedule.num_codes, np.int64)
    document = [Text(np.zeros(100, np.int64)), Image(schedule, codes, codes)]
    return layout([document] * (max_tokens // (101 + schedule.num_codes)), VOCABULARY)


def count_loss(size: str) -> Work:
    """Count both passes of the loss of a full pack."""
    width, num_targets = MODELS[size].hidden_size, full_pack(256).counts.num_loss
    hidden, head = (
        torch.empty(rows, width, dtype=torch.bfloat16, device=META, requires_grad=True)
        for rows in (num_targets, VOCABULARY.size)
    )
    weights = torch.empty(num_targets, device=META)
    with count_work() as work:
        fused_linear_cross_entropy(hidden, head, weights.long(), weights).loss.backward()
    return work


def count_step(config: TrainConfig, num_ranks: int, level: int = 256) -> Step:
    """Prepare the model as a run of ZeRO-2 does, and count both passes of a full pack."""
    sequence, shape = full_pack(level), config.model.shape(VOCABULARY, config.code_dim)
    pack = sequence_tensors(sequence, config.scale_alpha).to(META)
    of_attention = shape.layer_flops_per_pair * sequence.counts.num_pairs
    with torch.device(META):
        model = Decoder(config.model, VOCABULARY, config.code_dim)
    weights = {name: lambda x=x: x for name, x in model.state_dict().items()}
    per_rank = sum(p.numel() for p in model.parameters()) // num_ranks
    engine = SimpleNamespace(module=model, world_size=num_ranks, zero_optimization_stage=lambda: 2)
    torch.compiler.reset()
    with count_work() as work, pytest.MonkeyPatch.context() as patch:
        patch.setattr(attention, "build_mask", lambda *_: None)
        patch.setattr(attention, "attend", lambda *x, mask: Kernel.apply(work, of_attention, *x))
        prepare_model(model, weights, config, META)
        state = [torch.empty(per_rank, device=META)]  # master weights
        if config.recompute == "auto":
            model.num_recomputed = plan_memory(engine, pack, has_moments=False).num_recomputed
        state.append(torch.empty(3 * per_rank + 10**9, device=META))  # moments, gradients, buckets
        for parameter in model.parameters():  # ZeRO-2 frees each gradient
            parameter.register_post_accumulate_grad_hook(lambda p: setattr(p, "grad", None))
        work.num_operations, work.device_s = 0, 0.0
        model(pack).loss.backward()
    useful = shape.num_layers * (shape.layer_flops_per_token * pack.num_tokens + of_attention)
    useful = 3 * useful + shape.text_head_flops * len(pack.targets)
    return Step(useful / PEAK_FLOPS / work.seconds, model.num_recomputed, work.peak_bytes)


def write_language_model(folder: Path, config: ModelConfig) -> None:
    """Write a Qwen2 of this shape in bf16. It is a sparse file of zeros, which takes no space."""
    with torch.device(META):
        model = Decoder(config, VOCABULARY, 40)
    header, end = {}, 0
    for name, parameter in model.named_parameters():
        shape = [min(size, VOCABULARY.text_size) for size in parameter.shape]
        start, end = end, end + 2 * math.prod(shape)
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with (folder / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(file.tell() + end)


class _ReadCopied(TorchDispatchMode):
    """Reads what is copied to the device, which `meta` would not."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if function is torch.ops.aten.copy_.default and args[1].is_cpu:
            args[1].view(torch.uint8).view(-1)[::4096].sum()
        return function(*args, **(kwargs or {}))


def start_bytes(config: TrainConfig) -> tuple[int, int]:
    """Return the memory of this process before a pretrained model starts, and its peak (Linux)."""

    def read_status(name: str) -> int:
        return 1024 * int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[0])

    importlib.import_module("deepspeed")
    with tempfile.TemporaryDirectory() as folder:
        write_language_model(Path(folder), config.model)
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before = read_status("VmRSS")
        with torch.device(META):
            model = Decoder(config.model, VOCABULARY, 40)
        with _ReadCopied():
            prepare_model(model, text_weights(model, folder), replace(config, compile=False), META)
        return before, read_status("VmHWM")


def log_seconds(num_ranks: int, num_labels: int = 10) -> float:
    """Return the time of a step's log on the host, in a process group without a network."""
    sequence = full_pack(256)
    labels = [("t2i", str(number % num_labels)) for number in range(sequence.document[-1] + 1)]
    pack = sequence_tensors(sequence, 0.9, labels=labels)
    ranks, result = Ranks(0, num_ranks, torch.device("cpu")), TokenLoss(*[pack.weights] * 3)
    distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=num_ranks)
    start = time.process_time()
    for _ in range(100):
        totals = StepTotals(ranks.device, sorted({*labels}))
        totals.add(pack, result)
        totals.reduce(ranks, 1.0, False, False)
        totals.losses()
    distributed.destroy_process_group()
    return (time.process_time() - start) / 100


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--layers", type=int, default=28)
    options = parser.parse_args()

    size = options.models[-1]
    before, peak = start_bytes(paper_recipe(size, options.layers))
    print(f"{size} starts with {peak / 1e9:.1f} GB on the host, {before / 1e9:.1f} of them before")
    print(f"log of a step on 1,024 ranks: {log_seconds(1024) * 1e3:.1f} ms")
    print("| model | settings | ranks | recomputed layers | memory | highest MFU |")
    logging.getLogger("torch._higher_order_ops.wrap").setLevel(logging.ERROR)
    for size in options.models:
        for changes, num_ranks in (
            ({"recompute": True, "compile": False}, 64),
            ({"compile": False}, 64),
            ({}, 8),
            ({}, 64),
            ({"recompute": False}, 64),
        ):
            step = count_step(paper_recipe(size, options.layers, **changes), num_ranks)
            print(
                f"| {size} | {changes or 'built-in'} | {num_ranks} | {step.num_recomputed} | "
                f"{step.peak_bytes / 1e9:.0f} GB | {step.mfu:.1%} |"
            )
        work = count_loss(size)
        print(f"{size}, loss: {work.num_bytes / 1e9:.0f} GB, {work.seconds * 1e3:.0f} ms")


if __name__ == "__main__":
    main()
