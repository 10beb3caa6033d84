"""Optical flow between two frames: RAFT, or OpenCV's DIS as a cheap alternative.

Z. Teed and J. Deng, "RAFT: Recurrent All-Pairs Field Transforms for Optical Flow"
(arXiv:2003.12039), as torchvision has it; T. Kroeger et al., "Fast Optical Flow using Dense Inverse
Search" (arXiv:1603.03590).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice
from typing import ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.networks.devices import choose_device
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.recipe_paths import FilePath
from nextscale.operators.models.fixed_batches import Network, run_fixed
from nextscale.operators.models.model_files import RAFT_SMALL
from nextscale.operators.video.flow.plain_areas import correct_plain_areas

Pair = tuple[Pixels, Pixels]

FlowField = NDArray[np.float32]
"""[h, w, 2]: how far each pixel of the first frame moves, (x right, y down) in pixels."""

# More elongated frames are squeezed to this ratio, the limit of the paper's schedules (Table 14).
MAX_ASPECT = 4
_MIN_SIDE = 128  # RAFT needs this many pixels for its four pyramid levels at an eighth of the size.
_MULTIPLE = 8
_GPU_BATCH_PIXELS = 128 * 128 * 224  # These are the first frames of 128 pairs in 16:9.
_DTYPES = {"fp32": "float32", "bf16": "bfloat16", "fp16": "float16"}


@dataclass(frozen=True, kw_only=True)
class Flow:
    """Settings of optical flow; `flow` computes it.

    RAFT processes frames of one size in batches of a fixed shape, so that a pair's flow does not
    depend on the other pairs. Raises ConfigError for invalid settings, and (from ``identity``) for
    weights that do not exist or belong to another network.
    """

    version: ClassVar[int] = 3
    # `identity` covers the content of the weights, so their path does not matter.
    not_in_output: ClassVar[tuple[str, ...]] = ("weights", "batch_pairs", "device")

    # The optical flow method. RAFT is a neural network. OpenCV's `dis` is cheaper.
    method: Literal["raft_small", "raft_large", "dis"] = "raft_small"
    # RAFT's weights: a path, `torchvision` to download them, or "" for the bundled weights of
    # raft_small.
    weights: FilePath = ""
    # Flow is computed on frames with this short side, in pixels. The long side is rounded to a
    # multiple of 8.
    short_side: int = 256
    # The number of RAFT's refinement iterations. The time grows linearly with it. On frames 1/8 s
    # apart, the difference from raft_large is 1.02 pixels after 4 iterations, 0.78 after 6, 0.68
    # after 8, 0.63 after 12 and 0.61 after 20.
    updates: int = 8
    # The number of frame pairs per forward pass of RAFT. Null means 1 on a CPU. On a GPU, it
    # depends on the frames' area: 128 for 16:9 with a short side of 128, and 31 with 256.
    batch_pairs: int | None = None
    # The device for RAFT: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"
    # The floating-point precision of RAFT on a GPU.
    precision: Literal["fp32", "bf16", "fp16"] = "fp32"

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
    def is_raft_on_cpu(self) -> bool:
        """Whether this process would run RAFT on a CPU, where DIS is 30 times as fast."""
        return self.is_raft and choose_device(self.device, allow_mps=True).type == "cpu"

    @property
    def identity(self) -> str:
        """Hash or published name of RAFT's weights; "" for the other methods."""
        if not self.is_raft:
            return ""
        if self.method == "raft_small" and not self.weights:  # This case avoids importing PyTorch.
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
        # Do not crop, because rounding a crop would shift the frame against frames of other sizes.
        return resize(rgb, height, width)

    def flow(self, pairs: Sequence[Pair | None]) -> list[FlowField | None]:
        """Compute the motion from the first frame of each pair to the second; None gives None.

        Frames are [h, w, 3] uint8 RGB of any size. The flow has the working size of the first.
        Areas without texture move with the camera or with their outline (see `plain_areas`).
        """
        resized_pairs = [pair and self.resize_pair(pair) for pair in pairs]
        return RawFlows(resized_pairs, self._estimate(resized_pairs)).corrected()

    def resize_pair(self, pair: Pair) -> Pair:
        """Resize both frames to the working size of the first."""
        first, second = pair
        size = self.working_size(*first.shape[:2])
        return self.resize(first, size), self.resize(second, size)

    def estimate_clips(
        self, clips: Sequence[Sequence[Pair | None]], *, dis_first: bool
    ) -> list["RawFlows"]:
        """Only run the flow method, for all clips together so that RAFT gets full batches.

        Each clip lists pairs of the working size. With ``dis_first``, DIS replaces RAFT on a CPU.
        """
        pairs = list(chain.from_iterable(clips))
        is_preliminary = dis_first and any(pairs) and self.is_raft_on_cpu
        method = replace(self, method="dis", weights="") if is_preliminary else self
        flows = iter(method._estimate(pairs))
        return [RawFlows(clip, list(islice(flows, len(clip))), is_preliminary) for clip in clips]

    def _estimate(self, resized_pairs: Sequence[Pair | None]) -> list[FlowField | None]:
        """Return the uncorrected flow of each pair at its working size. None gives None."""
        if not self.is_raft:
            compute = _dis()
            return [None if pair is None else compute(*pair, None) for pair in resized_pairs]

        # A batch of RAFT can only contain frames of one shape.
        flows: list[FlowField | None] = [None] * len(resized_pairs)
        shapes = dict.fromkeys(pair[0].shape for pair in resized_pairs if pair)
        for shape in shapes:
            inputs = [
                np.stack(pair) if pair and pair[0].shape == shape else None
                for pair in resized_pairs
            ]
            gpu_pairs = max(1, _GPU_BATCH_PIXELS // (shape[0] * shape[1]))
            outputs = run_fixed(
                inputs, self._load_raft, self.batch_pairs, self.device, (1, gpu_pairs)
            )
            for i, flow in enumerate(outputs):
                if flow is not None:
                    flows[i] = flow
        return flows

    def _load_raft(self, device: str) -> Network:
        """Load RAFT on a device, and return a function from frame pairs to their flow."""
        import torch

        from nextscale.operators.video.flow.raft import load_raft
        from nextscale.operators.video.flow.raft_forward import estimate_flow

        dtype = getattr(torch, _DTYPES["fp32" if device == "cpu" else self.precision])
        network = load_raft(self.method, self.weights, device, dtype)
        return partial(estimate_flow, network, num_updates=self.updates)


@dataclass(frozen=True)
class RawFlows:
    """Pairs of frames at their working size, and the flow method's output for each."""

    pairs: Sequence[Pair | None]
    flows: Sequence[FlowField | None]
    is_preliminary: bool = False  # Whether DIS has replaced RAFT.

    def refined(self) -> "RawFlows":
        """Return the flows after a search by DIS that starts from them, which runs on a CPU.

        The small RAFT estimates one vector for 8 x 8 pixels, and thus misses limbs and distant
        people. DIS keeps a given vector where it finds no better one.
        """
        compute = _dis()
        flows = [
            None if pair is None or flow is None else compute(*pair, flow)
            for pair, flow in zip(self.pairs, self.flows, strict=True)
        ]
        return replace(self, flows=flows)

    def corrected(self) -> list[FlowField | None]:
        """Return the flows after the correction of plain areas, which runs on a CPU."""
        return [
            None if pair is None or flow is None else correct_plain_areas(*pair, flow)
            for pair, flow in zip(self.pairs, self.flows, strict=True)
        ]


def _grey(rgb: Pixels) -> Pixels:
    return np.asarray(cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY), np.uint8)


def _dis() -> Callable[[Pixels, Pixels, FlowField | None], FlowField]:
    """Return a function that computes flow by Dense Inverse Search, from an optional estimate."""
    method = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)

    def compute(first: Pixels, second: Pixels, estimate: FlowField | None) -> FlowField:
        # Without an initial flow, OpenCV may start from uninitialised memory.
        initial_flow = np.zeros((*first.shape[:2], 2), np.float32)
        if estimate is not None:
            initial_flow[:] = estimate
        return np.asarray(method.calc(_grey(first), _grey(second), initial_flow), np.float32)

    return compute
