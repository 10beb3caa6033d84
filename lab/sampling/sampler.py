"""Continue documents with images and texts, in batches and with a KV cache.

An image is sampled scale by scale, all codes of a scale in parallel. Positions come from the same
layout as in training, so that the logits match a forward pass over the whole document.

Logits stay on the model's device. Random numbers come from CPU generators, so that a seed
selects the same codes on every device, unless rounding changes their probabilities.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.codebook import from_bits
from nextscale.infra.networks.memory import to_device
from nextscale.infra.sequence.layout import Image, Segment, Text, Vocabulary, layout
from nextscale.infra.sequence.layout import Sequence as Pack
from nextscale.infra.sequence.schedules import Schedule
from nextscale.packing.latent_head import bit_logits, bit_parameters
from nextscale.packing.tensors import sequence_tensors
from nextscale.trainer.model import Attend, Decoder

Prompt = Sequence[Segment]
"""The start of a document."""
Generators = Sequence[torch.Generator]
"""One CPU generator per prompt. Each prompt owns equally many consecutive rows of the logits."""
PerScale = float | tuple[float, ...]
"""One value for all scales, or one for each. The last value also applies to all later scales."""

# Codes are drawn from about this many values at a time, such as 4,096 cells x 16,384 logits.
MAX_VALUES = 1 << 26
# cuDNN's attention is missing, because it compiles a kernel for each new length of the cache.
_ATTENTION_KERNELS = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]


@dataclass(frozen=True, kw_only=True)
class Sampling:
    """Settings of the sampler."""

    # Sampling temperature for image codes. 0 always picks the most likely code. A list gives one
    # value per scale. Null is [1.5, 1.5, 0.6] for the tokenizer `latent`, and 0.6 for the others.
    temperature: PerScale | None = None
    # Sampling temperature for text. 0 always picks the most likely token.
    text_temperature: float = 0.0
    top_k: int = 0  # Sample only from this many most likely codes or text tokens. 0 means no limit.
    # Sample only from the most likely codes or text tokens whose probabilities add up to this
    # fraction (nucleus sampling).
    top_p: float = 1.0
    # Strength of classifier-free guidance for images. 1 turns it off, which halves the cost. A list
    # gives one value per scale, and its last value also applies to all later scales. Null is [1, 3]
    # for the tokenizer `latent`, and 3 for the others.
    guidance: PerScale | None = None
    max_tokens: int = 256  # Maximum number of tokens in each generated text.
    seed: int = 0  # Random seed for the first prompt. Each further prompt uses the next integer.

    def __post_init__(self) -> None:
        check_range(self, ("text_temperature", "top_k"), 0)
        check_range(self, ("max_tokens",), 1)
        if not 0 < self.top_p <= 1:
            raise ConfigError(f"top_p is {self.top_p}: use a fraction in (0, 1]")
        for name, setting in ("temperature", self.temperature), ("guidance", self.guidance):
            if setting is None:
                continue
            values = np.atleast_1d(setting)
            if not (len(values) and np.isfinite(values).all() and values.min() >= 0):
                raise ConfigError(f"{name} is {setting}: use numbers of at least 0")

    def with_defaults(self, model: Decoder) -> Self:
        """Fill in ``temperature`` and ``guidance`` for the model's codes, where they are unset."""
        defaults = DEFAULTS if model.vision.latents is None else LATENT_DEFAULTS
        temperature = defaults.temperature if self.temperature is None else self.temperature
        guidance = defaults.guidance if self.guidance is None else self.guidance
        return replace(self, temperature=temperature, guidance=guidance)

    def generators(self, num_prompts: int) -> list[torch.Generator]:
        """Return a generator for each prompt, so that its result does not depend on the others."""
        return [torch.Generator().manual_seed(self.seed + i) for i in range(num_prompts)]


DEFAULTS = Sampling(temperature=0.6, guidance=3.0)
# The first scales of `latent` set brightness and outline. Guidance overexposes the first one, and
# a low temperature there makes the images of a prompt alike (benchmarks/garments.py).
LATENT_DEFAULTS = Sampling(temperature=(1.5, 1.5, 0.6), guidance=(1.0, 3.0))


