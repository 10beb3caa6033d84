"""Curation may choose Apple's GPU. These tests check the choice, and compute nothing on it."""

import numpy as np
import pytest
import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.devices import choose_device, choose_dtype
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.models.fixed_batches import run_fixed
from nextscale.operators.operator import prepare_operators


def test_mps_is_only_chosen_on_request(monkeypatch):
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    assert choose_device("mps", allow_mps=True) == torch.device("mps")
    assert choose_device("auto", allow_mps=True).type != "mps"
    assert choose_dtype("auto", "mps") == torch.float32
    with pytest.raises(ConfigError, match="only curation"):
        choose_device("mps")


def test_operators_report_a_missing_apple_gpu(monkeypatch):
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    with pytest.raises(ConfigError, match="finds no Apple GPU: use auto"):
        run_fixed([np.zeros(3)], lambda _: torch.nn.Identity(), device="mps")


@pytest.mark.parametrize("device", ["mps", "gpu"])
def test_a_wrong_device_is_reported_before_any_work(monkeypatch, device):
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    with pytest.raises(ConfigError, match=f"operator Aesthetics: device is '{device}'"):
        prepare_operators([Aesthetics(device=device)])


def test_the_driver_does_not_need_the_gpu_of_its_workers():
    # This machine lacks the GPU, but the call must not raise an error.
    prepare_operators([Aesthetics(device="cuda:7")])
