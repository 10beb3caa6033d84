"""Continue documents with images and texts, in batches and with a KV cache.

An image is sampled scale by scale, all codes of a scale in parallel. Positions come from the same
layout as in training, so that the logits equal those of a forward pass over the whole document.

Logits stay on the model's device. Random numbers come from generators of the host, so that a seed
selects the same codes on every device, unless rounding changes their probabilities.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.codebook import from_bits
from nextscale.infra.networks.memory import to_device
from nextscale.infra.sequence.layout import Image, Segment, Text, Vocabulary, layout
from nextscale.infra.sequence.layout import Sequence as Pack
from nextscale.infra.sequence.schedules import Schedule
from nextscale.trainer.batch import pack_tensors
from nextscale.trainer.latent_head import bit_logits, bit_parameters
from nextscale.trainer.model import Attend, Decoder

Prompt = Sequence[Segment]
"""The start of a document."""
Generators = Sequence[torch.Generator]
"""A generator of the host for each prompt. The prompts have equally many rows of logits."""

MAX_VALUES = 1 << 26  # from which codes are drawn at once: the logits of 4,096 x 16,384 codes


@dataclass(frozen=True, kw_only=True)
class Sampling:
    """Settings of the sampler."""

    temperature: float = 0.6  # of codes; 0: always the most likely one
    text_temperature: float = 0.0
    top_k: int = 0  # 0: all codes or text ids
    top_p: float = 1.0
    # Classifier-free guidance of images; 1: none, at half the cost. Several values are those of the
    # scales, and the last one also applies to all later scales.
    guidance: float | tuple[float, ...] = 3.0
    max_tokens: int = 256  # of one text
    seed: int = 0  # of the first prompt; the following prompts have the following seeds

    def __post_init__(self) -> None:
        check_range(self, ("temperature", "text_temperature", "top_k"), 0)
        check_range(self, ("max_tokens",), 1)
        if not 0 < self.top_p <= 1:
            raise ConfigError(f"top_p is {self.top_p}: use a share in (0, 1]")
        values = np.atleast_1d(self.guidance)
        if not (len(values) and np.isfinite(values).all() and values.min() >= 0):
            raise ConfigError(f"guidance is {self.guidance}: use numbers of at least 0")

    def guidance_at(self, scale: int) -> float:
        """Return the guidance of a scale (0-based)."""
        return float(np.atleast_1d(self.guidance).take(scale, mode="clip"))

    def generators(self, num_prompts: int) -> list[torch.Generator]:
        """Return a generator for each prompt, so that its result does not depend on the others."""
        return [torch.Generator().manual_seed(self.seed + i) for i in range(num_prompts)]


@torch.inference_mode()
def sample_images(
    model: Decoder,
    prompts: Sequence[Prompt],
    schedule: Schedule,
    sampling: Sampling,
    later: Mapping[int, Decoder] | None = None,
    generators: Generators | None = None,
) -> NDArray[np.int64]:
    """Return the codes [B, N] of an image after each of the B prompts.

    Guidance compares a prompt with its images alone, as in training documents that have lost their
    caption or instruction. It therefore follows the text.

    ``later`` contains decoders that replace the model from a scale on (0-based). They read the
    prompt and all codes again, so that their distributions do not depend on the model's weights.
    """
    ends = (0, *schedule.code_ends)
    codes = np.zeros((len(prompts), schedule.num_codes), np.int64)
    generators = generators or sampling.generators(len(prompts))
    without_text = [[s for s in prompt if isinstance(s, Image)] for prompt in prompts]
    has_text = any(isinstance(segment, Text) for prompt in prompts for segment in prompt)
    decoders = {0: model, **(later or {})}
    for scale in range(schedule.num_scales):
        start, end, guidance = ends[scale], ends[scale + 1], sampling.guidance_at(scale)
        if scale in decoders:
            decoder = decoders[scale]
            contexts = [(prompts, _Cache(decoder)), (without_text, _Cache(decoder))]
        states = []
        for starts, cache in contexts[: 2 if has_text and guidance != 1 else 1]:
            pack = image_documents(starts, schedule, codes[:, :end], model.vocabulary)
            hidden = cache.read(pack, schedule.num_codes - end, without_last=True)  # without <eoi>
            states.append(hidden[:, start - end :])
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
    """Return the codes [B, n] of a scale, from states [B, n, hidden] with and without the text."""
    num_images, num_cells, _ = states[0].shape
    latents, num_values = model.vision.latents, num_cells * model.vocabulary.code_rows
    draw_codes = draw_bits if model.vocabulary.bitwise else draw
    if latents is not None:
        vectors = latents.table[schedule.num_scales, scale, None]
        draw_codes = partial(draw_successive_bits, vectors)
        num_values *= vectors.shape[2]

    def predict(images: Tensor) -> Tensor:
        # One by one, because the size of a batch affects the last bits of the result.
        logits = torch.cat([model.code_logits(image) for image in images]).float()
        return logits if latents is None else bit_parameters(logits, vectors)

    drawn, size = [], max(1, MAX_VALUES // num_values)
    for first in range(0, num_images, size):
        images = slice(first, first + size)
        logits = predict(states[0][images])
        if len(states) > 1:
            unguided = predict(states[1][images])
            logits.sub_(unguided).mul_(sampling.guidance_at(scale)).add_(unguided)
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
    """Return the text ids after each prompt, which must not be empty.

    A text ends with one of ``stop_ids``, which may contain ``<boi>``, or has ``max_tokens`` ids.
    """
    vocabulary, cache = model.vocabulary, _Cache(model)
    generators = generators or sampling.generators(len(prompts))
    settings = replace(sampling, temperature=sampling.text_temperature)
    known_ids = range(vocabulary.text_size) if model.text_ids is None else model.text_ids
    ids = sorted({*known_ids, vocabulary.boi} - {*banned_ids})
    rows = model.row_of_id[ids]
    texts: list[list[int]] = [[] for _ in prompts]
    unfinished = list(range(len(prompts)))
    hidden = cache.read(layout(prompts, vocabulary), sampling.max_tokens)[:, -1]
    for _ in range(sampling.max_tokens):
        logits = model.text_logits(hidden)[unfinished][:, rows].float()
        drawn = draw(logits, settings, [generators[i] for i in unfinished])
        for i, choice in zip(unfinished, drawn.tolist(), strict=True):
            texts[i].append(ids[choice])
        unfinished = [i for i in unfinished if texts[i][-1] not in stop_ids]
        if not unfinished:
            break
        hidden = cache.read_text_ids([text[-1] for text in texts])
    return texts


def image_documents(
    prompts: Sequence[Prompt],
    schedule: Schedule,
    codes: NDArray[np.int64],
    vocabulary: Vocabulary,
) -> Pack:
    """Return a document for each prompt: it is followed by the first scales ``codes`` [B, n].

    The positions are those of the image with all scales, as none depends on later scales.
    """
    first_scales = schedule.first(schedule.code_ends.index(codes.shape[1]) + 1)
    images = (Image(first_scales, row, row) for row in codes)
    documents = [[*prompt, image] for prompt, image in zip(prompts, images, strict=True)]
    sequence = layout(documents, vocabulary)
    last_images = {span.document: span for span in sequence.images}
    for span in last_images.values():
        sequence.num_scales[span.start : span.stop - 1] = schedule.num_scales
    spans = (
        span._replace(whole_schedule=schedule) if span is last_images[span.document] else span
        for span in sequence.images
    )
    return replace(sequence, images=tuple(spans))


def draw(logits: Tensor, sampling: Sampling, generators: Generators) -> Tensor:
    """Sample indices [n] from logits [n, choices]."""
    if sampling.temperature == 0:
        return logits.argmax(dim=-1)
    order = None
    if sampling.top_k or sampling.top_p < 1:
        num_choices = logits.shape[1]
        logits, order = logits.topk(min(sampling.top_k or num_choices, num_choices))
    # Relative to the maximum, and bounded, so that the values are finite at any temperature.
    relative = (logits - logits.amax(dim=-1, keepdim=True)) / max(sampling.temperature, 1e-30)
    probabilities = relative.softmax(dim=-1)
    if sampling.top_p < 1:  # keep the most likely ones until their sum reaches top_p
        probabilities.masked_fill_(
            probabilities.cumsum(dim=-1) - probabilities >= sampling.top_p, 0
        )
    # The inverse of the distribution function takes a twentieth of the time of torch.multinomial.
    # Numbers in (0, 1] never select a code with probability 0.
    cumulative = probabilities.cumsum(dim=-1)
    uniform = [torch.rand(len(logits) // len(generators), 1, generator=g) for g in generators]
    numbers = to_device(1 - torch.cat(uniform), logits.device)
    drawn = torch.searchsorted(cumulative, numbers * cumulative[:, -1:])
    return (drawn if order is None else order.gather(1, drawn)).squeeze(1)


def draw_bits(logits: Tensor, sampling: Sampling, generators: Generators) -> Tensor:
    """Sample codes [n] from the logits [n, bits] of their bits, which are independent."""
    choices = torch.stack([torch.zeros_like(logits), logits], dim=-1).flatten(0, 1)
    return from_bits(draw(choices, sampling, generators).view_as(logits))


def draw_successive_bits(
    vectors: Tensor, parameters: Tensor, sampling: Sampling, generators: Generators
) -> Tensor:
    """Sample codes [n] bit after bit, from the `bit_parameters` of a scale with these vectors."""
    bits = torch.zeros_like(parameters[:, 0], dtype=torch.bool)
    for index in range(bits.shape[1]):
        known = slice(index + 1)
        logits = bit_logits(parameters[..., known], vectors[:, known], bits[:, known])
        bits[:, index] = draw_bits(logits[:, -1:], sampling, generators).bool()
    return from_bits(bits)


class _Cache:
    """The keys and values of B documents, which are padded at their start to the same length."""

    def __init__(self, model: Decoder) -> None:
        self.model, self.length = model, 0
        self.device = model.lm_head.weight.device
        self.memory: Tensor | None = None  # [layers, 2, B, kv heads, final length, head_dim]

    def read(self, documents: Pack, num_later: int, without_last: bool = False) -> Tensor:
        """Return the states [B, n, hidden] of the positions that are not in the cache yet.

        All documents must have grown by the same number of positions since the last call. The first
        call allocates the cache, with space for ``num_later`` positions of later calls.
        """
        config, lengths = self.model.config, np.bincount(documents.document)[:, None]
        width, starts = int(lengths.max()), lengths.cumsum(0) - lengths
        padding, columns = width - lengths, np.arange(self.length, width - without_last)
        index = starts + (columns - padding).clip(0)  # padding repeats the first position
        key_end = documents.key_end[index] - starts + padding
        if (key_end == key_end[:, :1]).all():  # the cells of a scale share one row of the mask
            key_end = key_end[:, :1]
        self.padding, rows, ends = (
            to_device(torch.from_numpy(values), self.device) for values in (padding, index, key_end)
        )
        pack = pack_tensors(documents, config, 0.0).to(self.device)
        x = self.model.embed(pack)[rows]
        if self.memory is None:
            shape = len(x), config.num_kv_heads, x.shape[1] + num_later, config.head_dim
            self.memory = x.new_empty(config.num_layers, 2, *shape)
        return self._run(x, pack.positions[rows], ends)

    def read_text_ids(self, ids: Sequence[int]) -> Tensor:
        """Append a text id to each document, after a text or ``<eoi>``. Returns [B, hidden]."""
        embedded = self.model.embed_tokens(self.model.row_of_id[list(ids)])
        key_end = torch.full_like(self.padding, self.length + 1)
        return self._run(embedded[:, None], self.last_position + 1, key_end)[:, 0]

    def _run(self, x: Tensor, positions: Tensor, key_end: Tensor) -> Tensor:
        """Apply the model to ``x`` [B, n, hidden] at ``positions`` [B, n, 3].

        ``key_end`` [B, n or 1] is the first position that each of them does not attend to.
        """
        assert self.memory is not None
        self.length, self.last_position = self.length + x.shape[1], positions[:, -1:]
        columns = torch.arange(self.length, device=self.device)
        visible = (columns >= self.padding[..., None]) & (columns < key_end[..., None])

        def attend(memory: Tensor, *heads: Tensor) -> Tensor:
            # [heads, B n, head_dim] -> [B, heads, n, head_dim]
            query, key, value = (
                torch.unflatten(head, 1, x.shape[:2]).transpose(0, 1) for head in heads
            )
            keys, values = memory[..., : self.length, :]
            keys[:, :, -x.shape[1] :], values[:, :, -x.shape[1] :] = key, value
            attended = F.scaled_dot_product_attention(
                query, keys, values, attn_mask=visible[:, None], enable_gqa=True
            )
            return attended.transpose(0, 1).flatten(1, 2)

        attends: list[Attend] = [partial(attend, memory) for memory in self.memory]
        return self.model.run(x.flatten(0, 1), positions.flatten(0, 1), attends).view(x.shape)