def _value_at(setting: PerScale | None, scale: int) -> float:
    """Return the temperature or guidance at a scale (from 0), after `Sampling.with_defaults`."""
    assert setting is not None
    return float(np.atleast_1d(setting).take(scale, mode="clip"))


@torch.inference_mode()
def sample_images(
    model: Decoder,
    prompts: Sequence[Prompt],
    schedule: Schedule,
    sampling: Sampling,
    later: Mapping[int, Decoder] | None = None,
    generators: Generators | None = None,
) -> NDArray[np.int64]:
    """Sample an image after each of B prompts, scale by scale, and return the codes [B, N].

    For classifier-free guidance, the unconditional prompt keeps its images and loses its text, like
    training documents without their caption or instruction. Only the text is thus amplified.

    Args:
        model: The decoder.
        prompts: The texts and input images that precede each sampled image.
        schedule: The grids of the sampled images.
        sampling: The settings of the sampler.
        later: Decoders that take over from the model, by their first scale (from 0). They reread
            the prompt and all codes, so that they do not depend on the model's weights.
        generators: One random generator per prompt. By default, they come from ``sampling.seed``.
    """
    sampling = sampling.with_defaults(model)
    code_bounds = (0, *schedule.code_ends)
    codes = np.zeros((len(prompts), schedule.num_codes), np.int64)
    generators = generators or sampling.generators(len(prompts))
    without_text = []
    for prompt in prompts:
        without_text.append([segment for segment in prompt if isinstance(segment, Image)])
    has_text = any(isinstance(segment, Text) for prompt in prompts for segment in prompt)
    decoders = {0: model, **(later or {})}

    for scale in range(schedule.num_scales):
        start = code_bounds[scale]
        end = code_bounds[scale + 1]
        guidance = _value_at(sampling.guidance, scale)
        # A decoder that takes over starts two KV caches: a conditional and an unconditional one.
        if scale in decoders:
            decoder = decoders[scale]
            contexts = [(prompts, _Cache(decoder)), (without_text, _Cache(decoder))]

        is_guided = has_text and guidance != 1
        active_contexts = contexts if is_guided else contexts[:1]
        num_cells = end - start
        states = []
        for context_prompts, cache in active_contexts:
            # This scale's codes are still zeros, which is fine because they are only targets.
            pack = image_documents(context_prompts, schedule, codes[:, :end], model.vocabulary)
            hidden = cache.append(pack, schedule.num_codes - end, without_last=True)  # Skip <eoi>.
            states.append(hidden[:, -num_cells:])

        drawn = _draw_scale(decoder, states, schedule, scale, sampling, generators)
        codes[:, start:end] = drawn.cpu().numpy()
    return codes


