"""The forward pass of torchvision's RAFT, for inference on large batches.

torchvision's own pass waits for the GPU in each iteration, because it creates its grids on the
host. It also upsamples the flow of every iteration.
"""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torchvision.models.optical_flow._utils import upsample_flow

_BILINEAR = 0  # These are the codes of `torch.grid_sampler_2d`.
_ZERO_PADDING = 0


def estimate_flow(network: Any, frames: Tensor, num_updates: int) -> Tensor:
    """Return the flow [n, h, w, 2] in fp32 of uint8 frame pairs [n, 2, h, w, 3].

    The layers run in the dtype of their weights. Coordinates always have fp32.
    """
    dtype = next(network.parameters()).dtype
    # All first frames come before all second ones.
    images = frames.permute(1, 0, 4, 2, 3).contiguous().flatten(0, 1)
    images = (images.float() / 127.5 - 1.0).to(dtype)
    first, second = network.feature_encoder(images).chunk(2)
    correlation = _Correlation(first, second, network.corr_block)

    context = network.context_encoder(images[: len(frames)])
    hidden_size = network.update_block.hidden_state_size
    hidden = context[:, :hidden_size].tanh()
    context = context[:, hidden_size:].relu()

    flow = torch.zeros_like(hidden[:, :2], dtype=torch.float32)
    for _ in range(num_updates):
        features = correlation.look_up(flow).to(dtype).contiguous()
        hidden, change = network.update_block(hidden, context, features, flow.to(dtype))
        flow = flow + change

    mask = network.mask_predictor and network.mask_predictor(hidden).float()
    upsampled: Tensor = upsample_flow(flow, mask)
    return upsampled.permute(0, 2, 3, 1).contiguous()


class _Correlation:
    """The similarities of all cells of two feature maps [n, d, h, w], at several resolutions."""

    def __init__(self, first: Tensor, second: Tensor, settings: Any) -> None:
        _, dim, height, width = first.shape
        products = (first.flatten(2).mT * dim**-0.5) @ second.flatten(2)
        # Each cell of each first frame has a map [1, h, w] of the second frame.
        self.pyramid = [products.float().view(-1, 1, height, width)]
        for _ in range(settings.num_levels - 1):
            self.pyramid.append(F.avg_pool2d(self.pyramid[-1], 2))

        def steps(start: int, stop: int) -> Tensor:
            return torch.arange(start, stop, dtype=torch.float32, device=first.device)

        self.cells = torch.stack(torch.meshgrid(steps(0, width), steps(0, height), indexing="xy"))
        offsets = steps(-settings.radius, settings.radius + 1)
        window = torch.stack(torch.meshgrid(offsets, offsets, indexing="ij"), dim=-1)

        # At each level, the sampler's coordinates from -1 to 1 are `window + factor * position`.
        self.windows = []
        self.factors = []
        for level, maps in enumerate(self.pyramid):
            sides = (maps.shape[3], maps.shape[2])
            cell_size = torch.stack([window.new_full((), 2 / (side - 1)) for side in sides])
            self.windows.append(window * cell_size - 1)
            self.factors.append(cell_size / 2**level)

    def look_up(self, flow: Tensor) -> Tensor:
        """Return the similarities [n, values, h, w] around the ends of a flow [n, 2, h, w]."""
        num_pairs, _, height, width = flow.shape
        positions = (self.cells + flow).permute(0, 2, 3, 1).reshape(-1, 1, 1, 2)
        levels = []
        for maps, window, factor in zip(self.pyramid, self.windows, self.factors, strict=True):
            grid = torch.addcmul(window, positions, factor)
            # `F.grid_sample` would call cuDNN, which is slow for many small maps.
            samples = torch.grid_sampler_2d(maps, grid, _BILINEAR, _ZERO_PADDING, True)
            levels.append(samples.view(num_pairs, height, width, -1))
        return torch.cat(levels, dim=-1).permute(0, 3, 1, 2)
