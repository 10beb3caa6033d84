"""Our forward pass of RAFT gives the flow of torchvision's."""

import numpy as np
import pytest
import torch
from skimage import data
from torchvision.models.optical_flow import raft_large

from nextscale.operators.video.flow.raft import load_raft
from nextscale.operators.video.flow.raft_forward import estimate_flow


@pytest.mark.parametrize("method", ["raft_small", "raft_large"])
@torch.inference_mode()
def test_the_flow_equals_that_of_torchvision(method):
    torch.manual_seed(0)
    network = load_raft(method, "", "cpu") if method == "raft_small" else raft_large().eval()
    # The frames are not square, and their pyramid has odd sides. The pairs move differently.
    photo = data.astronaut()
    pairs = [(photo[:128, :168], photo[top : top + 128, 5:173]) for top in (0, 9)]
    frames = torch.from_numpy(np.array(pairs))

    flow = estimate_flow(network, frames, num_updates=3)

    first, second = (frames.permute(1, 0, 4, 2, 3) / 127.5 - 1).contiguous()
    expected = network(first, second, num_flow_updates=3)[-1].permute(0, 2, 3, 1)
    assert expected.abs().mean() > 0.1
    torch.testing.assert_close(flow, expected, atol=2e-3, rtol=0)
