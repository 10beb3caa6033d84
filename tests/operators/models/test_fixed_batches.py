"""Rows in, rows out, in the same order, in batches of one shape."""

import numpy as np
import torch
from torch import Tensor

from nextscale.infra.tables.accounting import take_used
from nextscale.operators.models.fixed_batches import Network, prepare_rows, run_fixed
from tests.simulated_gpu import simulate_gpu


def test_rows_keep_their_place_and_batches_their_shape() -> None:
    shapes = []

    def forward(batch: Tensor) -> Tensor:
        shapes.append(tuple(batch.shape))
        assert not batch.requires_grad
        return batch * 2

    rows = [1.0, None, 2.0, 3.0, None, 4.0, 5.0]
    inputs = prepare_rows(lambda row: torch.full((3,), row), rows)
    outputs = run_fixed(inputs, lambda _: forward, batch_rows=2)
    # The five rows that are not None are padded to three batches of two.
    assert shapes == [(2, 3)] * 3
    assert [None if o is None else o.tolist() for o in outputs] == [
        None if row is None else [2 * row] * 3 for row in rows
    ]


def test_the_batch_size_depends_on_the_device_and_padding_is_counted() -> None:
    sizes = []
    rows = [np.zeros(3)] * 40

    def forward(batch: Tensor) -> Tensor:
        sizes.append(len(batch))
        return batch

    # Reset the counters.
    take_used()
    with simulate_gpu() as transfers:
        for device in ("cpu", "auto"):
            run_fixed(rows, lambda _: forward, device=device)
    usage = take_used()
    # A batch has 4 rows on a CPU and 32 on a GPU, where the 40 rows are padded to 64.
    assert (sizes, transfers.num_waits) == ([4] * 10 + [32, 32], 1)
    # The network sees 40 + 64 rows, of which 64 - 40 are padding.
    assert (usage["network_rows"], usage["padded_rows"]) == (104, 24)


def test_the_network_is_not_loaded_without_rows() -> None:
    def load(device: str) -> Network:
        raise AssertionError("there are no rows")

    assert run_fixed([], load, 4) == []
    assert run_fixed([None, None], load, 4) == [None, None]


def test_outputs_do_not_depend_on_neighbours() -> None:
    torch.manual_seed(0)
    network = torch.nn.Sequential(
        torch.nn.Conv2d(3, 16, 3), torch.nn.Flatten(), torch.nn.Linear(16 * 30 * 30, 5)
    )
    images = [torch.randn(3, 32, 32).numpy() for _ in range(11)]
    together = run_fixed(images, lambda _: network, 4)
    for image, output in zip(images, together, strict=True):
        (alone,) = run_fixed([image], lambda _: network, 4)
        assert alone is not None
        assert output is not None
        np.testing.assert_array_equal(alone, output)
