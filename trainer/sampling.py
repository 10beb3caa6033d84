"""Next-scale generation: sample all codes of a scale in parallel, scale by scale, with a KV cache.

Positions come from the same layout as in training, so that the logits equal those of a forward pass
over the complete image.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from nextscale.infra.config import check_range
from nextscale.infra.sequence.layout import Image, Segment, Vocabulary, layout
from nextscale.infra.sequence.layout import Sequence as Pack
from nextscale.infra.sequence.schedules import SCHEDULES
from nextscale.trainer.batch import pack_tensors
from nextscale.trainer.model import Attend, Decoder


@dataclass(frozen=True, kw_only=True)
class Sampling:
    """Settings of the sampler."""

    temperature: float = 1.0  # 0: always the most likely code
    top_k: int = 0  # 0: all codes
    top_p: float = 1.0
    guidance: float = 1.0  # scale of classifier-free guidance; 1: none, at half the cost
    guided_from: int = 0  # first scale with guidance (0-based)
    seed: int = 0

    def __post_init__(self) -> None:
        check_range(self, ("temperature", "top_k", "guidance"), 0)
        if not 0 < self.top_p <= 1:
            raise ValueError(f"top_p is {self.top_p}: use a share in (0, 1]")


@torch.inference_mode()
def sample_images(
    model: Decoder,
    prompt: Sequence[Segment],
    schedule: int,
    num_scales: int,
    sampling: Sampling,
    num_images: int = 1,
    later: Mapping[int, Decoder] | None = None,
) -> NDArray[np.int32]:
    """Return the codes [B, N] of images that follow ``prompt``, with consecutive seeds.

    Guidance compares the prompt with its images alone, as in training documents that have lost
    their caption or instruction. It therefore follows the text.

    ``later`` contains decoders that replace the model from a scale on (0-based). They read the
    prompt and all codes again, so that their distributions do not depend on the model's weights.
    """
    grids = SCHEDULES[schedule].grids[:num_scales]
    ends = np.cumsum([height * width for height, width in grids])
    codes = np.zeros((num_images, ends[-1]), np.int32)
    generators = [torch.Generator().manual_seed(sampling.seed + i) for i in range(num_images)]
    prompts: list[Sequence[Segment]] = [prompt]
    without_text = [segment for segment in prompt if isinstance(segment, Image)]
    if sampling.guidance != 1 and len(without_text) < len(prompt):
        prompts.append(without_text)
    decoders = {0: model, **(later or {})}
    for scale, ((height, width), end) in enumerate(zip(grids, ends, strict=True)):
        if decoder := decoders.get(scale):
            head = decoder.lm_head.weight[decoder.vocabulary.first_code :].T
            steps = [_step_function(decoder, text, schedule, num_scales) for text in prompts]
        hidden = [step(codes[:, :end]) for step in steps[: 1 + (scale >= sampling.guided_from)]]
        for image, generator in enumerate(generators):  # the logits of one image are large enough
            logits = [(states[image] @ head).float().cpu() for states in hidden]
            mixed = logits[0]
            if len(logits) == 2:
                mixed = logits[1] + sampling.guidance * (logits[0] - logits[1])
            drawn = draw(mixed, sampling, generator)
            codes[image, end - height * width : end] = drawn.numpy()
    return codes


def image_documents(
    prompt: Sequence[Segment],
    schedule: int,
    num_scales: int,
    codes: NDArray[np.int32],
    vocabulary: Vocabulary,
) -> Pack:
    """Return a document for each row of ``codes`` [B, n]: the prompt, and the image's first scales.

    The positions are those of the image with all ``num_scales`` scales, as none depends on later
    scales.
    """
    first_scales = SCHEDULES[schedule].code_ends.index(codes.shape[1]) + 1
    images = [Image(schedule, first_scales, row, row) for row in codes]
    sequence = layout([[*prompt, image] for image in images], vocabulary)
    per_document = len(sequence.images) // len(images)
    for span in sequence.images[per_document - 1 :: per_document]:
        sequence.num_scales[span.start : span.stop - 1] = num_scales
    return sequence


def draw(logits: Tensor, sampling: Sampling, generator: torch.Generator) -> Tensor:
    """Sample codes [n] from logits [n, num_codes]."""
    if sampling.temperature == 0:
        return logits.argmax(dim=-1)
    # Relative to the maximum, and bounded, so that the values are finite at any temperature.
    relative = (logits - logits.amax(dim=-1, keepdim=True)) / max(sampling.temperature, 1e-30)
    probabilities, order = relative.softmax(dim=-1), None
    if sampling.top_k or sampling.top_p < 1:
        probabilities, order = probabilities.sort(dim=-1, descending=True, stable=True)
        if sampling.top_k:
            probabilities[:, sampling.top_k :] = 0
        # Keep the most likely codes until their sum reaches top_p.
        before = probabilities.cumsum(dim=-1) - probabilities
        probabilities[before >= sampling.top_p * probabilities.sum(dim=-1, keepdim=True)] = 0
    # The inverse of the distribution function takes a twentieth of the time of torch.multinomial.
    # Numbers in (0, 1] never select a code with probability 0.
    cumulative = probabilities.cumsum(dim=-1)
    numbers = 1 - torch.rand(len(logits), 1, generator=generator)
    drawn = torch.searchsorted(cumulative, numbers * cumulative[:, -1:])
    return (drawn if order is None else order.gather(1, drawn)).squeeze(1)


def _step_function(
    model: Decoder, prompt: Sequence[Segment], schedule: int, num_scales: int
) -> Callable[[NDArray[np.int32]], Tensor]:
    """Return a function from codes [B, n] to the hidden states [B, cells, hidden] of a scale.

    The states predict the last scale of the codes, and only depend on the scales before it. Each
    call adds the positions that are not in the cache yet, so call the function in order.
    """
    device = model.lm_head.weight.device
    cache: list[tuple[Tensor, Tensor] | None] = [None] * len(model.layers)  # [B, kv heads, T, d]

    def step(codes: NDArray[np.int32]) -> Tensor:
        sequence = image_documents(prompt, schedule, num_scales, codes, model.vocabulary)
        length = sequence.num_tokens // len(codes)
        stop = length - 1  # without <eoi>
        cells = int(sequence.cells[2:, stop - 1].prod())  # height x width
        start = cache[0][0].shape[2] if cache[0] else 0
        pack = pack_tensors(sequence, model.config, 0.0).to(device)
        visible = torch.arange(stop, device=device) < pack.key_end[start:stop, None]

        def attend(layer: int, *heads: Tensor) -> Tensor:
            query, key, value = (  # [heads, B cells, d] -> [B, heads, cells, d]
                x.view(len(x), len(codes), -1, x.shape[-1]).transpose(0, 1) for x in heads
            )
            before = cache[layer]
            if before is not None:
                key, value = torch.cat([before[0], key], 2), torch.cat([before[1], value], 2)
            cache[layer] = key, value
            attended = F.scaled_dot_product_attention(
                query, key, value, attn_mask=visible, enable_gqa=True
            )
            return attended.transpose(0, 1).flatten(1, 2)

        attends: list[Attend] = [partial(attend, layer) for layer in range(len(model.layers))]
        new = torch.arange(sequence.num_tokens, device=device).view(len(codes), length)
        new = new[:, start:stop].flatten()
        hidden = model.run(model.embed(pack)[new], pack.positions[new], attends)
        return hidden.view(len(codes), stop - start, -1)[:, -max(cells, 1) :]  # <boi> has no cells

    return step
