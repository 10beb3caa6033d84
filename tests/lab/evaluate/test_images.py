"""The networks that rate generated images run on the device of the model."""

from types import SimpleNamespace

import numpy as np
import pytest

from nextscale.lab.evaluate.images import ImageMeasures
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.pipelines.recipes.sections import Evaluate
from tests.simulated_gpu import simulate_gpu


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("device", "own_device", "on_gpu"),
    [("cpu", "auto", [False, False]), ("cuda:0", "cpu", [False, True])],
)
def test_measures_use_the_given_device_unless_they_name_one(device, own_device, on_gpu):
    """The operator of `rate` has its own device, while `features` uses the given device."""
    section = Evaluate(operators=(Aesthetics(device=own_device, batch_rows=1),))
    images = [np.full((64, 64, 3), 128, np.uint8)]
    with simulate_gpu() as transfers:
        measures = ImageMeasures(SimpleNamespace(evaluate=section, encoder=None), device)
        measures.rate(images, ["grey"])
        num_waits = transfers.num_waits
        measures.features(images)
    # The host waits only for work on the GPU. The values are for `rate` and for `features`.
    assert [num_waits > 0, transfers.num_waits > num_waits] == on_gpu