def _draw_scale(
    model: Decoder,
    states: Sequence[Tensor],
    schedule: Schedule,
    scale: int,
    sampling: Sampling,
    generators: Generators,
) -> Tensor:
    """Sample the codes [B, n] of one scale (from 0) in B images.

    ``states`` contains the hidden states [B, n, hidden] for the full prompts. For classifier-free
    guidance, a second element contains the states for the prompts without their text.
    """
    sampling = replace(sampling, temperature=_value_at(sampling.temperature, scale))
    num_images, num_cells, _ = states[0].shape
    latents = model.vision.latents
    values_per_image = num_cells * model.vocabulary.code_rows
    draw_codes = draw_bits if model.vocabulary.bitwise else draw
    # The tokenizer `latent` draws bit by bit, given the vectors [1, bits, D] that the bits add.
    if latents is not None:
        vectors = latents.table[schedule.num_scales, scale, None]
        draw_codes = partial(draw_successive_bits, vectors)
        values_per_image *= vectors.shape[2]

    def predict(images: Tensor) -> Tensor:
        """Return the logits of all cells, or their `bit_parameters` for the tokenizer `latent`."""
        # Images are processed one by one, because the batch size affects the result's last bits.
        logits = torch.cat([model.code_logits(image) for image in images]).float()
        return logits if latents is None else bit_parameters(logits, vectors)

    drawn = []
    images_per_chunk = max(1, MAX_VALUES // values_per_image)
    for first in range(0, num_images, images_per_chunk):
        images = slice(first, first + images_per_chunk)
        logits = predict(states[0][images])
        if len(states) > 1:
            unguided = predict(states[1][images])
            logits.sub_(unguided).mul_(_value_at(sampling.guidance, scale)).add_(unguided)
        drawn.append(draw_codes(logits, sampling, generators[images]))
    return torch.cat(drawn).view(num_images, num_cells)


@torch.inference_mode()
def sample_texts(
    model: Decoder,
    prompts: Sequence[Prompt],
    stop_ids: Collection[int],
    sampling: Sampling,
    banned_ids: Collection[int] = (),
    generators: Generators | None = None,
) -> list[list[int]]:
    """Continue each prompt with text, one token at a time, and return the new text ids.

    Args:
        model: The decoder.
        prompts: The starts of the documents, which must not be empty.
        stop_ids: Ids that end a text, and are included in it. They may contain ``<boi>``.
        sampling: The settings, including ``text_temperature`` and the limit ``max_tokens``.
        banned_ids: Ids that are never sampled.
        generators: One random generator per prompt. By default, they come from ``sampling.seed``.
    """
    vocabulary = model.vocabulary
    cache = _Cache(model)
    generators = generators or sampling.generators(len(prompts))
    settings = replace(sampling, temperature=sampling.text_temperature)
    known_ids = range(vocabulary.text_size) if model.text_ids is None else model.text_ids
    allowed_ids = sorted({*known_ids, vocabulary.boi} - set(banned_ids))
    allowed_rows = model.row_of_id[allowed_ids]

    texts: list[list[int]] = [[] for _ in prompts]
    unfinished = list(range(len(prompts)))
    hidden = cache.append(layout(prompts, vocabulary), sampling.max_tokens)[:, -1]
    for _ in range(sampling.max_tokens):
        logits = model.text_logits(hidden)[unfinished][:, allowed_rows].float()
        drawn = draw(logits, settings, [generators[i] for i in unfinished])
        for i, choice in zip(unfinished, drawn.tolist(), strict=True):
            texts[i].append(allowed_ids[choice])
        unfinished = [i for i in unfinished if texts[i][-1] not in stop_ids]
        if not unfinished:
            break
        hidden = cache.append_text_ids([text[-1] for text in texts])
    return texts


def image_documents(
    prompts: Sequence[Prompt],
    schedule: Schedule,
    codes: NDArray[np.int64],
    vocabulary: Vocabulary,
) -> Pack:
    """Lay out a pack in which each prompt is followed by the first scales of an image.

    The positions are the same as in the complete image, because none depends on later scales.

    Args:
        prompts: The starts of B documents.
        schedule: The grids of the complete images.
        codes: [B, n], the codes of a whole number of scales.
        vocabulary: The model's vocabulary.
    """
    num_scales = schedule.code_ends.index(codes.shape[1]) + 1
    first_scales = schedule.first(num_scales)
    # Without training noise, the input codes and the target codes are equal.
    images = (Image(first_scales, row, row) for row in codes)
    documents = [[*prompt, image] for prompt, image in zip(prompts, images, strict=True)]
    sequence = layout(documents, vocabulary)

    # The model must see how many scales the complete image will have.
    last_images = {span.document: span for span in sequence.images}
    for span in last_images.values():
        sequence.num_scales[span.start : span.stop - 1] = schedule.num_scales
    spans = (
        span._replace(whole_schedule=schedule) if span is last_images[span.document] else span
        for span in sequence.images
    )
    return replace(sequence, images=tuple(spans))


def draw(logits: Tensor, sampling: Sampling, generators: Generators) -> Tensor:
    """Sample an index per row of ``logits`` [n, choices], with temperature, top-k and top-p."""
    assert isinstance(sampling.temperature, float | int)  # The caller has selected the scale.
    if sampling.temperature == 0:
        return logits.argmax(dim=-1)

    order = None
    if sampling.top_k or sampling.top_p < 1:
        num_choices = logits.shape[1]
        logits, order = logits.topk(min(sampling.top_k or num_choices, num_choices))

    # Subtracting the maximum and bounding the divisor keeps the softmax finite at any temperature.
    relative = (logits - logits.amax(dim=-1, keepdim=True)) / max(sampling.temperature, 1e-30)
    probabilities = relative.softmax(dim=-1)
    if sampling.top_p < 1:  # Keep the most likely choices until their sum reaches top_p.
        probabilities.masked_fill_(
            probabilities.cumsum(dim=-1) - probabilities >= sampling.top_p, 0
        )

    # Inverse transform sampling takes a twentieth of the time of torch.multinomial.
    # Numbers in (0, 1] never select a code with probability 0.
    cumulative = probabilities.cumsum(dim=-1)
    rows_per_prompt = len(logits) // len(generators)
    uniform = [torch.rand(rows_per_prompt, 1, generator=generator) for generator in generators]
    numbers = to_device(1 - torch.cat(uniform), logits.device)
    drawn = torch.searchsorted(cumulative, numbers * cumulative[:, -1:])
    if order is not None:
        drawn = order.gather(1, drawn)
    return drawn.squeeze(1)


def draw_bits(logits: Tensor, sampling: Sampling, generators: Generators) -> Tensor:
    """Sample codes [n] from the logits [n, bits] of their bits, which are independent."""
    # Each bit is a choice between two values, with the logits 0 and its own.
    choices = torch.stack([torch.zeros_like(logits), logits], dim=-1).flatten(0, 1)
    return from_bits(draw(choices, sampling, generators).view_as(logits))


def draw_successive_bits(
    vectors: Tensor, parameters: Tensor, sampling: Sampling, generators: Generators
) -> Tensor:
    """Sample codes [n] of the tokenizer `latent`, each bit conditioned on the earlier bits.

    Args:
        vectors: [1, bits, D], the latent vector that each bit adds or subtracts at this scale.
        parameters: [n, 2, bits], the result of `latent_head.bit_parameters`.
        sampling: The settings of the sampler.
        generators: One random generator per prompt.
    """
    bits = torch.zeros_like(parameters[:, 0], dtype=torch.bool)
    for index in range(bits.shape[1]):
        known = slice(index + 1)
        logits = bit_logits(parameters[..., known], vectors[:, known], bits[:, known])
        bits[:, index] = draw_bits(logits[:, -1:], sampling, generators).bool()
    return from_bits(bits)


class _Cache:
    """A KV cache for B documents, which are left-padded to the same length."""

    def __init__(self, model: Decoder) -> None:
        self.model = model
        self.length = 0
        self.device = model.lm_head.weight.device
        # The keys and values, [layers, 2, B, kv heads, final length, head_dim].
        self.memory: Tensor | None = None

    def append(self, documents: Pack, num_later: int, *, without_last: bool = False) -> Tensor:
        """Run the model on the positions that are not cached yet, and return [B, n, hidden].

        Args:
            documents: The whole documents, which must all have grown equally since the last call.
            num_later: The positions that later calls will add. The first call reserves their space.
            without_last: Whether to leave out each document's last position.
        """
        config = self.model.config
        # The documents arrive concatenated, and become the left-padded rows of a batch.
        lengths = np.bincount(documents.document)[:, None]
        width = int(lengths.max())
        starts = lengths.cumsum(0) - lengths
        padding = width - lengths

        # Map the new columns of the padded batch to positions in the pack.
        end_column = width - 1 if without_last else width
        columns = np.arange(self.length, end_column)
        index = starts + (columns - padding).clip(0)  # Padding repeats the first position.
        # `key_end` is the first column that each position does not attend to.
        key_end = documents.key_end[index] - starts + padding
        if (key_end == key_end[:, :1]).all():  # All cells of a scale can use one row of the mask.
            key_end = key_end[:, :1]

        self.has_padding = bool(padding.any())
        self.padding = to_device(torch.from_numpy(padding), self.device)
        rows = to_device(torch.from_numpy(index), self.device)
        sees_all = (key_end == end_column).all()
        ends = None if sees_all else to_device(torch.from_numpy(key_end), self.device)
        pack = sequence_tensors(documents, scale_alpha=0.0)
        pack = pack.to(self.device)
        x = self.model.embed(pack)[rows]
        if self.memory is None:
            final_length = x.shape[1] + num_later
            self.memory = x.new_empty(
                config.num_layers, 2, len(x), config.num_kv_heads, final_length, config.head_dim
            )
        return self._run(x, pack.positions[rows], ends)

    def append_text_ids(self, ids: Sequence[int]) -> Tensor:
        """Append one text id to each document, and return the new hidden states [B, hidden].

        Each document must end with text or ``<eoi>``, so that the new id has the next position.
        """
        embedded = self.model.embed_tokens(self.model.row_of_id[list(ids)])
        return self._run(embedded[:, None], self.last_position + 1, key_end=None)[:, 0]

    def _run(self, x: Tensor, positions: Tensor, key_end: Tensor | None) -> Tensor:
        """Run the model on n new positions, cache their keys and values, and return their states.

        Args:
            x: [B, n, hidden], the input embeddings.
            positions: [B, n, 3], the rotary coordinates.
            key_end: [B, n or 1], the first cache column that each position does not attend to.
                With None, all positions attend to the whole cache and to each other.
        """
        assert self.memory is not None
        batch_size, num_new, _ = x.shape
        self.length += num_new
        self.last_position = positions[:, -1:]
        visible = None  # FlashAttention accepts no mask.
        if self.has_padding or key_end is not None:
            columns = torch.arange(self.length, device=self.device)
            visible = columns >= self.padding[..., None]
            if key_end is not None:
                visible = visible & (columns < key_end[..., None])

        def to_batch(heads: Tensor) -> Tensor:
            """Reshape [heads, B x n, head_dim] to [B, heads, n, head_dim]."""
            return torch.unflatten(heads, 1, (batch_size, num_new)).transpose(0, 1)

        def attend(memory: Tensor, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
            """Add the new keys and values to one layer's cache, and attend to the cache."""
            keys, values = memory[..., : self.length, :]
            keys[:, :, -num_new:] = to_batch(key)
            values[:, :, -num_new:] = to_batch(value)
            attended = _attend_to_cache(to_batch(query), keys, values, visible)
            return attended.transpose(0, 1).flatten(1, 2)

        attends: list[Attend] = [partial(attend, memory) for memory in self.memory]
        with sdpa_kernel(_ATTENTION_KERNELS):
            return self.model.run(x.flatten(0, 1), positions.flatten(0, 1), attends).view(x.shape)


def _attend_to_cache(query: Tensor, keys: Tensor, values: Tensor, visible: Tensor | None) -> Tensor:
    """Compute grouped-query attention, and return [B, heads, n, head_dim].

    Args:
        query: [B, heads, n, head_dim].
        keys: [B, kv heads, length, head_dim].
        values: [B, kv heads, length, head_dim].
        visible: [B, n or 1, length], which columns each position attends to. None is all.
    """
    mask = None if visible is None else visible[:, None]
    if visible is None or visible.shape[1] > 1:
        return F.scaled_dot_product_attention(query, keys, values, mask, enable_gqa=True)

    # With a mask, the fused kernels of most GPUs need as many heads of queries as of keys.
    batch_size, num_kv_heads, _, head_dim = keys.shape
    grouped = query.reshape(batch_size, num_kv_heads, -1, head_dim)
    return F.scaled_dot_product_attention(grouped, keys, values, mask).reshape(query.shape)
