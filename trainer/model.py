"""The decoder: the blocks of a language model over text and multi-scale visual codes.

Paper section 2.2. Grouped-query attention, SwiGLU, RMSNorm and multi-scale 3D RoPE. Parameters have
the names of Llama and Qwen, so that their text weights load by name. A pack is a single sequence
without padding, so tensors are [T, hidden] without a batch axis.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from nextscale.infra.networks.codebook import embed_codes, to_bits
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.sequence.layout import Vocabulary
from nextscale.infra.sequence.schedules import MAX_SCALES
from nextscale.trainer import attention
from nextscale.trainer.batch import PackTensors
from nextscale.trainer.config import ModelConfig
from nextscale.trainer.latent_head import bit_logits, bit_parameters
from nextscale.trainer.loss import TokenLoss, bit_cross_entropy, fused_linear_cross_entropy
from nextscale.trainer.rope import NUM_CELL_FEATURES, cell_features, rotary, rotate, sinusoid

NEW_PARTS = ("vision.", "length_gain", "code_head.")
"""Prefixes of the parameters that a language model does not have."""
_INITIAL_ROWS = 1024  # of a matrix that the host draws at once

Rotation = tuple[Tensor, Tensor]
Attend = Callable[[Tensor, Tensor, Tensor], Tensor]
"""Attention over queries, keys and values [heads, T, head_dim], with a mask or a cache."""
Weights = Mapping[str, Callable[[], Tensor]]
"""Functions that read tensors of the decoder by name, so that only one is in memory at a time."""
# Layers do not use random numbers, so preserving the random state is useless.
_checkpoint = partial(checkpoint, use_reentrant=False, preserve_rng_state=False)


class Attention(nn.Module):
    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.head_dim = config.head_dim
        queries, keys = (n * config.head_dim for n in (config.num_heads, config.num_kv_heads))
        self.q_proj = nn.Linear(config.hidden_size, queries, config.attention_bias)
        self.k_proj = nn.Linear(config.hidden_size, keys, config.attention_bias)
        self.v_proj = nn.Linear(config.hidden_size, keys, config.attention_bias)
        self.o_proj = nn.Linear(queries, config.hidden_size, bias=False)
        norm = nn.RMSNorm if config.qk_norm else nn.Identity
        self.q_norm = norm(config.head_dim, config.rms_norm_eps)
        self.k_norm = norm(config.head_dim, config.rms_norm_eps)

    def heads(self, x: Tensor, rotation: Rotation) -> tuple[Tensor, Tensor, Tensor]:
        """Return rotated queries, rotated keys and values [heads, T, head_dim] for [T, hidden]."""

        def split(projected: Tensor) -> Tensor:  # [T, n d] -> [n, T, d]
            return projected.view(len(x), -1, self.head_dim).transpose(0, 1)

        query = rotate(self.q_norm(split(self.q_proj(x))), rotation)
        key = rotate(self.k_norm(split(self.k_proj(x))), rotation)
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


class DecoderLayer(nn.Module):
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
        """Compile the parts before and after attention, for any T. All layers share the code.

        They keep only the results of matrix products, because fused kernels recompute the other
        activations at almost no cost. This halves their memory.
        """
        products = [torch.ops.aten.mm.default, torch.ops.aten.addmm.default]
        selective = partial(create_selective_checkpoint_contexts, products)
        for name in ("before", "after"):
            part = partial(_checkpoint, getattr(self, name), context_fn=selective)
            setattr(self, name, torch.compile(part, dynamic=True))


class VisionInputs(nn.Module):
    """Visual embeddings, the connector to the decoder's width, and embeddings of the cells."""

    def __init__(
        self,
        config: ModelConfig,
        vocabulary: Vocabulary,
        code_dim: int,
        latents: LatentCodebook | None,
    ) -> None:
        super().__init__()
        self.latents = latents  # if there are any, they replace the embeddings in `codebook`
        self.bitwise, codebook = vocabulary.bitwise, torch.empty(vocabulary.code_rows, code_dim)
        is_fixed = config.head == "codebook" or latents is not None
        self.codebook = nn.Buffer(codebook) if is_fixed else nn.Parameter(codebook)
        self.connector = nn.Sequential(
            nn.Linear(code_dim, config.hidden_size),
            nn.GELU(),
            nn.Linear(config.hidden_size, config.hidden_size),
        )
        self.scale_embedding = nn.Embedding(MAX_SCALES, config.hidden_size)
        self.position_embedding = nn.Linear(NUM_CELL_FEATURES, config.hidden_size, bias=False)

    def forward(self, pack: PackTensors) -> Tensor:
        """Return [T_v, hidden]: embeddings upsampled in fp32, then passed to the connector."""
        vision = self.connector(self.upsample(pack).to(self.scale_embedding.weight.dtype))
        position = self.position_embedding(cell_features(pack.cell_centres).to(vision.dtype))
        return vision + position + self.scale_embedding(pack.scale - 1)

    def upsample(self, pack: PackTensors) -> Tensor:
        """Return [T_v, code_dim]: the codes that each position reads, on its own grid."""
        if self.latents is None:
            vectors = embed_codes(pack.input_codes, self.codebook.float(), self.bitwise)
            return F.embedding_bag(
                pack.tap_index, vectors, mode="sum", per_sample_weights=pack.tap_weights
            )
        if self.latents.device != pack.input_codes.device:
            self.latents = self.latents.to(pack.input_codes.device)
        inputs = [self.latents.vectors[:0]]
        for image in pack.images:
            codes = pack.input_codes[image.first_code :][: image.schedule.num_codes]
            grids = (image.whole_schedule or image.schedule).grids
            inputs.append(self.latents.model_inputs(codes, grids, image.role == "target"))
        return torch.cat(inputs)


