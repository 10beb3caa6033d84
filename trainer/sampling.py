"""Continue documents with images and texts, in batches and with a KV cache.

An image is sampled scale by scale, all codes of a scale in parallel. Positions come from the same
layout as in training, so that the logits equal those of a forward pass over the whole document.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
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
from nextscale.infra.sequence.layout import Image, Segment, Text, Vocabulary, layout
from nextscale.infra.sequence.layout import Sequence as Pack
from nextscale.infra.sequence.schedules import Schedule
from nextscale.trainer.batch import pack_tensors
from nextscale.trainer.latent_head import bit_logits, bit_parameters
from nextscale.trainer.model import Attend, Decoder

Prompt = Sequence[Segment]
"""The start of a document."""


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


Draw = Callable[[Tensor, Sampling, torch.Generator], Tensor]


@torch.inference_mode()
def sample_images(
    model: Decoder,
    prompts: Sequence[Prompt],
    schedule: Schedule,
    sampling: Sampling,
    later: Mapping[int, Decoder] | None = None,
    generators: Sequence[torch.Generator] | None = None,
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
    draw_codes: Draw = draw_bits if model.vocabulary.bitwise else draw
    latents = model.vision.latents
    decoders = {0: model, **(later or {})}
    for scale in range(schedule.num_scales):
        if scale in decoders:
            decoder = decoders[scale]
            contexts = [(prompts, _Cache(decoder)), (without_text, _Cache(decoder))]
        start, end, guidance = ends[scale], ends[scale + 1], sampling.guidance_at(scale)
        states = []
        for starts, cache in contexts[: 2 if has_text and guidance != 1 else 1]:
            pack = image_documents(starts, schedule, codes[:, :end], model.vocabulary)
            states.append(cache.read(pack, without_last=True)[:, start - end :])  # without <eoi>
        for row, generator in enumerate(generators):  # the logits of one image are large enough
            logits, *unguided = (decoder.code_logits(state[row]).float().cpu() for state in states)
            if latents is not None:
                vectors = latents.table[schedule.num_scales, scale, None].cpu()
                logits, *unguided = (bit_parameters(x, vectors) for x in (logits, *unguided))
                draw_codes = partial(draw_successive_bits, vectors)
            if unguided:
                logits = unguided[0] + guidance * (logits - unguided[0])
            codes[row, start:end] = draw_codes(logits, sampling, generator).numpy()
    return codes


@torch.inference_mode()
def sample_texts(
    model: Decoder,
    prompts: Sequence[Prompt],
    stop_ids: Collection[int],
    sampling: Sampling,
    banned_ids: Collection[int] = (),
    generators: Sequence[torch.Generator] | None = None,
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
    hidden = cache.read(layout(prompts, vocabulary))[:, -1]
    for _ in range(sampling.max_tokens):
        logits = model.text_logits(hidden)[:, rows].float().cpu()
        for i in unfinished:
            texts[i].append(ids[int(draw(logits[i : i + 1], settings, generators[i]))])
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


def draw(logits: Tensor, sampling: Sampling, generator: torch.Generator) -> Tensor:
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
        probabilities[probabilities.cumsum(dim=-1) - probabilities >= sampling.top_p] = 0
    # The inverse of the distribution function takes a twentieth of the time of torch.multinomial.
    # Numbers in (0, 1] never select a code with probability 0.
    cumulative = probabilities.cumsum(dim=-1)
    numbers = 1 - torch.rand(len(logits), 1, generator=generator)
    drawn = torch.searchsorted(cumulative, numbers * cumulative[:, -1:])
    return (drawn if order is None else order.gather(1, drawn)).squeeze(1)


def draw_bits(logits: Tensor, sampling: Sampling, generator: torch.Generator) -> Tensor:
    """Sample codes [n] from the logits [n, bits] of their bits, which are independent."""
    choices = torch.stack([torch.zeros_like(logits), logits], dim=-1).flatten(0, 1)
    return from_bits(draw(choices, sampling, generator).view_as(logits))


def draw_successive_bits(
    vectors: Tensor, parameters: Tensor, sampling: Sampling, generator: torch.Generator
) -> Tensor:
    """Sample codes [n] bit after bit, from the `bit_parameters` of a scale with these vectors."""
    bits = torch.zeros_like(parameters[:, 0], dtype=torch.bool)
    for index in range(bits.shape[1]):
        known = slice(index + 1)
        logits = bit_logits(parameters[..., known], vectors[:, known], bits[:, known])
        bits[:, index] = draw_bits(logits[:, -1:], sampling, generator).bool()
    return from_bits(bits)


class _Cache:
    """The keys and values of B documents, which are padded at their start to the same length."""

    def __init__(self, model: Decoder) -> None:
        self.model, self.length = model, 0
        self.device = model.lm_head.weight.device
        self.layers: dict[int, tuple[Tensor, Tensor]] = {}  # each [B, kv heads, length, head_dim]

    def read(self, documents: Pack, without_last: bool = False) -> Tensor:
        """Return the states [B, n, hidden] of the positions that are not in the cache yet.

        All documents must have grown by the same number of positions since the last call.
        """
        pack = pack_tensors(documents, self.model.config, 0.0).to(self.device)
        lengths = torch.from_numpy(np.bincount(documents.document)).to(self.device)[:, None]
        width, starts = int(lengths.max()), lengths.cumsum(0) - lengths
        self.padding = width - lengths
        columns = torch.arange(self.length, width - without_last, device=self.device)
        index = starts + (columns - self.padding).clamp_min(0)  # padding repeats the first position
        key_end = pack.key_end[index] - starts + self.padding
        return self._run(self.model.embed(pack)[index], pack.positions[index], key_end)

    def read_text_ids(self, ids: Sequence[int]) -> Tensor:
        """Append a text id to each document, after a text or ``<eoi>``. Returns [B, hidden]."""
        embedded = self.model.embed_tokens(self.model.row_of_id[list(ids)])
        key_end = torch.full_like(self.padding, self.length + 1)
        return self._run(embedded[:, None], self.last_position + 1, key_end)[:, 0]

    def _run(self, x: Tensor, positions: Tensor, key_end: Tensor) -> Tensor:
        """Apply the model to ``x`` [B, n, hidden] at ``positions`` [B, n, 3]."""
        self.length, self.last_position = self.length + x.shape[1], positions[:, -1:]
        keys = torch.arange(self.length, device=self.device)
        visible = (keys >= self.padding[..., None]) & (keys < key_end[..., None])

        def attend(layer: int, *heads: Tensor) -> Tensor:
            # [heads, B n, head_dim] -> [B, heads, n, head_dim]
            query, key, value = (
                torch.unflatten(head, 1, x.shape[:2]).transpose(0, 1) for head in heads
            )
            if before := self.layers.get(layer):
                key, value = torch.cat([before[0], key], 2), torch.cat([before[1], value], 2)
            self.layers[layer] = key, value
            attended = F.scaled_dot_product_attention(
                query, key, value, attn_mask=visible[:, None], enable_gqa=True
            )
            return attended.transpose(0, 1).flatten(1, 2)

        attends: list[Attend] = [partial(attend, i) for i in range(len(self.model.layers))]
        return self.model.run(x.flatten(0, 1), positions.flatten(0, 1), attends).view(x.shape)
