"""Cost of a sequence: FLOPs from a model's shape, or seconds from fitted coefficients.

The cost is linear in three exact counts (`infra.sequence.layout.count`):

- ``num_tokens``, the number of positions, determines the work of the linear layers.
- ``num_pairs``, the number of attended query-key pairs, determines the work of attention.
- ``num_loss``, the number of positions with a target, determines the work of the output head.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.sequence.layout import Vocabulary

Size = Literal["0.5b", "1.5b", "3b", "7b", "14b", "32b", "72b"]


@dataclass(frozen=True)
class ModelShape:
    """Sizes of a decoder with grouped-query attention, a gated MLP and an output head.

    An output head that is tied to the embeddings costs the same as a separate head.
    """

    hidden: int
    num_layers: int
    num_heads: int
    num_kv_heads: int
    head_dim: int
    intermediate: int
    vocabulary: int

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if value < 1:
                raise ValueError(f"{name} is {value}: use 1 or more")

    @property
    def layer_flops_per_token(self) -> int:
        """Forward FLOPs of one layer's query, key, value, output and gated MLP products."""
        query_and_output = 4 * self.hidden * self.num_heads * self.head_dim
        key_and_value = 4 * self.hidden * self.num_kv_heads * self.head_dim
        mlp = 6 * self.hidden * self.intermediate
        return query_and_output + key_and_value + mlp

    @property
    def layer_flops_per_pair(self) -> int:
        """Forward FLOPs of one layer's attention for one query-key pair.

        This counts the score and the weighted sum. Grouped-query attention does not reduce them.
        """
        return 4 * self.num_heads * self.head_dim

    @property
    def head_flops_per_loss(self) -> int:
        """Forward FLOPs of the output head at one position with a target."""
        return 2 * self.hidden * self.vocabulary


# From the config.json of huggingface.co/Qwen/Qwen2.5-*, with the text vocabulary only.
_QWEN2_5: dict[Size, ModelShape] = {
    "0.5b": ModelShape(896, 24, 14, 2, 64, 4_864, 151_936),
    "1.5b": ModelShape(1_536, 28, 12, 2, 128, 8_960, 151_936),
    "3b": ModelShape(2_048, 36, 16, 2, 128, 11_008, 151_936),
    "7b": ModelShape(3_584, 28, 28, 4, 128, 18_944, 152_064),
    "14b": ModelShape(5_120, 48, 40, 8, 128, 13_824, 152_064),
    "32b": ModelShape(5_120, 64, 40, 8, 128, 27_648, 152_064),
    "72b": ModelShape(8_192, 80, 64, 8, 128, 29_568, 152_064),
}
PRESETS: Mapping[str, Size] = {f"qwen2.5-{size}": size for size in _QWEN2_5}
"""Sizes by the model names that options and recipes use."""


def qwen2_5(size: Size, num_codes: int = 16_384) -> ModelShape:
    """Return the shape of Qwen2.5, with ``<boi>``, ``<eoi>`` and ``num_codes`` codes added."""
    shape = _QWEN2_5[size]
    return replace(shape, vocabulary=Vocabulary(num_codes, shape.vocabulary).size)


@dataclass(frozen=True)
class Coefficients:
    """Coefficients of the linear cost model, all in ``unit``."""

    per_token: float  # Cost of one position.
    per_pair: float  # Cost of one attended query-key pair.
    per_loss: float  # Additional cost of a position with a target.
    per_pack: float = 0.0  # Fixed cost of a pack.
    unit: str = "FLOP"


def flop_coefficients(shape: ModelShape, *, checkpointing: bool = False) -> Coefficients:
    """Return the cost coefficients, in FLOPs, for training a model of the given shape.

    The backward pass costs twice the forward pass. Fused attention recomputes the scores in its
    backward pass, which therefore costs 2.5 forward passes. Full checkpointing adds one forward
    pass of the layers, without the head.
    """
    recomputed = 1.0 if checkpointing else 0.0
    return Coefficients(
        per_token=(3 + recomputed) * shape.num_layers * shape.layer_flops_per_token,
        per_pair=(3.5 + recomputed) * shape.num_layers * shape.layer_flops_per_pair,
        per_loss=3.0 * shape.head_flops_per_loss,
    )


def cost(
    num_tokens: ArrayLike, num_loss: ArrayLike, num_pairs: ArrayLike, coefficients: Coefficients
) -> NDArray[np.float64]:
    """Return the cost of each sequence, without the fixed cost per pack.

    Args:
        num_tokens: The number of positions. All three counts have the same shape.
        num_loss: The number of positions with a target.
        num_pairs: The number of attended query-key pairs.
        coefficients: The cost model, which determines the unit of the result.
    """
    total = coefficients.per_token * np.asarray(num_tokens, np.float64)
    # Adding in place saves memory.
    total += coefficients.per_pair * np.asarray(num_pairs, np.float64)
    total += coefficients.per_loss * np.asarray(num_loss, np.float64)
    return total
