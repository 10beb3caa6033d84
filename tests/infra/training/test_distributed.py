"""Communication between two processes, devices, and imports that stay light."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import distributed

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.training.distributed import Ranks, join_ranks
from tests.processes import run_code

ROOT = Path(__file__).parents[3]

TWO_PROCESSES = """
import torch
from nextscale.infra.errors import ConfigError
from nextscale.infra.training import distributed
with distributed.join_ranks("cpu") as us:
    assert us.size == distributed.num_processes() == 2 and us.is_first == (us.rank == 0)
    mine = torch.tensor([1.0, 2.0]) * (us.rank + 1)
    assert us.all_reduce_sum(mine).tolist() == [3, 6]
    assert us.all_reduce_mean(mine).tolist() == [1.5, 3]
    assert mine.tolist() == [us.rank + 1, 2 * us.rank + 2]
    assert us.all_gather(mine[None]).tolist() == [[1, 2], [2, 4]]
    assert us.all_gather_objects({us.rank}) == [{0}, {1}] and us.all_reduce_max(us.rank) == 1
    rows = torch.arange(6.0).reshape(3, 2)
    for cut in (0, 1, 3):
        ours = rows[:cut] if us.is_first else rows[cut:]
        assert torch.equal(us.all_gather(ours), rows)
    assert us.all_gather(rows[:0]).shape == (0, 2)
    with us.raise_on_all_ranks():
        pass
    for bad in (0, 1):
        try:
            with us.raise_on_all_ranks():
                if us.rank == bad:
                    raise ConfigError(f"rank {bad} is wrong")
        except ConfigError as error:
            assert str(error) == f"rank {bad} is wrong"
        else:
            raise AssertionError("no error was raised")
    torch.manual_seed(us.rank)
    net = torch.nn.Sequential(torch.nn.Conv2d(3, 5, 3), torch.nn.BatchNorm2d(5))
    net = net.to(memory_format=torch.channels_last)
    frozen = net[1].bias.requires_grad_(False)
    us.broadcast_module(net)
    torch.manual_seed(0)
    first = torch.nn.Conv2d(3, 5, 3)
    assert torch.equal(net[0].weight, first.weight)
    x = torch.randn(4, 3, 8, 8)
    net[0](x[2 * us.rank :][:2]).square().mean().backward()
    us.average_gradients(net.parameters())
    first(x).square().mean().backward()
    for ours, theirs in zip(net[0].parameters(), first.parameters(), strict=True):
        torch.testing.assert_close(ours.grad, theirs.grad)
"""


@pytest.mark.integration
def test_two_processes_exchange_tensors_errors_and_gradients() -> None:
    # Both ranks run the script `TWO_PROCESSES`, which contains the assertions.
    run_code(TWO_PROCESSES, num_ranks=2)


def test_a_single_process_does_not_communicate() -> None:
    with join_ranks("cpu") as alone:
        # The process has the rank 0 in a group of size 1.
        assert alone == Ranks(0, 1, torch.device("cpu"))
    values = torch.ones(2, 3)
    total = alone.all_reduce_sum(values)
    # The sum is a copy, so changing it leaves the six ones of the input unchanged.
    total.zero_()
    assert values.sum() == 6
    assert torch.equal(alone.all_gather(values), values)
    assert alone.all_gather_objects("a") == ["a"]


def test_available_devices_are_chosen_and_other_devices_are_rejected() -> None:
    assert choose_device("cpu") == torch.device("cpu")
    assert choose_device().type == ("cuda" if torch.cuda.is_available() else "cpu")
    for name in ("tpu", "mps", "cuda:x", "meta"):
        with pytest.raises(ConfigError, match=f"device is '{name}': use cpu"):
            choose_device(name)
    with pytest.raises(ConfigError, match="GPU 99 is not among"):
        choose_device("cuda:99")


def test_a_single_process_raises_its_own_error() -> None:
    alone = Ranks(0, 1, torch.device("cpu"))
    with pytest.raises(ConfigError, match="mine"), alone.raise_on_all_ranks():
        raise ConfigError("mine")
    with pytest.raises(LookupError, match="mine"), alone.raise_on_all_ranks(LookupError):
        raise LookupError("mine")


def test_other_modules_of_infra_do_not_import_torch() -> None:
    code = (
        "import sys, nextscale.infra.sequence.layout, nextscale.infra.config, "
        "nextscale.infra.store.storage; assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
    # Outside `infra/training`, no module of `infra` refers to this package.
    for path in (ROOT / "infra").rglob("*.py"):
        is_training_module = path.parent.name == "training"
        assert is_training_module or "nextscale.infra.training" not in path.read_text(
            encoding="utf-8"
        ), path


def test_the_threads_of_a_training_do_not_outlast_it() -> None:
    before = torch.get_num_threads()
    with join_ranks("cpu", num_threads=before + 2):
        assert torch.get_num_threads() == before + 2
    assert torch.get_num_threads() == before


@pytest.mark.skipif(not distributed.is_nccl_available(), reason="PyTorch was built without NCCL")
def test_pytorch_creates_nccl_on_the_chosen_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    def create_backend(*arguments: object) -> None:
        raise InterruptedError(str(arguments[-1]))

    pretend_two_gpus(monkeypatch)
    monkeypatch.setattr(distributed.distributed_c10d, "ProcessGroupNCCL2", create_backend)
    monkeypatch.setattr(distributed.distributed_c10d._world, "group_count", 0)  # It is restored.
    with pytest.raises(InterruptedError, match="cuda:1"), join_ranks("cuda:1"):
        pass


@pytest.mark.parametrize("variables", [{}, {"RANK": "1", "WORLD_SIZE": "2", "LOCAL_RANK": "1"}])
def test_the_process_group_is_bound_to_the_chosen_gpu(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]
) -> None:
    def init_process_group(backend: str, device_id: torch.device, **_: object) -> None:
        raise InterruptedError(f"{backend} on {device_id}")

    pretend_two_gpus(monkeypatch)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(distributed, "init_process_group", init_process_group)
    with pytest.raises(InterruptedError, match="nccl on cuda:1"), join_ranks("cuda:1"):
        pass


def pretend_two_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (torch.cuda, torch.accelerator):
        monkeypatch.setattr(module, "is_available", lambda: True)
        monkeypatch.setattr(module, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
