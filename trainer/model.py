"""The decoder: a transformer over text and multi-scale visual codes (paper section 2.2).

It uses grouped-query attention, SwiGLU, RMSNorm and multi-scale 3D RoPE. Parameters are named as in
Llama and Qwen, so that their text weights load by name. A pack is a single sequence, so
tensors are [T, hidden] without a batch axis.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.sequence.layout import Vocabulary
from nextscale.packing import attention
from nextscale.packing.embedding import InputEmbedding, standardise
from nextscale.packing.heads import CodeHead, VocabularyHead, pack_loss
from nextscale.packing.loss import TokenLoss
from nextscale.packing.rope import RotaryEmbedding, rotate
from nextscale.packing.tensors import PackTensors
from nextscale.trainer.config import ModelConfig

NEW_PARTS = ("vision.", "length_gain", "code_head.")
"""Prefixes of the parameters that a language model does not have."""
_INITIAL_ROWS = 1024  # Random matrices are drawn on the host, this many rows at a time.

Rotation = tuple[Tensor, Tensor]
"""The cosines and sines of the rotary angles, each [T, head_dim]."""
Attend = Callable[[Tensor, Tensor, Tensor], Tensor]
"""Attention over queries, keys and values [heads, T, head_dim], with a mask or a cache."""
Weights = Mapping[str, Callable[[], Tensor]]
"""Functions that read tensors of the decoder by name, so that only one is in memory at a time."""
# Layers do not use random numbers, so preserving the random state is useless.
_checkpoint = partial(checkpoint, use_reentrant=False, preserve_rng_state=False)


class HeadProjection(nn.Linear):
    """Projects [T, hidden] to [heads, T, head_dim]."""

    def __init__(self, config: ModelConfig, num_heads: int) -> None:
        super().__init__(config.hidden_size, num_heads * config.head_dim, config.attention_bias)
        self.head_dim = config.head_dim

    def forward(self, x: Tensor) -> Tensor:
        heads = F.linear(x, self.weight).view(len(x), -1, self.head_dim)
        # In ZeRO's flat buffer, the bias is not aligned. As a part of the product, it would select
        # a kernel that is seven times slower.
        if self.bias is not None:
            heads = heads + self.bias.view(-1, self.head_dim)
        return heads.transpose(0, 1)


class Attention(nn.Module):
    """The projections before and after grouped-query attention, which an `Attend` computes."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.q_proj = HeadProjection(config, config.num_heads)
        self.k_proj = HeadProjection(config, config.num_kv_heads)
        self.v_proj = HeadProjection(config, config.num_kv_heads)
        self.o_proj = nn.Linear(config.num_heads * config.head_dim, config.hidden_size, bias=False)
        norm = nn.RMSNorm if config.qk_norm else nn.Identity
        self.q_norm = norm(config.head_dim, config.rms_norm_eps)
        self.k_norm = norm(config.head_dim, config.rms_norm_eps)

    def heads(self, x: Tensor, rotation: Rotation) -> tuple[Tensor, Tensor, Tensor]:
        """Project [T, hidden] to queries, keys and values [heads, T, head_dim], and apply RoPE."""
        query = rotate(self.q_norm(self.q_proj(x)), rotation)
        key = rotate(self.k_norm(self.k_proj(x)), rotation)
        return query, key, self.v_proj(x)

    def join(self, attended: Tensor) -> Tensor:
        """Concatenate the heads [heads, T, head_dim], and project them to [T, hidden]."""
        return self.o_proj(attended.transpose(0, 1).flatten(1))


class MLP(nn.Module):
    """The SwiGLU feed-forward network of a layer."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.up_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.down_proj = nn.Linear(config.intermediate_size, config.hidden_size, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.down_proj(F.silu(self.gate_proj(x)) * self.up_proj(x))


class DecoderLayer(nn.Module):
    """A pre-norm transformer layer, split around attention so that both halves can be compiled."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.input_layernorm = nn.RMSNorm(config.hidden_size, config.rms_norm_eps)
        self.self_attn = Attention(config)
        self.post_attention_layernorm = nn.RMSNorm(config.hidden_size, config.rms_norm_eps)
        self.mlp = MLP(config)

    def forward(self, x: Tensor, rotation: Rotation, attend: Attend) -> Tensor:
        """Apply the layer to ``x`` [T, hidden], with ``attend`` as the attention function."""
        return self.after(x, attend(*self.before(x, rotation)))

    def before(self, x: Tensor, rotation: Rotation) -> tuple[Tensor, Tensor, Tensor]:
        """Run the half before attention, which returns the queries, keys and values."""
        return self.self_attn.heads(self.input_layernorm(x), rotation)

    def after(self, x: Tensor, attended: Tensor) -> Tensor:
        """Run the half after attention: the output projection and the MLP, each with a residual."""
        x = x + self.self_attn.join(attended)
        return x + self.mlp(self.post_attention_layernorm(x))

    def compile_parts(self) -> None:
        """Compile the halves before and after attention, for any length. Layers share the kernels.

        Only the results of matrix products are kept for the backward pass, because fused kernels
        recompute the other activations at almost no cost. This halves the activation memory.
        """
        products = [torch.ops.aten.mm.default, torch.ops.aten.addmm.default]
        selective = partial(create_selective_checkpoint_contexts, products)

        # PyTorch limits the compiled variants of each function, and all partials count as one.
        def before(x: Tensor, rotation: Rotation) -> Any:
            return _checkpoint(DecoderLayer.before, self, x, rotation, context_fn=selective)

        def after(x: Tensor, attended: Tensor) -> Any:
            return _checkpoint(DecoderLayer.after, self, x, attended, context_fn=selective)

        # Inductor only uses this fusion for long packs, and would compile again for short ones.
        options: dict[str, Any] = {"triton.mix_order_reduction": False}
        for part in (before, after):
            setattr(self, part.__name__, torch.compile(part, dynamic=True, options=options))


