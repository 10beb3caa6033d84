"""Optical flow between two frames: RAFT, or OpenCV's DIS and Farneback as cheap alternatives.

Z. Teed and J. Deng, "RAFT: Recurrent All-Pairs Field Transforms for Optical Flow"
(arXiv:2003.12039), as torchvision has it; T. Kroeger et al., "Fast Optical Flow using Dense Inverse
Search" (arXiv:1603.03590); G. Farnebäck, "Two-frame motion estimation based on polynomial
expansion" (SCIA 2003).
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.recipe_paths import FilePath
from nextscale.operators.models.fixed_batches import Network, run_fixed
from nextscale.operators.models.model_files import RAFT_SMALL
from nextscale.operators.video.flow.plain_areas import correct_plain_areas

if TYPE_CHECKING:
    from torch import Tensor

Pair = tuple[Pixels, Pixels]

FlowField = NDArray[np.float32]
"""[h, w, 2]: how far each pixel of the first frame moves, (x right, y down) in pixels."""

MAX_ASPECT = 4  # as in the schedules (Table 14); longer frames are squeezed to it
_MIN_SIDE = 128  # pixels; RAFT has a pyramid of four levels over an eighth of the size
_MULTIPLE = 8
_DTYPES = {"fp32": "float32", "bf16": "bfloat16", "fp16": "float16"}


@dataclass(frozen=True, kw_only=True)
class Flow:
    """Settings of optical flow; `flow` computes it.

    RAFT processes frames of one size in batches of a fixed shape, so that a pair's flow does not
    depend on the other pairs. Raises ConfigError for invalid settings, and (from ``identity``) for
    weights that do not exist or belong to another network.
    """

    version: ClassVar[int] = 3
    # The identity has the hash of the weights.
    not_in_output: ClassVar[tuple[str, ...]] = ("weights", "batch_pairs", "device")

    method: Literal["raft_small", "raft_large", "dis", "farneback"] = "raft_small"
    # Of RAFT: a path, `torchvision` to download them, or "" for the bundled ones of raft_small.
    weights: FilePath = ""
    # Pixels. Frames are resized to it, and their long side to the nearest multiple of 8.
    short_side: int = 256
    # Refinements of RAFT. On frames 1/8 s apart, the error to raft_large is 1.02 pixels after 4,
    # 0.78 after 6, 0.68 after 8, 0.63 after 12 and 0.61 after 20; the time grows linearly.
    updates: int = 8
    batch_pairs: int | None = None  # per forward pass of RAFT; null: 1 on a CPU, 16 on a GPU
    device: str = "auto"  # of RAFT: cpu, cuda or cuda:N; auto: a GPU if the worker has one
    precision: Literal["fp32", "bf16", "fp16"] = "fp32"  # of RAFT on a GPU

    def __post_init__(self) -> None:
        if self.short_side % _MULTIPLE or self.short_side < _MIN_SIDE:
            raise ConfigError(
                f"short_side is {self.short_side}: choose a multiple of {_MULTIPLE}, at least "
                f"{_MIN_SIDE}"
            )
        check_range(self, ("updates", "batch_pairs"), 1)
        if self.precision != "fp32" and self.device == "cpu":
            raise ConfigError(f"precision {self.precision} needs an accelerator: set `device`")
        if not self.is_raft and self.weights:
            raise ConfigError(f"method {self.method} does not use `weights`: leave them empty")
        if self.method == "raft_large" and not self.weights:
            raise ConfigError(
                "method raft_large needs `weights`: torchvision, or a path (see "
                "operators/weights/README.md)"
            )

    @property
    def is_raft(self) -> bool:
        return self.method.startswith("raft")

    @property
    def identity(self) -> str:
        """Hash or published name of RAFT's weights; "" for the other methods."""
        if not self.is_raft:
            return ""
        if self.method == "raft_small" and not self.weights:  # without importing PyTorch
            return hash_file(RAFT_SMALL)
        from nextscale.operators.video.flow import raft

        return raft.identity(self.method, self.weights)

    def working_size(self, height: int, width: int) -> tuple[int, int]:
        """Return the (height, width) at which the flow of a frame of this size is computed."""
        ratio = min(max(height, width) / min(height, width), MAX_ASPECT)
        long = max(round(self.short_side * ratio / _MULTIPLE) * _MULTIPLE, self.short_side)
        return (long, self.short_side) if height > width else (self.short_side, long)

    def resize(self, rgb: Pixels, size: tuple[int, int] | None = None) -> Pixels:
        """Resize a frame [h, w, 3] to ``size`` (height, width), by default its working size."""
        height, width = size or self.working_size(*rgb.shape[:2])
        # The whole frame: a crop to whole pixels would shift it against frames of other sizes.
        return resize(rgb, height, width)

    def flow(self, pairs: Sequence[Pair | None]) -> list[FlowField | None]:
        """Compute the motion from the first frame of each pair to the second; None gives None.

        Frames are [h, w, 3] uint8 RGB of any size. The flow has the working size of the first.
        Areas without texture move with the camera or with their outline (see `plain_areas`).
        """
        ready: list[Pair | None] = []
        for pair in pairs:
            if pair is None:
                ready.append(None)
            else:
                size = self.working_size(*pair[0].shape[:2])
                ready.append((self.resize(pair[0], size), self.resize(pair[1], size)))
        return [
            None if pair is None or flow is None else correct_plain_areas(*pair, flow)
            for pair, flow in zip(ready, self._estimate(ready), strict=True)
        ]

    def _estimate(self, ready: Sequence[Pair | None]) -> list[FlowField | None]:
        if not self.is_raft:
            compute = _dis() if self.method == "dis" else _farneback
            return [None if pair is None else compute(*map(_grey, pair)) for pair in ready]
        flows: list[FlowField | None] = [None] * len(ready)
        for shape in dict.fromkeys(pair[0].shape for pair in ready if pair):
            here = [np.stack(pair) if pair and pair[0].shape == shape else None for pair in ready]
            found = run_fixed(here, self._load_raft, self.batch_pairs, self.device, (1, 16))
            for i, field in enumerate(found):
                flows[i] = flows[i] if field is None else field
        return flows

    def _load_raft(self, device: str) -> Network:
        import torch

        from nextscale.operators.video.flow import raft

        network = raft.load_raft(self.method, self.weights, device)
        precision: AbstractContextManager[Any] = nullcontext()
        if self.precision != "fp32" and device != "cpu":
            dtype = getattr(torch, _DTYPES[self.precision])
            precision = torch.autocast(torch.device(device).type, dtype)

        def estimate(frames: "Tensor") -> "Tensor":
            """[n, 2, h, w, 3] uint8 -> [n, h, w, 2]."""
            first, second = (frames.permute(1, 0, 4, 2, 3).float() / 127.5 - 1.0).contiguous()
            with precision:
                fields: list[Tensor] = network(first, second, num_flow_updates=self.updates)
            return fields[-1].permute(0, 2, 3, 1).contiguous()

        return estimate


def _grey(rgb: Pixels) -> Pixels:
    return np.asarray(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY), np.uint8)


def _dis() -> Callable[[Pixels, Pixels], FlowField]:
    method = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)

    def compute(first: Pixels, second: Pixels) -> FlowField:
        # Without an initial flow, OpenCV may start from uninitialised memory.
        start = np.zeros((*first.shape, 2), np.float32)
        return np.asarray(method.calc(first, second, start), np.float32)

    return compute


def _farneback(first: Pixels, second: Pixels) -> FlowField:
    start = np.zeros((*first.shape, 2), np.float32)
    field = cv2.calcOpticalFlowFarneback(first, second, start, 0.5, 5, 15, 3, 5, 1.2, 0)
    return np.asarray(field, np.float32)
