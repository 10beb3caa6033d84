"""Convolutions with the padding of TensorFlow. Tests of the networks are in their packages."""

import torch

from nextscale.infra.networks.efficientnet import SameConv


def test_same_padding_is_that_of_tensorflow() -> None:
    # stride 2 on 4 x 4 pads one row and column after, none before: output 0 sees inputs 0..2
    convolution = SameConv(1, 1, 3, stride=2)
    torch.nn.init.ones_(convolution.weight)
    torch.nn.init.zeros_(convolution.bias)
    image = torch.arange(16.0).reshape(1, 1, 4, 4)
    expected = [[image[0, 0, :3, :3].sum(), image[0, 0, :3, 2:].sum()]]
    expected += [[image[0, 0, 2:, :3].sum(), image[0, 0, 2:, 2:].sum()]]
    assert convolution(image)[0, 0].tolist() == [[float(v) for v in row] for row in expected]
    assert SameConv(1, 1, 5, stride=2).uneven_padding == (1, 2, 1, 2)
