"""Cost of a sequence: FLOPs from a model's shape, or seconds from fitted coefficients.

The cost is linear in five exact counts (`infra.sequence.segments.Counts`):

- Positions determine the work of the linear layers.
- Attended query-key pairs determine the work of attention.
- Text targets and code targets determine the work of the output heads. With bitwise codes, the
  head of a code is thousands of times cheaper than the head of a text id.
- Image cells determine the work of the input embedding, which only matters for small models.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.sequence.layout import Vocabulary
from nextscale.packing.positions import NUM_CELL_FEATURES

Size = Literal["0.5b", "1.5b", "3b", "7b", "14b", "32b", "72b"]
Head = Literal["shared", "codebook"]
"""Whether codes share the head of the text, or a separate head predicts a codebook's vectors."""

PAPER_VOCABULARY = Vocabulary(num_codes=16_384)
# Presets assume this width for the vectors of codes. Any usual width changes under 0.1% of a cost.
_PRESET_CODE_DIM = 32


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
    vocabulary: Vocabulary
    code_dim: int = _PRESET_CODE_DIM  # The width of the codes' vectors.
    head: Head = "shared"  # Bitwise codes always have their own head.
    is_latent: bool = False  # Whether the codes are those of the tokenizer `latent`.

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if type(value) is int and value < 1:
                raise ValueError(f"{name} is {value}: use 1 or more")

    @property
    def shares_head(self) -> bool:
        """Whether one head predicts both text and codes."""
        return self.head == "shared" and not self.vocabulary.bitwise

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
    def text_head_flops(self) -> int:
        """Forward and backward FLOPs of the output head for one text target."""
        num_rows = self.vocabulary.size if self.shares_head else self.vocabulary.first_code
        return _product_flops(self.hidden, num_rows)

    @property
    def code_head_flops(self) -> int:
        """Forward and backward FLOPs of the output head for one code target (`packing.heads`)."""
        code_rows = self.vocabulary.code_rows
        if self.shares_head:
            return self.text_head_flops
        if self.is_latent:
            return _product_flops(self.hidden, code_rows + self.code_dim)
        if self.vocabulary.bitwise:
            return _product_flops(self.hidden, code_rows)
        logits = _product_flops(self.code_dim, code_rows, num_gradients=1)  # The codebook is fixed.
        return _product_flops(self.hidden, self.code_dim) + logits

    @property
    def cell_flops(self) -> int:
        """Forward and backward FLOPs of the input embedding for one cell (`packing.embedding`)."""
        is_codebook_fixed = self.is_latent or self.head == "codebook"
        first_layer = _product_flops(self.code_dim, self.hidden, 1 if is_codebook_fixed else 2)
        second_layer = _product_flops(self.hidden, self.hidden)
        place = _product_flops(NUM_CELL_FEATURES, self.hidden, num_gradients=1)
        return first_layer + second_layer + place


def _product_flops(num_inputs: int, num_outputs: int, num_gradients: int = 2) -> int:
    """Return the training FLOPs of a linear layer for one position.

    The gradient of the inputs and the gradient of the weights each cost one more product.
    """
    return 2 * num_inputs * num_outputs * (1 + num_gradients)


# From the config.json of huggingface.co/Qwen/Qwen2.5-*.
_SMALL = replace(PAPER_VOCABULARY, text_size=151_936)
_LARGE = replace(PAPER_VOCABULARY, text_size=152_064)
_QWEN2_5: dict[Size, ModelShape] = {
    "0.5b": ModelShape(896, 24, 14, 2, 64, 4_864, _SMALL),
    "1.5b": ModelShape(1_536, 28, 12, 2, 128, 8_960, _SMALL),
    "3b": ModelShape(2_048, 36, 16, 2, 128, 11_008, _SMALL),
    "7b": ModelShape(3_584, 28, 28, 4, 128, 18_944, _LARGE),
    "14b": ModelShape(5_120, 48, 40, 8, 128, 13_824, _LARGE),
    "32b": ModelShape(5_120, 64, 40, 8, 128, 27_648, _LARGE),
    "72b": ModelShape(8_192, 80, 64, 8, 128, 29_568, _LARGE),
}
PRESETS: Mapping[str, Size] = {f"qwen2.5-{size}": size for size in _QWEN2_5}
"""Sizes by the model names that options and recipes use."""


def qwen2_5(size: Size, codes: Vocabulary = PAPER_VOCABULARY) -> ModelShape:
    """Return the shape of Qwen2.5 with its own text ids, and with the codes of a vocabulary."""
    shape = _QWEN2_5[size]
    return replace(shape, vocabulary=replace(codes, text_size=shape.vocabulary.text_size))


@dataclass(frozen=True)
class Coefficients:
    """Coefficients of the linear cost model, all in ``unit``."""

    per_token: float  # Cost of one position.
    per_pair: float  # Cost of one attended query-key pair.
    per_loss: float  # Additional cost of a position whose target is text or <boi>.
    per_pack: float = 0.0  # Fixed cost of a pack.
    unit: str = "FLOP"
    per_cell: float = 0.0  # Additional cost of a position whose input is a cell of an image.
    per_code_target: float = 0.0  # Additional cost of a position whose target is a code.

    @property
    def per_term(self) -> dict[str, float]:
        """The coefficient for each name that `cost_terms` returns."""
        return {
            "token": self.per_token,
            "pair": self.per_pair,
            "text target": self.per_loss,
            "code target": self.per_code_target,
            "image cell": self.per_cell,
        }


def flop_coefficients(shape: ModelShape, *, checkpointing: bool = False) -> Coefficients:
    """Return the cost coefficients, in FLOPs, for training a model of the given shape.

    The backward pass costs twice the forward pass. Fused attention recomputes the scores in its
    backward pass, which therefore costs 2.5 forward passes. Full checkpointing adds one forward
    pass of the layers. PyTorch stops it before each layer's last product, whose result no gradient
    needs.
    """
    recomputed = 1.0 if checkpointing else 0.0
    last_product = 2 * shape.intermediate * shape.hidden
    per_layer = (3 + recomputed) * shape.layer_flops_per_token - recomputed * last_product
    return Coefficients(
        per_token=shape.num_layers * per_layer,
        per_pair=(3.5 + recomputed) * shape.num_layers * shape.layer_flops_per_pair,
        per_loss=shape.text_head_flops,
        per_cell=shape.cell_flops,
        per_code_target=shape.code_head_flops,
    )


def cost_terms(counts: Iterable[ArrayLike]) -> dict[str, NDArray[np.float64]]:
    """Return the numbers that the coefficients multiply, by name.

    ``counts`` is a `Counts`, or five arrays of equal shape in the order of its fields.
    """
    tokens, targets, pairs, cells, codes = (np.asarray(values, np.float64) for values in counts)
    return {
        "token": tokens,
        "pair": pairs,
        "text target": targets - codes,
        "code target": codes,
        "image cell": cells,
    }


def cost(counts: Iterable[ArrayLike], coefficients: Coefficients) -> NDArray[np.float64]:
    """Return the cost of each sequence in the coefficients' unit, without the fixed cost per pack.

    ``counts`` is a `Counts`, or five arrays of equal shape in the order of its fields.
    """
    terms = cost_terms(counts)
    # Unlike a matrix product, this sum is rounded in the same way on every machine.
    return np.asarray(sum(factor * terms[name] for name, factor in coefficients.per_term.items()))
