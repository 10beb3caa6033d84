"""Convolutions with the padding of TensorFlow. Tests of the networks are in their packages."""

import torch

from nextscale.infra.networks.efficientnet import SameConv


def test_same_padding_matches_tensorflow() -> None:
    # With stride 2, a 4 x 4 image is padded only after its last row and column. All weights are 1,
    # so each output is the sum of its window.
    convolution = SameConv(1, 1, 3, stride=2)
    torch.nn.init.ones_(convolution.weight)
    torch.nn.init.zeros_(convolution.bias)
    image = torch.arange(16.0).reshape(1, 1, 4, 4)
    expected = [[image[0, 0, :3, :3].sum(), image[0, 0, :3, 2:].sum()]]
    expected += [[image[0, 0, 2:, :3].sum(), image[0, 0, 2:, 2:].sum()]]
    assert convolution(image)[0, 0].tolist() == [[float(v) for v in row] for row in expected]

    # A kernel of size 5 needs more padding, in the order left, right, top, bottom.
    assert SameConv(1, 1, 5, stride=2).uneven_padding == (1, 2, 1, 2)
