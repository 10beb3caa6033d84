"""A run stops before its captions if another program has filled a GPU that it needs later."""

import os
from unittest.mock import Mock

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.checks import gpus
from nextscale.pipelines.checks.gpus import check_free_gpus
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Pool
from nextscale.tokenize_offline.extract_codes import ExtractCodes


@pytest.fixture(autouse=True)
def three_gpus(tmp_path, monkeypatch):
    """vLLM has filled the first GPU, and has left 3 GiB of the second."""
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\nprintf '0, GPU-aa, 700\\n1, GPU-bb, 3072\\n2, GPU-cc, 80000\\n'")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(gpus, "has_local_gpus", lambda: True)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)


def check(level, **pool):
    operators = (ExtractCodes(level=level),)
    phase = Mock(PhaseSpec, table="tokens/a", operators=operators, all_operators=operators)
    phase.pool = Pool(**pool)
    check_free_gpus([Mock(table=phase)])


@pytest.mark.parametrize(("level", "free"), [(256, "1,2"), (1024, "2")])
def test_the_message_names_the_gpus_that_have_room(level, free, monkeypatch):
    with pytest.raises(ConfigError, match=f"GPU 0 has 0.7 GB .*CUDA_VISIBLE_DEVICES={free}$"):
        check(level)
    check(level, num_gpus=0)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", free)
    check(level)


def test_a_single_full_gpu_gets_other_advice(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-a")
    with pytest.raises(ConfigError, match="engine: vllm"):
        check(256)


@pytest.mark.parametrize("num_gpus", [1.5, 0.00001])
def test_a_fraction_that_ray_cannot_reserve_is_refused(num_gpus):
    with pytest.raises(ConfigError, match="whole number"):
        Pool(num_gpus=num_gpus)
