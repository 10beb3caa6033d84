"""The decoder: blocks of Qwen2.5 over text and multi-scale visual codes, with a shared head.

Paper section 2.2. Grouped-query attention with bias on q, k, v; SwiGLU; RMSNorm; multi-scale 3D
RoPE. Parameters have the names of Qwen2.5, so that its text weights load by name. A pack is a
single sequence without padding, so tensors are [T, hidden] without a batch axis.
"""

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from nextscale.infra.sequence.layout import Vocabulary
from nextscale.infra.sequence.schedules import MAX_SCALES
from nextscale.trainer import attention
from nextscale.trainer.batch import PackTensors
from nextscale.trainer.config import ModelConfig
from nextscale.trainer.loss import TokenLoss, fused_linear_cross_entropy
from nextscale.trainer.rope import rotary, rotate, sinusoid

Rotation = tuple[Tensor, Tensor]
Attend = Callable[[Tensor, Tensor, Tensor], Tensor]
"""Attention over queries, keys and values [heads, T, head_dim], with a mask or a cache."""


class Attention(nn.Module):
    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.head_dim = config.head_dim
        queries, keys = (n * config.head_dim for n in (config.num_heads, config.num_kv_heads))
        self.q_proj = nn.Linear(config.hidden_size, queries)
        self.k_proj = nn.Linear(config.hidden_size, keys)
        self.v_proj = nn.Linear(config.hidden_size, keys)
        self.o_proj = nn.Linear(queries, config.hidden_size, bias=False)

    def heads(self, x: Tensor, rotation: Rotation) -> tuple[Tensor, Tensor, Tensor]:
        """Return rotated queries, rotated keys and values [heads, T, head_dim] for [T, hidden]."""

        def split(projected: Tensor) -> Tensor:  # [T, n d] -> [n, T, d]
            return projected.view(len(x), -1, self.head_dim).transpose(0, 1)

        query, key = (rotate(split(proj(x)), rotation) for proj in (self.q_proj, self.k_proj))
        return query, key, split(self.v_proj(x))

    def join(self, attended: Tensor) -> Tensor:
        """Return [T, hidden] for [heads, T, head_dim]."""
        return self.o_proj(attended.transpose(0, 1).flatten(1))


