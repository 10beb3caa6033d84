"""Count the FLOPs of a training pass with PyTorch, independently of the cost model."""

import torch
from torch.utils.flop_counter import FlopCounterMode

from nextscale.packing.tensors import PackTensors
from nextscale.trainer.model import Decoder


def _count_in_place_product(_, left, right, **_options) -> int:
    return 2 * left[0] * left[1] * right[1]


def count_products(model: Decoder, pack: PackTensors) -> int:
    """Return the FLOPs of all matrix products outside of attention, forward and backward."""
    # The counter does not know the in-place product of the fused loss.
    in_place = {torch.ops.aten.addmm_: _count_in_place_product}
    with FlopCounterMode(display=False, custom_mapping=in_place) as counter:
        model(pack).loss.backward()
    by_operation = counter.get_flop_counts()["Global"]
    return sum(flops for name, flops in by_operation.items() if "attention" not in str(name))


def attention_flops_per_pair(model_config, checkpointing: bool) -> float:
    """Return the FLOPs of a fused attention kernel for one attended pair, in all layers.

    PyTorch's counter ignores the mask, so attention is counted from its pairs. The forward pass has
    two products, and the backward pass five (FlashAttention-2, arXiv:2307.08691, section 4.1).
    """
    num_products = 2 + 5 + (2 if checkpointing else 0)
    width = model_config.num_heads * model_config.head_dim
    return model_config.num_layers * num_products * 2 * width
