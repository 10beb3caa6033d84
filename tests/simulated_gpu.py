"""A GPU for machines without one: it computes on the CPU, and enforces the rules of devices.

PyTorch's fake and meta tensors have no values, so that they end at the first `item` or `numpy`.
Here, tensors are real, and their storage is marked as being on the GPU. This checks values.
`tests.null_gpu` checks what is missing here: compilation, memory, and waits for copies to the GPU.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor
from torch.nn import functional as F
from torch.nn.attention.flex_attention import BlockMask
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from nextscale.infra.networks import cuda_graphs
from nextscale.packing import attention

CUDA = torch.device("cuda", 0)
PROPERTIES = {"device": CUDA, "is_cuda": True, "is_cpu": False}
# They accept tensors of both devices, and their result is on that of the first.
MIXED = {"copy_", "_has_compatible_shallow_copy_type", "__set__", "expand_as", "view_as"}
# They return values to the host, or the shape of their result depends on values.
READING = {"item", "tolist", "__int__", "__float__", "__bool__", "__index__", "equal", "allclose"}
SIZED_BY_VALUES = {"nonzero", "unique", "masked_select", "bincount"}


@dataclass
class Transfers:
    """What the host has received from the GPU. Each transfer waits for all earlier operations."""

    num_waits: int = 0
    bytes_to_host: int = 0


def is_on_gpu(value) -> bool:
    with torch._C.DisableTorchFunction():
        return isinstance(value, Tensor) and hasattr(value.untyped_storage(), "is_on_gpu")


def mark(result):
    for value in tree_leaves(result):
        if isinstance(value, Tensor):
            value.untyped_storage().is_on_gpu = True
    return result


def is_sized_by_values(name: str, args) -> bool:
    if name == "__getitem__":
        return any(is_on_gpu(index) and index.dtype == torch.bool for index in tree_leaves(args[1]))
    return name in SIZED_BY_VALUES or (name == "where" and len(args) == 1)


class Rules(TorchFunctionMode):
    def __init__(self) -> None:
        super().__init__()
        self.transfers = Transfers()

    def receive(self, num_bytes: int) -> None:
        self.transfers.num_waits += 1
        self.transfers.bytes_to_host += num_bytes

    def move(self, tensor: Tensor, to_gpu: bool) -> Tensor:
        if is_on_gpu(tensor) == to_gpu:
            return tensor
        if to_gpu:
            return mark(tensor.clone())
        self.receive(tensor.nbytes)
        return tensor.clone()

    def __torch_function__(self, function, types, args=(), kwargs=None):
        name = getattr(function, "__name__", "")
        kwargs = kwargs or {}
        if name == "_parse_to":
            return function(*args, **kwargs)
        if name == "__get__" and function.__self__.__name__ in PROPERTIES and is_on_gpu(args[0]):
            return PROPERTIES[function.__self__.__name__]
        if name in ("cuda", "cpu"):
            return self.move(args[0], name == "cuda")
        kwargs.pop("pin_memory", None)
        if name == "pin_memory":
            return args[0]
        if name in ("to", "type_as"):
            return self.convert(*args, **kwargs)
        tensors = [value for value in tree_leaves((args, kwargs)) if isinstance(value, Tensor)]
        on_gpu = any(map(is_on_gpu, tensors))
        if on_gpu and name in ("numpy", "__array__"):
            raise TypeError("can't convert a tensor on the GPU to numpy")
        if kwargs.get("device") is not None:
            target = torch.device(kwargs["device"]).type
            result = function(*args, **kwargs | {"device": "cpu" if target == "cuda" else target})
            return result if target == "meta" else self.move(result, target == "cuda")
        if on_gpu and (name in READING or is_sized_by_values(name, args)):
            self.receive(tensors[0].nbytes if name == "tolist" else 8)
        if name == "copy_" and on_gpu and not is_on_gpu(args[0]):
            self.receive(args[0].nbytes)
        if name in MIXED:
            return function(*args, **kwargs)
        checked = tensors
        if name in ("__getitem__", "__setitem__") and is_on_gpu(args[0]):  # indices may be anywhere
            checked = [value for value in args[2:] if isinstance(value, Tensor)]
        if on_gpu and any(tensor.dim() and not is_on_gpu(tensor) for tensor in checked):
            raise RuntimeError(f"{name} has tensors on the GPU and on the CPU")
        result = function(*args, **kwargs)
        return mark(result) if on_gpu else result

    def convert(self, tensor, *args, copy=False, **kwargs):
        if args and isinstance(args[0], Tensor):
            args = (CUDA if is_on_gpu(args[0]) else args[0].device, args[0].dtype)
        device, dtype, _, layout = torch._C._nn._parse_to(*args, **kwargs)
        to_gpu = is_on_gpu(tensor) if device is None else device.type == "cuda"
        converted = tensor.to(dtype, copy=copy, memory_format=layout or torch.preserve_format)
        if is_on_gpu(tensor):
            mark(converted)
        return self.move(converted, to_gpu)


def expand_blocks(counts, indices, size):
    """Return [T, T], which pairs are in the blocks that a BlockMask lists."""
    is_listed = torch.arange(indices.shape[-1], device=indices.device) < counts[0, 0, :, None]
    blocks = torch.zeros_like(is_listed).scatter(1, indices[0, 0].long(), is_listed)
    return blocks.repeat_interleave(size, dim=0).repeat_interleave(size, dim=1)


def dense_attention(query, key, value, block_mask, enable_gqa):
    """Attend to the same pairs as FlexAttention, which has no backward pass on the CPU."""
    size, _ = block_mask.BLOCK_SIZE
    is_partial = expand_blocks(block_mask.kv_num_blocks, block_mask.kv_indices, size)
    is_full = expand_blocks(block_mask.full_kv_num_blocks, block_mask.full_kv_indices, size)
    positions = torch.arange(query.shape[2], device=query.device)
    is_visible = block_mask.mask_mod(None, None, positions[:, None], positions[None])
    mask = is_full | (is_partial & is_visible)
    return F.scaled_dot_product_attention(query, key, value, mask, enable_gqa=enable_gqa)


@contextmanager
def simulate_gpu(memory_bytes: int = 80 << 30) -> Iterator[Transfers]:
    """Run the block as on a machine with one GPU. FlexAttention is replaced by a dense mask."""
    answers = {
        "is_available": True,
        "is_bf16_supported": True,
        "device_count": 1,
        "is_current_stream_capturing": False,
        "get_device_properties": SimpleNamespace(total_memory=memory_bytes),
    }
    with pytest.MonkeyPatch.context() as patch, Rules() as rules:
        for name, answer in answers.items():
            patch.setattr(torch.cuda, name, lambda *_, answer=answer, **__: answer)
        # Transposing the mask needs `vmap`, whose tensors have no storage that could be marked.
        untransposed = partial(BlockMask.from_kv_blocks, compute_q_blocks=False)
        patch.setattr(BlockMask, "from_kv_blocks", untransposed)
        patch.setattr(attention, "_flex_attention", lambda: dense_attention)
        patch.setattr(cuda_graphs, "can_record", lambda _: False)
        yield rules.transfers
