"""The extra `vllm` can be installed next to all others."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.nightly
@pytest.mark.parametrize("pins", [[], ["--constraint", "constraints-vllm.txt"]])
def test_the_vllm_extra_resolves_together_with_all_other_extras(pins):
    command = [sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", *pins]
    command += "--extra all --extra vllm --python-platform x86_64-manylinux_2_36".split()
    command += ["--python", sys.executable]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "\nvllm==" in result.stdout
