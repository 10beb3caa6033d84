"""The output heads and the loss of a pack, for the codes of any tokenizer."""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from nextscale.packing.embedding import InputEmbedding
from nextscale.packing.latent_head import target_bit_logits
from nextscale.packing.loss import TokenLoss, bit_cross_entropy, fused_linear_cross_entropy
from nextscale.packing.tensors import PackTensors


class VocabularyHead(nn.Linear):
    """A linear head over vocabulary ids, which returns the loss and never stores all logits.

    The loss is computed inside ``forward``, because ZeRO-3 only gathers the weight during a call.
    To tie it to an embedding table or use a pretrained head, assign its ``weight``.
    """

    def __init__(self, hidden_size: int, num_rows: int) -> None:
        super().__init__(hidden_size, num_rows, bias=False)

    def forward(  # type: ignore[override]
        self, hidden: Tensor, targets: Tensor, weights: Tensor, first_id: int = 0
    ) -> TokenLoss:
        """Return the weighted cross-entropy of N positions.

        Args:
            hidden: [N, hidden], the final hidden states.
            targets: [N], the target row for each position.
            weights: [N], the loss weights.
            first_id: Rows before this one are left out of the softmax.
        """
        head = self.weight[first_id:]
        return fused_linear_cross_entropy(hidden, head, targets - first_id, weights)


class CodeHead(nn.Linear):
    """A separate head for the image codes that ``embedding`` reads.

    For codes with ids, it predicts a vector, whose dot products with the codebook are the logits.
    For bitwise codes, it predicts a logit per bit. For the tokenizer `latent`, it predicts the
    cell's residual and a precision per bit (see `packing.latent_head`).
    """

    embedding: InputEmbedding

    def __init__(self, embedding: InputEmbedding) -> None:
        code_rows, code_dim = embedding.codebook.shape
        num_outputs = code_rows if embedding.bitwise else code_dim
        if embedding.latents is not None:
            num_outputs += code_dim
        super().__init__(embedding.hidden_size, num_outputs, bias=False)
        # As a submodule, the embedding would appear twice in the model's `state_dict`.
        object.__setattr__(self, "embedding", embedding)

    def logits(self, hidden: Tensor) -> Tensor:
        """Return the logits [..., code_rows] of the codes or of their bits, for sampling.

        For the tokenizer `latent`, the result is instead the input of `latent_head.bit_parameters`.
        """
        outputs: Tensor = self(hidden)
        if self.embedding.bitwise:
            return outputs
        return F.linear(outputs, self.embedding.codebook.to(hidden.dtype))

    def loss(self, hidden: Tensor, pack: PackTensors, weights: Tensor) -> TokenLoss:
        """Return the loss of ``pack.target_codes``, given their states [n, hidden] and weights."""
        outputs = self(hidden)
        if not self.embedding.bitwise:
            table = self.embedding.codebook.to(hidden.dtype)  # DeepSpeed does not cast buffers.
            return fused_linear_cross_entropy(outputs, table, pack.target_codes, weights)
        if self.embedding.latents is not None:
            outputs = target_bit_logits(self.embedding.latents, outputs, pack)
        return bit_cross_entropy(outputs, pack.target_codes, weights)


def pack_loss(
    hidden: Tensor, pack: PackTensors, lm_head: VocabularyHead, code_head: CodeHead | None
) -> TokenLoss:
    """Return the weighted sum of a pack's losses, and the cross-entropy of each target.

    Divide the sum by the sum of ``pack.weights``, over all packs of a step.

    Args:
        hidden: [T, hidden], the final hidden states of all positions. Do not shift them.
        pack: The tensors of the pack.
        lm_head: The head for text, <boi> and <eoi>, with ``vocabulary.first_code`` rows.
        code_head: The head for the codes. With None, ``lm_head`` has ``vocabulary.size`` rows, and
            also predicts the codes (paper, section 2.2).

    Raises:
        ValueError: ``code_head`` is None, but the codes are bitwise.
    """
    hidden = hidden[pack.loss_index]
    if code_head is None:
        if pack.vocabulary.bitwise:
            raise ValueError("code_head is None, but bitwise codes have no ids: pass a CodeHead")
        shared: TokenLoss = lm_head(hidden, pack.targets, pack.weights)
        return shared

    text_index = pack.text_target_index
    code_index = pack.code_target_index
    text = lm_head(hidden[text_index], pack.text_targets, pack.weights[text_index])
    codes = code_head.loss(hidden[code_index], pack, pack.weights[code_index])

    original_order = torch.cat([text_index, code_index]).argsort()
    return TokenLoss(
        text.loss + codes.loss,
        torch.cat([text.cross_entropy, codes.cross_entropy])[original_order],
        torch.cat([text.correct, codes.correct])[original_order],
    )