class Head(nn.Linear):
    """A row for each predicted id. Its call returns the loss: ZeRO-3 gathers weights per call."""

    def forward(  # type: ignore[override]
        self, hidden: Tensor, targets: Tensor, weights: Tensor, first_id: int = 0
    ) -> TokenLoss:
        head = self.weight[first_id:]
        return fused_linear_cross_entropy(hidden, head, targets - first_id, weights)


class Decoder(nn.Module):
    """The whole model. Its call returns the loss of a pack.

    With ``text_ids`` (sorted), its tables have rows for only these text ids, and one more that all
    others share. Packs always contain the ids of ``vocabulary``. With ``latents``, its inputs are
    the latents that the codes describe, instead of embeddings.

    Create a large model on the device `meta`, and then call `materialize`.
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
        self.vocabulary, self.text_ids = vocabulary, text_ids
        self.rows = vocabulary  # of the tables
        if text_ids is not None:
            self.rows = replace(vocabulary, text_size=len(text_ids) + 1)
        self.row_of_id = nn.Buffer(_rows_of_ids(vocabulary, text_ids), persistent=False)
        self.num_recomputed = 0  # the first layers, which use activation checkpointing
        self.is_compiled = False
        is_shared = config.head == "shared" and not vocabulary.bitwise
        num_rows = self.rows.size if is_shared else self.rows.first_code
        outputs = vocabulary.code_rows if vocabulary.bitwise else code_dim
        outputs += 0 if latents is None else code_dim  # see `latent_head`
        width = config.hidden_size
        with torch.device("meta"):
            # The codebook embeds the codes, so this table ends with <boi> and <eoi>.
            self.embed_tokens = nn.Embedding(self.rows.first_code, width)
            self.vision = VisionInputs(config, vocabulary, code_dim, latents)
            self.length_gain = nn.Parameter(torch.empty(1))
            self.layers = nn.ModuleList(DecoderLayer(config) for _ in range(config.num_layers))
            self.norm = nn.RMSNorm(width, config.rms_norm_eps)
            self.lm_head = Head(width, num_rows, bias=False)
            self.code_head = None if is_shared else nn.Linear(width, outputs, bias=False)
        if torch.get_default_device().type != "meta":
            self.materialize({}, torch.get_default_device())

    def materialize(
        self,
        weights: Weights,
        device: torch.device,
        dtype: torch.dtype = torch.float32,
        partition: Callable[[nn.Parameter], Any] | None = None,
    ) -> None:
        """Create all tensors on ``device``, one after another, and call ``partition`` for each.

        Tensors that are not in ``weights`` get initial values, and so do the rows of a table after
        the given ones. These depend on PyTorch's seed, but not on ``weights`` or the device.
        Buffers are in fp32.
        """
        first_seed = int(torch.randint(1 << 31, ()))
        for number, (name, empty) in enumerate(self.state_dict(keep_vars=True).items()):
            is_parameter = isinstance(empty, nn.Parameter)
            values = torch.empty(empty.shape, dtype=dtype if is_parameter else None, device=device)
            given = weights[name]() if name in weights else values[:0]
            if len(given) < len(values):
                self._initialise(name, values, first_seed + number)
            values[: len(given)] = given
            owner, _, attribute = name.rpartition(".")
            tensor = nn.Parameter(values) if is_parameter else values
            setattr(self.get_submodule(owner), attribute, tensor)
            if partition and isinstance(tensor, nn.Parameter):
                partition(tensor)
        self.row_of_id = nn.Buffer(self.row_of_id.to(device), persistent=False)

    def _initialise(self, name: str, values: Tensor, seed: int) -> None:
        std = self.config.init_std
        constants = {"norm.weight": 1.0, "bias": 0.0, "length_gain": std}
        for suffix, constant in constants.items():
            if name.endswith(suffix):
                values.fill_(constant)
                return
        if name.endswith(("o_proj.weight", "down_proj.weight")):  # smaller, because layers add up
            std /= (2 * self.config.num_layers) ** 0.5
        elif name == "vision.codebook":
            std = 1.0
        generator = torch.Generator().manual_seed(seed)  # those of GPUs depend on their type
        for rows in torch.split(values, _INITIAL_ROWS):
            rows.copy_(torch.randn(rows.shape, generator=generator, device="cpu").mul_(std))

    def compile_layers(self) -> None:
        """Compile the layers without attention, which is always compiled on a GPU."""
        for layer in self.layers:
            assert isinstance(layer, DecoderLayer)
            layer.compile_parts()
        self.is_compiled = True

    def codebook_weights(self, codebook: Tensor) -> Weights:
        """Return the initial visual embeddings for a codebook [code_rows, code_dim].

        They have the mean 0 and the variance 1, so that tokenizers need no own learning rates.
        """
        if self.vocabulary.bitwise:  # the vectors of all bits are added, with random signs
            return {"vision.codebook": lambda: codebook / codebook.square().sum(0).mean().sqrt()}
        centred = codebook - codebook.mean(dim=0)
        return {"vision.codebook": lambda: centred / centred.std()}

    def embed(self, pack: PackTensors) -> Tensor:
        """Return the inputs [T, hidden] of the first block."""
        text = self.embed_tokens(self.row_of_id[pack.text_ids])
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
        rotation = rotary(positions, self.config)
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
        """Return [..., code_rows] logits of the codes or bits, or the outputs for `latent_head`."""
        if self.code_head is None:
            return F.linear(hidden, self.lm_head.weight[self.rows.first_code :])
        if self.vocabulary.bitwise:
            return self.code_head(hidden)
        return F.linear(self.code_head(hidden), self.vision.codebook.to(hidden.dtype))

    def logits(self, pack: PackTensors) -> Tensor:
        """Return [T, rows.size] logits, which training never stores."""
        hidden = self.hidden(pack)
        return torch.cat([self.text_logits(hidden), self.code_logits(hidden)], dim=-1)

    def forward(self, pack: PackTensors, only_codes: bool = False) -> TokenLoss:
        """Return the weighted loss of a pack, with the cross-entropy of every target.

        Set ``only_codes`` for probabilities among the codes, if all targets are codes.
        """
        hidden, first_code = self.hidden(pack)[pack.loss_index], self.rows.first_code
        targets, weights = self.row_of_id[pack.targets], pack.weights
        if self.code_head is None:
            return self.lm_head(hidden, targets, weights, first_code if only_codes else 0)
        # Unlike a mask, this does not wait for the device.
        by_kind = (targets >= first_code).argsort(stable=True)
        text, codes = by_kind.tensor_split([len(targets) - len(pack.target_codes)])
        of_text = self.lm_head(hidden[text], targets[text], weights[text])
        predicted = self.code_head(hidden[codes])
        if self.vision.latents is not None:
            predicted = _latent_logits(self.vision.latents, predicted, pack, codes)
        if self.vocabulary.bitwise:
            of_codes = bit_cross_entropy(predicted, pack.target_codes, weights[codes])
        else:
            table = self.vision.codebook.to(hidden.dtype)  # DeepSpeed does not cast buffers
            of_codes = fused_linear_cross_entropy(
                predicted, table, pack.target_codes, weights[codes]
            )
        order = by_kind.argsort()
        return TokenLoss(
            of_text.loss + of_codes.loss,
            torch.cat([of_text.cross_entropy, of_codes.cross_entropy])[order],
            torch.cat([of_text.correct, of_codes.correct])[order],
        )


def _latent_logits(
    latents: LatentCodebook, outputs: Tensor, pack: PackTensors, codes: Tensor
) -> Tensor:
    """Return the logits [n, bits] of the target codes. ``codes`` index the targets of the pack."""
    num_scales = torch.zeros_like(pack.key_end).index_copy(0, pack.length_index, pack.length)
    vectors = latents.table[num_scales[pack.loss_index[codes]], pack.target_scale[codes] - 1]
    bits = to_bits(pack.target_codes, vectors.shape[1])
    return bit_logits(bit_parameters(outputs, vectors), vectors, bits)


def _rows_of_ids(vocabulary: Vocabulary, text_ids: Sequence[int] | None) -> Tensor:
    """Return the row of each id [vocabulary.size]. It has values also for a model on `meta`."""
    rows = torch.arange(vocabulary.size, device="cpu")
    if text_ids is not None:
        rows[: vocabulary.text_size] = len(text_ids)
        rows[list(text_ids)] = torch.arange(len(text_ids), device="cpu")
        rows[vocabulary.text_size :] -= vocabulary.text_size - len(text_ids) - 1
    return rows