class MLP(nn.Module):
    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.up_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.down_proj = nn.Linear(config.intermediate_size, config.hidden_size, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.down_proj(F.silu(self.gate_proj(x)) * self.up_proj(x))


class Block(nn.Module):
    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.input_layernorm = nn.RMSNorm(config.hidden_size, config.rms_norm_eps)
        self.self_attn = Attention(config)
        self.post_attention_layernorm = nn.RMSNorm(config.hidden_size, config.rms_norm_eps)
        self.mlp = MLP(config)

    def forward(self, x: Tensor, rotation: Rotation, attend: Attend) -> Tensor:
        return self.after(x, attend(*self.before(x, rotation)))

    def before(self, x: Tensor, rotation: Rotation) -> tuple[Tensor, Tensor, Tensor]:
        return self.self_attn.heads(self.input_layernorm(x), rotation)

    def after(self, x: Tensor, attended: Tensor) -> Tensor:
        x = x + self.self_attn.join(attended)
        return x + self.mlp(self.post_attention_layernorm(x))

    def compile_parts(self) -> None:
        """Compile the parts before and after attention, for any T. All layers share the code."""
        self.before = torch.compile(self.before, dynamic=True)  # type: ignore[method-assign]
        self.after = torch.compile(self.after, dynamic=True)  # type: ignore[method-assign]


class VisionInputs(nn.Module):
    """Visual embeddings, the connector to the decoder's width, and the scale embeddings."""

    def __init__(self, config: ModelConfig, num_codes: int, code_dim: int) -> None:
        super().__init__()
        self.codebook = nn.Parameter(torch.empty(num_codes, code_dim))
        self.connector = nn.Sequential(
            nn.Linear(code_dim, config.hidden_size),
            nn.GELU(),
            nn.Linear(config.hidden_size, config.hidden_size),
        )
        self.scale_embedding = nn.Embedding(MAX_SCALES, config.hidden_size)

    def forward(self, pack: PackTensors) -> Tensor:
        """Return [T_v, hidden]: embeddings upsampled in fp32, then passed to the connector."""
        codes = F.embedding_bag(
            pack.tap_codes, self.codebook.float(), mode="sum", per_sample_weights=pack.tap_weights
        )
        vision = self.connector(codes.to(self.codebook.dtype))
        return vision + self.scale_embedding(pack.scale - 1)


class Head(nn.Linear):
    """The head over text and codes. Its call returns the loss: ZeRO-3 gathers weights per call."""

    def forward(  # type: ignore[override]
        self, hidden: Tensor, targets: Tensor, weights: Tensor, first_id: int = 0
    ) -> TokenLoss:
        head = self.weight[first_id:]
        return fused_linear_cross_entropy(hidden, head, targets - first_id, weights)


class Decoder(nn.Module):
    """The whole model. Its call returns the loss of a pack."""

    def __init__(self, config: ModelConfig, vocabulary: Vocabulary, code_dim: int) -> None:
        super().__init__()
        self.config = config
        self.vocabulary = vocabulary
        self.recompute = False  # activation checkpointing
        # The codebook embeds the codes, so this table ends with <boi> and <eoi>.
        self.embed_tokens = nn.Embedding(vocabulary.first_code, config.hidden_size)
        self.vision = VisionInputs(config, vocabulary.num_codes, code_dim)
        self.length_gain = nn.Parameter(torch.tensor([config.init_std]))
        self.layers = nn.ModuleList(Block(config) for _ in range(config.num_layers))
        self.norm = nn.RMSNorm(config.hidden_size, config.rms_norm_eps)
        self.lm_head = Head(config.hidden_size, vocabulary.size, bias=False)
        self._initialise()

    def _initialise(self) -> None:
        std = self.config.init_std
        for module in self.modules():
            if isinstance(module, nn.Linear | nn.Embedding):
                nn.init.normal_(module.weight, std=std)
            if isinstance(module, nn.Linear) and module.bias is not None:
                nn.init.zeros_(module.bias)
        for name, weight in self.named_parameters():  # smaller, because layers add up
            if name.endswith(("o_proj.weight", "down_proj.weight")):
                nn.init.normal_(weight, std=std / (2 * self.config.num_layers) ** 0.5)
        nn.init.normal_(self.vision.codebook)
        self.load_codebook(F.normalize(self.vision.codebook.detach(), dim=-1))

    def compile_layers(self) -> None:
        """Compile the layers without attention, which is always compiled on a GPU."""
        for layer in self.layers:
            assert isinstance(layer, Block)
            layer.compile_parts()

    @torch.no_grad()
    def load_codebook(self, codebook: Tensor) -> None:
        """Initialise the visual embeddings with a codebook [num_codes, code_dim]."""
        self.vision.codebook.copy_(codebook)

    def embed(self, pack: PackTensors) -> Tensor:
        """Return the inputs [T, hidden] of the first block."""
        text = self.embed_tokens(pack.text_ids)
        # Also for packs without images, because ZeRO needs the same gradients on all ranks.
        vision = self.vision(pack)
        x = text.new_zeros(pack.num_tokens, text.shape[1])
        x = x.index_copy(0, pack.text_index, text)
        x = x.index_copy(0, pack.vision_index, vision.to(x.dtype))
        length = self.length_gain * sinusoid(pack.length, x.shape[1])
        return x.index_add(0, pack.length_index, length.to(x.dtype))

    def hidden(self, pack: PackTensors) -> Tensor:
        """Return [T, hidden] after the last norm."""
        mask = attention.build_mask(pack.key_start, pack.key_end)
        masked = partial(attention.attend, mask=mask)
        return self.run(self.embed(pack), pack.positions, [masked] * len(self.layers))

    def run(self, x: Tensor, positions: Tensor, attends: Sequence[Attend]) -> Tensor:
        """Apply the layers to [T, hidden] at ``positions`` [T, 3], with an `Attend` for each."""
        config = self.config
        rotation = rotary(positions, config.mrope_sections, config.rope_theta, config.head_dim)
        for layer, attend in zip(self.layers, attends, strict=True):
            if self.recompute and torch.is_grad_enabled():
                # Layers do not use random numbers, so preserving the random state is useless.
                x = checkpoint(
                    layer, x, rotation, attend, use_reentrant=False, preserve_rng_state=False
                )
            else:
                x = layer(x, rotation, attend)
        return self.norm(x)

    def logits(self, pack: PackTensors) -> Tensor:
        """Return [T, vocabulary] logits, which training never stores."""
        return F.linear(self.hidden(pack), self.lm_head.weight)

    def forward(self, pack: PackTensors, first_id: int = 0) -> TokenLoss:
        """Return the weighted loss of a pack, with the cross-entropy of every target.

        The probabilities are those among the ids from ``first_id`` on.
        """
        hidden = self.hidden(pack)[pack.loss_index]
        return self.lm_head(hidden, pack.targets, pack.weights, first_id)
