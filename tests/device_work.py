"""Count the work that code asks of a GPU, on PyTorch's `meta` device.

Operations, FLOPs and bytes are counts. Seconds are a roofline estimate for an H100: an operation
takes the longer of its computation and its memory traffic. Attention and normalisation count as one
kernel each, as on a GPU. So do the compiled operations between two matrix products.
"""

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor, nn
from torch._dynamo.backends.common import aot_autograd
from torch._functorch.aot_autograd import make_boxed_func
from torch._functorch.partitioners import min_cut_rematerialization_partition
from torch.fx.passes.infra.partitioner import CapabilityBasedPartitioner
from torch.fx.passes.operator_support import create_op_support
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.flop_counter import flop_registry

from nextscale.infra.networks.cuda_graphs import CudaGraphs

# NVIDIA's peak of an H100 SXM in bf16, and what its kernels usually reach, in FLOP/s and bytes/s.
PEAK_FLOPS = 989e12
BF16_FLOPS = 700e12
ATTENTION_FLOPS = 350e12
FP32_FLOPS = 55e12
BANDWIDTH = 2.8e12
MEMORY_BYTES = 80 << 30
LAUNCH_S = 5e-6

_CONTEXT_BYTES = 3 << 30  # of CUDA and NCCL, and what an H100 lacks of 80 GiB

_WITHOUT_TRAFFIC = ("empty", "new_empty", "_unsafe_view", "detach", "lift_fresh")
_READ_SELECTED = ("index", "embedding", "gather", "index_select", "_embedding_bag")
_WRITE_SELECTED = ("scatter_add_", "scatter_", "index_add_", "index_put_", "index_copy_")
_WRITE_ONLY = ("zeros_like", "ones_like", "full_like", "new_zeros", "new_full", "fill_", "zero_")
_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
# The types to which CUDA's autocast converts the inputs of our networks' operations (torch.amp).
_AUTOCAST = dict.fromkeys(("conv2d", "linear", "multi_head_attention_forward"), torch.bfloat16)
_AUTOCAST |= dict.fromkeys(("group_norm", "layer_norm", "softmax", "exp"), torch.float32)


@dataclass
class Work:
    """What a block of code has asked of the device."""

    num_operations: int = 0
    flops: float = 0.0
    num_bytes: int = 0  # read from the device's memory, and written to it
    device_s: float = 0.0
    allocated_bytes: int = 0  # of the tensors that the block has created and not freed
    peak_bytes: int = 0

    @property
    def seconds(self) -> float:
        """The time of the device, or that of the host to launch the operations."""
        return max(self.device_s, self.num_operations * LAUNCH_S)

    def add(self, flops: float, num_bytes: int, flops_per_s: float = BF16_FLOPS) -> None:
        self.num_operations += 1
        self.flops += flops
        self.num_bytes += num_bytes
        self.device_s += max(flops / flops_per_s, num_bytes / BANDWIDTH)


def size_of(*values) -> int:
    """Return the bytes of all tensors among the values."""
    return sum(value.nbytes for value in tree_leaves(values) if isinstance(value, Tensor))


class _Counter(TorchDispatchMode):
    def __init__(self, work: Work) -> None:
        super().__init__()
        self.work = work

    @classmethod
    def ignore_compile_internals(cls) -> bool:  # or `torch.compile` does nothing in this mode
        return True

    def allocate(self, inputs, results) -> None:
        """Count the memory of new results until they are freed."""
        old, new = (
            {x.untyped_storage() for x in tree_leaves(tree) if isinstance(x, Tensor) and x.is_meta}
            for tree in (inputs, results)
        )
        for storage in new - old:
            self.work.allocated_bytes += storage.nbytes()
            weakref.finalize(storage, self.free, storage.nbytes())
        self.work.peak_bytes = max(self.work.peak_bytes, self.work.allocated_bytes)

    def free(self, num_bytes: int) -> None:
        self.work.allocated_bytes -= num_bytes

    def fuse(self, graph: torch.fx.GraphModule, _):
        """Compile a graph: fused operations only read their inputs, and write their results."""

        def is_fused(_, node) -> bool:
            operation = getattr(node.target, "overloadpacket", None)
            return node.op == "call_function" and operation not in flop_registry

        support = create_op_support(is_fused)
        fused = CapabilityBasedPartitioner(graph, support, True).partition_and_fuse()
        for part in fused.children():
            part.forward = partial(self.run_fused, part.forward)
        return make_boxed_func(fused)

    def run_fused(self, function, *inputs):
        with _disable_current_modes():
            results = function(*inputs)
        tensors = [x for x in tree_leaves(results) if isinstance(x, Tensor)]
        read = {x.untyped_storage() for x in inputs if isinstance(x, Tensor)}
        written = {x.untyped_storage() for x in tensors} - read
        only_viewed = {x.untyped_storage() for x in tensors if x.dim() == 2 and x.stride(0) == 1}
        self.work.add(0, sum(storage.nbytes() for storage in read - only_viewed | written))
        self.allocate(inputs, results)
        return results

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        name = function.overloadpacket.__name__
        if torch.is_inference_mode_enabled() and _has_kernel(function.name(), _COMPOSITE):
            with self:  # in this mode, operations such as `linear` arrive instead of their parts
                return function._op_dk(_COMPOSITE, *args, **kwargs)
        result = function(*args, **kwargs)
        self.allocate((args, kwargs), result)
        outputs = [x for x in tree_leaves(result) if isinstance(x, Tensor) and x.is_meta]
        if function.is_view or name.startswith(_WITHOUT_TRAFFIC) or not outputs:
            return result
        num_bytes = size_of(args, outputs)
        if name in _READ_SELECTED:
            num_bytes = 2 * size_of(outputs[0])
        elif name in _WRITE_SELECTED:
            num_bytes = 2 * size_of(args[1:])
        elif name in _WRITE_ONLY:
            num_bytes = size_of(outputs)
        formula = flop_registry.get(function.overloadpacket)
        flops = formula(*args, **kwargs, out_val=result) if formula else 0
        is_fp32 = outputs[0].dtype.itemsize > 2
        self.work.add(flops, num_bytes, FP32_FLOPS if is_fp32 else BF16_FLOPS)
        return result


