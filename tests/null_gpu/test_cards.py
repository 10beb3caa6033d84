"""The real CUDA code runs on several cards, whose kernels do nothing (see launch.py)."""

import pytest

from tests.clusters.servers import unavailable
from tests.null_gpu.launch import can_build, run_python

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize(
    ("card", "file", "selection"),
    [
        ("H100", "null_gpu/training.py", "six_graphs or predicted_memory"),
        ("RTX4090", "null_gpu/training.py", "advice"),
        ("T4", "null_gpu/training.py", "narrow_heads or wide_heads or without_bf16"),
        ("H100", "test_gpu.py", ""),
        ("T4", "test_gpu.py", "networks or classifier or test_the_tokenizer or sampler"),
    ],
)
def test_the_cuda_tests_pass_on_each_simulated_card(card, file, selection):
    """Run pytest on `file` in a process that simulates `card`. An empty selection runs all."""
    if not can_build():
        unavailable("needs gcc and PyTorch for CUDA 13: remove .venv, and `make setup CPU_TORCH=`")
    options = ["-k", selection, "-p", "no:logging"]  # The compiler logs thousands of lines.
    assert run_python(card, "-m", "pytest", f"tests/{file}", *options) == 0