class Decoder(nn.Module):
    """The whole model. Calling it returns the loss of a pack.

    Create a large model on the device `meta`, and then call `materialize`.

    Args:
        config: The size and architecture.
        vocabulary: The full vocabulary, whose ids the packs always contain.
        code_dim: The width of the visual embeddings.
        text_ids: Sorted text ids that restrict the vocabulary. The embeddings and the head then
            have a row for each of them, and one more row for all other text ids.
        latents: The codebook of the tokenizer `latent`. The model then reads the latents that the
            codes describe, instead of embeddings.
    """

    def __init__(
        self,
        config: ModelConfig,
        vocabulary: Vocabulary,
        code_dim: int,
        text_ids: Sequence[int] | None = None,
        latents: LatentCodebook | None = None,
    ) -> None:
        super().__init__()
        self.config = config
        self.vocabulary = vocabulary
        self.text_ids = text_ids
        self.rows = vocabulary  # The layout of the rows in the embeddings and the head.
        if text_ids is not None:
            self.rows = replace(vocabulary, text_size=len(text_ids) + 1)
        self.row_of_id = nn.Buffer(_rows_of_ids(vocabulary, text_ids), persistent=False)
        self.cost_shape = config.shape(self.rows, code_dim, is_latent=latents is not None)
        self.num_recomputed = 0  # Number of leading layers that use activation checkpointing.
        self.is_compiled = False

        # Either `lm_head` predicts both text and codes, or the codes have their own `code_head`.
        is_shared = self.cost_shape.shares_head
        num_rows = self.rows.size if is_shared else self.rows.first_code

        width = config.hidden_size
        with torch.device("meta"):
            # The codebook embeds the codes, so this table ends with <boi> and <eoi>.
            self.embed_tokens = nn.Embedding(self.rows.first_code, width)
            self.vision = InputEmbedding(
                vocabulary,
                width,
                code_dim,
                latents=latents,
                image_inputs=config.image_inputs,
                freeze_codebook=config.head == "codebook",
            )
            self.length_gain = nn.Parameter(torch.empty(1))
            self.rotary_emb = RotaryEmbedding(
                config.head_dim, config.rope_theta, config.rope_divisors
            )
            self.layers = nn.ModuleList(DecoderLayer(config) for _ in range(config.num_layers))
            self.norm = nn.RMSNorm(width, config.rms_norm_eps)
            self.lm_head = VocabularyHead(width, num_rows)
            self.code_head = None if is_shared else CodeHead(self.vision)
        if torch.get_default_device().type != "meta":
            self.materialize({}, torch.get_default_device())

    def materialize(
        self,
        weights: Weights,
        device: torch.device,
        dtype: torch.dtype = torch.float32,
        partition: Callable[[nn.Parameter], Any] | None = None,
    ) -> None:
        """Allocate and fill all tensors, one at a time.

        Random initial values depend on PyTorch's seed, but not on ``weights`` or the device.

        Args:
            weights: Maps tensor names to functions that load them. Missing tensors are initialised
                from scratch, and so are the remaining rows if a loaded tensor is too short.
            device: The device of the new tensors.
            dtype: The dtype of the parameters. Buffers are in fp32.
            partition: Called with each new parameter, so that ZeRO-3 can shard it at once.
        """
        first_seed = int(torch.randint(1 << 31, ()))
        for number, (name, placeholder) in enumerate(self.state_dict(keep_vars=True).items()):
            is_parameter = isinstance(placeholder, nn.Parameter)
            values = torch.empty(
                placeholder.shape, dtype=dtype if is_parameter else None, device=device
            )
            loaded_rows = weights[name]() if name in weights else values[:0]
            if len(loaded_rows) < len(values):
                self._initialise(name, values, first_seed + number)
            values[: len(loaded_rows)] = loaded_rows

            module_name, _, attribute = name.rpartition(".")
            tensor = nn.Parameter(values) if is_parameter else values
            setattr(self.get_submodule(module_name), attribute, tensor)
            if partition and isinstance(tensor, nn.Parameter):
                partition(tensor)
        self.row_of_id = nn.Buffer(self.row_of_id.to(device), persistent=False)

    def _initialise(self, name: str, values: Tensor, seed: int) -> None:
        """Fill ``values`` in place with the initial values for the parameter ``name``."""
        std = self.config.init_std
        constants = {"norm.weight": 1.0, "bias": 0.0, "length_gain": std}
        for suffix, constant in constants.items():
            if name.endswith(suffix):
                values.fill_(constant)
                return

        # These projections start smaller, because all layers add to the residual stream.
        if name.endswith(("o_proj.weight", "down_proj.weight")):
            std /= (2 * self.config.num_layers) ** 0.5
        elif name == "vision.codebook":
            std = 1.0
        # Draw on the CPU, because a GPU's random numbers depend on its type.
        generator = torch.Generator().manual_seed(seed)
        for rows in torch.split(values, _INITIAL_ROWS):
            rows.copy_(torch.randn(rows.shape, generator=generator, device="cpu").mul_(std))

    def compile_layers(self) -> None:
        """Compile all layers, except for attention itself, which is always compiled on a GPU."""
        for layer in self.layers:
            assert isinstance(layer, DecoderLayer)
            layer.compile_parts()
        self.is_compiled = True

    def codebook_weights(self, codebook: Tensor) -> Weights:
        """Return the initial visual embeddings for a codebook [code_rows, code_dim]."""
        return {"vision.codebook": partial(standardise, codebook, self.vocabulary.bitwise)}

    def embed(self, pack: PackTensors) -> Tensor:
        """Embed a pack's text and images, and return the first layer's input [T, hidden]."""
        text = self.embed_tokens(self.row_of_id[pack.text_ids])
        return self.vision(pack, text, self.length_gain)

    def hidden(self, pack: PackTensors) -> Tensor:
        """Run the transformer on a pack, and return the final hidden states [T, hidden]."""
        mask = attention.build_mask(pack.key_start, pack.key_end)
        masked = partial(attention.attend, mask=mask)
        padding = (0, 0, 0, attention.count_padding(pack.num_tokens, pack.positions.device))
        x = F.pad(self.embed(pack), padding)
        hidden = self.run(x, F.pad(pack.positions, padding), [masked] * len(self.layers))
        return hidden[: pack.num_tokens]

    def run(self, x: Tensor, positions: Tensor, attends: Sequence[Attend]) -> Tensor:
        """Apply all layers and the final norm.

        Args:
            x: [T, hidden], the input embeddings.
            positions: [T, 3], the rotary coordinates.
            attends: The attention function for each layer, which holds a mask or a KV cache.
        """
        rotation = self.rotary_emb.angles(positions)
        for number, (layer, attend) in enumerate(zip(self.layers, attends, strict=True)):
            if number < self.num_recomputed and torch.is_grad_enabled():
                x = _checkpoint(layer, x, rotation, attend)
            else:
                x = layer(x, rotation, attend)
        return self.norm(x)

    def text_logits(self, hidden: Tensor) -> Tensor:
        """Return [..., rows.first_code] logits of the text rows, ``<boi>`` and ``<eoi>``."""
        return F.linear(hidden, self.lm_head.weight[: self.rows.first_code])

    def code_logits(self, hidden: Tensor) -> Tensor:
        """Return the logits [..., code_rows] of the image codes, or of their bits.

        For the tokenizer `latent`, the result is instead the input of `latent_head.bit_parameters`.
        """
        # Without a separate code head, the codes are the last rows of the shared head.
        if self.code_head is None:
            return F.linear(hidden, self.lm_head.weight[self.rows.first_code :])
        return self.code_head.logits(hidden)

    def logits(self, pack: PackTensors) -> Tensor:
        """Return all logits [T, rows.size] of a pack. Training avoids this, to save memory."""
        hidden = self.hidden(pack)
        return torch.cat([self.text_logits(hidden), self.code_logits(hidden)], dim=-1)

    def forward(self, pack: PackTensors, only_codes: bool = False) -> TokenLoss:
        """Return the weighted loss of a pack, with the cross-entropy of every target.

        If all targets are codes, ``only_codes`` leaves text out of the softmax, as sampling does.
        """
        hidden = self.hidden(pack)
        # With a restricted vocabulary, the rows of the head differ from the packs' ids.
        pack = replace(pack, text_targets=self.row_of_id[pack.text_targets], vocabulary=self.rows)
        if only_codes and self.code_head is None:
            predictors = hidden[pack.loss_index]
            return self.lm_head(predictors, pack.targets, pack.weights, self.rows.first_code)
        return pack_loss(hidden, pack, self.lm_head, self.code_head)


def _rows_of_ids(vocabulary: Vocabulary, text_ids: Sequence[int] | None) -> Tensor:
    """Map each vocabulary id to its row in the embeddings and the head.

    If ``text_ids`` restricts the vocabulary, they come first, then one row for all other text ids,
    and then the special tokens and codes. The result is on the CPU, even for a model on `meta`.
    """
    rows = torch.arange(vocabulary.size, device="cpu")
    if text_ids is not None:
        rows[: vocabulary.text_size] = len(text_ids)
        rows[list(text_ids)] = torch.arange(len(text_ids), device="cpu")
        num_removed_rows = vocabulary.text_size - len(text_ids) - 1
        rows[vocabulary.text_size :] -= num_removed_rows
    return rows