class _Autocast(TorchFunctionMode):
    def __init__(self, enabled: bool, casts: list[bool]) -> None:
        super().__init__()
        self.enabled = enabled
        self.casts = casts

    def __enter__(self):
        self.casts.append(self.enabled)
        return super().__enter__()

    def __exit__(self, *error):
        self.casts.pop()
        return super().__exit__(*error)

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if self.casts[-1] and (dtype := _AUTOCAST.get(getattr(function, "__name__", ""))):
            args, kwargs = tree_map_only(Tensor, lambda x: x.to(dtype), (args, kwargs))
        return function(*args, **kwargs or {})


class Kernel(torch.autograd.Function):
    """A fused operation with a result like its first input: one kernel forward, one backward."""

    @staticmethod
    def forward(ctx, work: Work, flops: float, *inputs: Tensor) -> Tensor:
        is_fp32 = inputs[0].dtype.itemsize > 2
        ctx.work = work
        ctx.flops = flops
        ctx.speed = FP32_FLOPS if is_fp32 else ATTENTION_FLOPS
        work.add(flops, size_of(inputs[0], inputs), ctx.speed)
        ctx.save_for_backward(*inputs)
        return torch.empty_like(inputs[0])

    @staticmethod
    def backward(ctx, _):
        inputs = ctx.saved_tensors
        ctx.work.add(2.5 * ctx.flops, size_of(inputs[0], inputs) * 3 // 2, ctx.speed)
        return None, None, *map(torch.empty_like, inputs)


@contextmanager
def count_work() -> Iterator[Work]:
    """Count the operations of the block on `meta` tensors, whose device has an H100's memory."""
    work = Work()
    autocast = torch.autocast
    is_autocast_enabled = torch.is_autocast_enabled
    map_graphs = CudaGraphs.map
    casts = [False]  # Whether each enclosing block of autocast is enabled.

    def attend(query, key, value, *_, **__):
        return Kernel.apply(work, 4 * query.numel() * key.shape[-2], query, key, value)

    def cast(device_type, dtype=None, enabled=True):  # PyTorch rejects `meta`
        is_meta = device_type == "meta"
        return _Autocast(enabled, casts) if is_meta else autocast(device_type, dtype, enabled)

    def is_casting(*device_type):
        return casts[-1] if device_type == ("meta",) else is_autocast_enabled(*device_type)

    def replay(graphs, function, values, *arguments, **options):
        """The host launches a graph, and copies its input and its output."""
        num_operations = work.num_operations + 3 * len(values)
        results = map_graphs(graphs, function, values, *arguments, **options)
        work.num_operations = num_operations
        return results

    def normalise(norm, x):
        if torch.compiler.is_compiling():
            return F.rms_norm(x, norm.normalized_shape, norm.weight, norm.eps)
        return Kernel.apply(work, 0, x, norm.weight)

    counter = _Counter(work)
    properties = SimpleNamespace(total_memory=MEMORY_BYTES)
    backend = aot_autograd(
        fw_compiler=counter.fuse, partition_fn=min_cut_rematerialization_partition
    )
    compile_counted = partial(torch.compile, backend=backend, dynamic=True)
    memory = {
        "get_device_properties": lambda _=None: properties,
        "mem_get_info": lambda _: (MEMORY_BYTES - _CONTEXT_BYTES, MEMORY_BYTES),
        "memory_reserved": lambda _: 0,
        "max_memory_allocated": lambda _: work.peak_bytes,
        "reset_peak_memory_stats": lambda _: setattr(work, "peak_bytes", work.allocated_bytes),
    }
    with pytest.MonkeyPatch.context() as patch, counter:
        patch.setattr(F, "scaled_dot_product_attention", attend)
        # `zero.Init` of an earlier test replaces it by a function that `_Autocast` does not know.
        patch.setattr(F, "linear", torch._C._nn.linear)
        patch.setattr(nn.RMSNorm, "forward", normalise)
        patch.setattr(torch, "autocast", cast)
        patch.setattr(torch, "is_autocast_enabled", is_casting)
        patch.setattr(CudaGraphs, "map", replay)
        patch.setattr(torch, "compile", lambda function, **_: compile_counted(function))
        patch.setattr(torch.cuda, "is_bf16_supported", lambda **_: True)
        for name, function in memory.items():
            patch.setattr(torch.cuda, name, function)
        yield work
