"""Tests of training that only run on a null GPU. test_cards.py starts them."""

import re
from dataclasses import replace

import pytest
import torch

from benchmarks.cuda_training import (
    CUDA,
    count_graphs_and_waits,
    fake_ranks,
    measure_memory,
)
from benchmarks.training_work import MODELS, paper_recipe
from nextscale.infra.errors import ConfigError
from nextscale.packing.attention import attend, build_mask
from nextscale.trainer.engine import for_device
from nextscale.trainer.train import train
from tests.trainer.conftest import run_config  # noqa: F401

pytestmark = pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")


def test_packs_of_any_length_need_six_graphs_and_no_wait():
    """Attention and both halves of a layer each have a graph for training and for validation."""
    assert count_graphs_and_waits() == (6, 0)


@pytest.mark.parametrize("size", MODELS)
def test_the_predicted_memory_is_near_the_peak(size):
    plan, peak_bytes = measure_memory(paper_recipe(size), num_ranks=8)
    assert plan.peak_bytes == pytest.approx(peak_bytes, rel=0.1)


@pytest.mark.parametrize("size", MODELS)
def test_the_advice_for_a_model_that_is_too_large_works(size):
    config = paper_recipe(size, compile=False)
    with pytest.raises(ConfigError, match="does not fit") as caught:
        measure_memory(config, num_ranks=1)
    advice = str(caught.value)
    del caught  # Its traceback keeps the model on the device.

    def advised(pattern, default):
        match = re.search(pattern, advice)
        return int(match[1]) if match else default

    print(advice)
    measure_memory(
        replace(config, zero_stage=advised(r"zero_stage: (\d)", config.zero_stage)),
        num_ranks=advised(r"(\d+) GPUs", 1),
        max_tokens=advised(r"tokens_per_pack: (\d+)", 20_480),
    )


def test_a_run_with_narrow_heads_announces_its_compilation(run_config, tmp_path):  # noqa: F811
    config = run_config(tmp_path, steps=2)
    config = replace(config, model=replace(config.model, head_dim=6))
    lines = []
    with fake_ranks(1):
        assert train(config, print_line=lines.append).steps == 2
    assert any(line.startswith("compiling") for line in lines)


def test_a_card_without_bf16_uses_fp32():
    config = paper_recipe("1.5B")
    assert for_device(replace(config, precision="auto"), CUDA).precision == "fp32"
    with pytest.raises(ConfigError, match="Null GPU does not support: set it to auto"):
        for_device(config, CUDA)


def test_wide_heads_fit_into_shared_memory():
    positions = torch.arange(1024, device=CUDA)
    mask = build_mask(positions, positions + 1)
    heads = [torch.empty(n, 1024, 128, device=CUDA, requires_grad=True) for n in (12, 2, 2)]
    attend(*heads, mask).sum().backward()
