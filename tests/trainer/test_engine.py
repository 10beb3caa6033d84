"""DeepSpeed's set-up: a group of one without a launcher, and the sum of gradients."""

import os
from dataclasses import replace

import pytest
import torch

from nextscale.trainer.config import ModelConfig, TrainConfig
from nextscale.trainer.engine import build_engine, finish_pass, process_group

CONFIG = TrainConfig(
    packs="packs", output="out", steps=1, model=ModelConfig(), weight_decay=0.1, micro_batches=3
)


def test_a_plain_process_is_a_group_of_one_and_leaves_nothing_behind(monkeypatch):
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    for _ in range(2):
        with process_group() as ranks:
            assert (ranks.rank, ranks.size) == (0, 1)
            assert ranks.device.type == ("cuda" if torch.cuda.is_available() else "cpu")
            assert torch.distributed.is_initialized()
        assert not torch.distributed.is_initialized()
        # If the variable remained, accelerate would expect a launcher.
        assert "LOCAL_RANK" not in os.environ


@pytest.mark.parametrize("zero_stage", [0, 1, 2, 3])
def test_many_small_gradients_in_bf16_are_added_up_in_fp32(zero_stage):
    """The exact sum is 1.06. In bf16, which has 8 significant bits, 1 + 2^-10 would stay 1."""
    values = [1.0] + [2**-10] * 63
    config = replace(CONFIG, micro_batches=len(values), zero_stage=zero_stage, precision="bf16")
    with process_group() as ranks:
        engine = build_engine(torch.nn.Linear(1, 1, bias=False), config, ranks.device)
        for value in values:
            loss = engine(torch.tensor([[value]], dtype=torch.bfloat16, device=ranks.device)).sum()
            engine.backward(loss * len(values))  # `backward` divides by the number of passes.
            norm = finish_pass(engine)
        assert float(norm) == pytest.approx(sum(values), rel=1e-3)
        engine.destroy()
    # ZeRO-3 replaces `linear`, and `process_group` must restore it.
    assert torch.nn.functional.linear is torch._C._nn.linear
