"""Replay the kernels of a function from CUDA graphs, instead of launching each from Python.

A launch costs the host about 15 microseconds, which is longer than most kernels of a single image
take. A graph needs no compiler, takes as long to record as two calls, and gives the same bits.
"""

import threading
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

Function = Callable[..., Tensor]


class _Graph(NamedTuple):
    """The recorded kernels, and the tensors at whose addresses they read and write."""

    kernels: torch.cuda.CUDAGraph
    input: Tensor
    output: Tensor


class _Lane:
    """A stream with its graphs. They run one after another, so they share their memory."""

    def __init__(self, device: torch.device) -> None:
        self.stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._pool = torch.cuda.graph_pool_handle()
        self._graphs: dict[Hashable, _Graph] = {}

    def call(self, function: Function, value: Tensor, arguments: tuple[Hashable, ...]) -> Tensor:
        key = (value.shape, value.dtype, arguments)
        with torch.cuda.stream(self.stream):
            if key not in self._graphs:
                self._graphs[key] = self._record(function, value.clone(), arguments)
            graph = self._graphs[key]
            graph.input.copy_(value)
            graph.kernels.replay()
            return graph.output.clone()

    def _record(self, function: Function, value: Tensor, arguments: tuple[Hashable, ...]) -> _Graph:
        function(value, *arguments)  # Libraries set themselves up, which a graph cannot contain.
        kernels = torch.cuda.CUDAGraph()
        # `torch.cuda.graph` would wait for the GPU, and free PyTorch's cached memory.
        kernels.capture_begin(self._pool, capture_error_mode="thread_local")
        try:
            output = function(value, *arguments)
        finally:
            kernels.capture_end()
        return _Graph(kernels, value, output)


class CudaGraphs:
    """The graphs of one function on one device. A copy starts without graphs."""

    def __init__(self) -> None:
        self._lanes: list[_Lane] = []
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        return CudaGraphs, ()

    @torch.inference_mode()
    def map(
        self,
        function: Function,
        values: Sequence[Tensor],
        *arguments: Hashable,
        num_streams: int = 1,
    ) -> list[Tensor]:
        """Return ``function(value, *arguments)`` for each value, without waiting for the GPU.

        Args:
            function: It must not read values from the GPU, and its other tensors must outlive this
                object. Off a GPU, it is simply called.
            values: One or more inputs. Each new shape is recorded once for each stream.
            arguments: Further arguments, which are also part of a graph's key.
            num_streams: How many values are computed at once, so that small kernels fill the GPU.
        """
        if not can_record(values[0]):
            return [function(value, *arguments) for value in values]

        device = values[0].device
        caller = torch.cuda.current_stream(device)
        num_lanes = min(num_streams, len(values))
        with self._lock:
            self._lanes += [_Lane(device) for _ in range(num_lanes - len(self._lanes))]
            lanes = self._lanes[:num_lanes]
            for lane in lanes:
                lane.stream.wait_stream(caller)
            try:
                return [
                    lanes[index % num_lanes].call(function, value, arguments)
                    for index, value in enumerate(values)
                ]
            finally:
                for lane in lanes:
                    caller.wait_stream(lane.stream)


def can_record(value: Tensor) -> bool:
    """Return whether a tensor is on a GPU, and no caller compiles or records its own graph."""
    if not value.is_cuda or torch.compiler.is_compiling():
        return False
    return not torch.cuda.is_current_stream_capturing()
