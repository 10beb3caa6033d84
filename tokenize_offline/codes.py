"""Encode images to codes and decode codes to images.

The encoder runs on single images, or on batches of a fixed size that are padded with zeros. The
codes of an image then do not depend on the other images. The batch size may depend on the device
and the settings, but never on the images. Another device, batch size or precision may change the
last digits of the features, and with them some codes.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, islice

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra.image.pixels import DecodeError, Pixels, resize_crop
from nextscale.infra.image.pixels import decode as decode_image
from nextscale.infra.networks.codebook import Codebook, exact_float32
from nextscale.infra.networks.devices import choose_dtype
from nextscale.infra.networks.memory import max_batch_rows, stack_on_device, to_device
from nextscale.infra.sequence.schedules import Schedule, Schedules
from nextscale.infra.sequence.segments import Codes
from nextscale.infra.tables.accounting import record_padding
from nextscale.tokenize_offline.correction import (
    Batch,
    Correction,
    Encoded,
    draw_noise,
    encode_batches,
)
from nextscale.tokenize_offline.protocol import Network

_MAX_DECODED_CELLS = 2048  # A GPU decodes this many grid cells at once: 8 images at level 256.
_QUANTIZED_IMAGES_ON_CPU = 16
# Larger pieces need fewer operations, and more padding. Either costs little next to the encoder.
_QUANTIZED_BATCHES_ON_GPU = 3
_INVARIANT_BATCHES = 16  # A network that needs no padding gets this many batches at once.


def extract(
    network: Network,
    images: Sequence[Pixels],
    sample_ids: Sequence[str],
    schedule: Schedule,
    correction: Correction,
    batch_rows: int = 1,
    precision: str = "auto",
) -> Encoded:
    """Encode images of one schedule to multi-scale codes, with the noise of self-correction.

    Args:
        network: The loaded visual tokenizer.
        images: B images [H, W, 3] of bytes, each with the image size of ``schedule``.
        sample_ids: One id per image, which seeds its noise.
        schedule: The grids of all scales, with N cells in total.
        correction: The settings of the noise.
        batch_rows: Images per forward pass of the encoder. The last batch is padded.
        precision: "fp32", "bf16" or "auto" for the encoder. The quantizer always uses float32.

    Returns:
        The input codes, the target codes, and the mask ``sampled`` of the input codes that were
        drawn at random. Each has the shape [B, N].

    Raises:
        ValueError: If the encoder's output does not match the last grid of the schedule.
    """
    codebook = network.codebook if network.codebook.bitwise else None
    noises = [draw_noise(id_, schedule, correction, codebook) for id_ in sample_ids]
    features = encode_features(network, images, schedule, batch_rows, precision)
    batch = Batch(features, schedule, np.stack([noise.draws for noise in noises]))
    [codes] = quantize(network, [batch], correction, batch_rows)
    return Encoded(*codes, np.stack([noise.sampled for noise in noises]))


@torch.inference_mode()
def encode_features(
    network: Network, images: Sequence[Pixels], schedule: Schedule, batch_rows: int, precision: str
) -> Tensor:
    """Return the encoder's output [B, D, h, w]. This is the first step of `extract`."""
    num_images = len(images)
    grids = schedule.grids
    device = network.codebook.device

    with _use_precision(precision, device):
        is_invariant = getattr(network, "is_batch_invariant", False)
        num_rows = min(batch_rows * (_INVARIANT_BATCHES if is_invariant else 1), max_batch_rows())
        # The batch size affects rounding, and thus the codes. Blank images keep it constant.
        multiple = 1 if is_invariant else num_rows
        pixels = list(images) + [np.zeros_like(images[0])] * (-num_images % multiple)
        batches = (to_unit(pixels[rows], device) for rows in _batch_slices(len(pixels), num_rows))
        features = torch.cat([network.encode(batch) for batch in batches])[:num_images]
    if features.shape[2:] != grids[-1]:
        raise ValueError(
            f"an image of {images[0].shape[0]} x {images[0].shape[1]} pixels has features "
            f"{list(features.shape[1:])}, which do not fit the schedule {schedule}"
        )
    record_padding(num_images, multiple)  # Add the blank images to the run's usage counters.
    return features


def read_features(stored: Sequence[bytes], schedule: Schedule, device: torch.device) -> Tensor:
    """Return features [B, D, h, w] on a device, from the float32 bytes of each image."""
    values = np.stack([np.frombuffer(data, np.float32) for data in stored])
    features = torch.from_numpy(values).reshape(len(stored), -1, *schedule.grids[-1])
    return to_device(features, device)


@torch.inference_mode()
def quantize(
    network: Network, batches: Sequence[Batch], correction: Correction, batch_rows: int
) -> list[tuple[Codes, Codes]]:
    """Return the input and target codes [B, N] of each batch, which may have any size and schedule.

    This is the second step of `extract`. ``batch_rows`` is the batch size of the encoder.
    """
    pieces_by_batch = [_to_pieces(batch, network.codebook, batch_rows) for batch in batches]
    pieces_by_depth: dict[int, list[Batch]] = defaultdict(list)
    for piece in chain.from_iterable(pieces_by_batch):
        pieces_by_depth[piece.schedule.num_scales].append(piece)
    codes_by_depth = {
        num_scales: iter(encode_batches(network, pieces, correction))
        for num_scales, pieces in pieces_by_depth.items()
    }

    results = []
    for batch, pieces in zip(batches, pieces_by_batch, strict=True):
        codes = islice(codes_by_depth[batch.schedule.num_scales], len(pieces))
        inputs, targets = map(np.concatenate, zip(*codes, strict=True))
        results.append((inputs[: len(batch.draws)], targets[: len(batch.draws)]))
    return results


def _to_pieces(batch: Batch, codebook: Codebook, batch_rows: int) -> list[Batch]:
    """Divide a batch into pieces for the quantizer. On a GPU, the last piece is padded.

    A GPU resizes a piece with one matrix product, whose rounding depends on its shape. A codebook
    that avoids this needs no pieces there.
    """
    features, schedule, draws = batch
    if not features.is_cpu and codebook.is_batch_invariant:
        return [batch]
    num_rows = _QUANTIZED_IMAGES_ON_CPU
    if not features.is_cpu:
        num_rows = _QUANTIZED_BATCHES_ON_GPU * min(batch_rows, max_batch_rows())
        num_blank = -len(features) % num_rows
        features = torch.cat([features, features.new_zeros(num_blank, *features.shape[1:])])
        draws = np.pad(draws, ((0, num_blank), (0, 0)))
    pieces = _batch_slices(len(draws), num_rows)
    return [Batch(features[rows], schedule, draws[rows]) for rows in pieces]


@torch.inference_mode()
def decode(
    network: Network,
    codes: NDArray[np.integer],
    schedule: Schedule,
    first_scales: int | None = None,
) -> Pixels:
    """Decode codes to images [B, H, W, 3] of bytes. A GPU decodes several at once, in bf16.

    Args:
        network: The loaded visual tokenizer.
        codes: The codes [B, N] of all scales, from coarse to fine.
        schedule: The grids of the scales.
        first_scales: If set, only this many coarse scales are used. The image size stays the same.

    Raises:
        ValueError: If N is not the schedule's number of codes.
    """
    if codes.ndim != 2 or codes.shape[1] != schedule.num_codes:
        raise ValueError(
            f"codes of shape {codes.shape} do not fit schedule {schedule}: expected "
            f"[B, {schedule.num_codes}]"
        )

    codebook = network.codebook
    height, width = schedule.grids[-1]
    on_device = to_device(torch.from_numpy(codes.astype(np.int64)), codebook.device)
    batch_rows = 1 if on_device.is_cpu else max(1, _MAX_DECODED_CELLS // (height * width))

    images = []
    for rows in _batch_slices(len(codes), batch_rows):
        # `accumulate` returns a running sum per scale, of which only the last one is needed.
        features = codebook.accumulate(on_device[rows], schedule.grids)[:first_scales][-1]
        with _use_precision("auto", codebook.device):
            images.append(to_pixels(network.decode(features)))
    return np.concatenate(images)


@contextmanager
def _use_precision(precision: str, device: torch.device) -> Iterator[None]:
    """Run an encoder or a decoder in fp32 or bf16. `auto` is bf16 on GPUs that support it."""
    if precision == "auto" and device.type == "cpu":
        precision = "fp32"  # All processors then give nearly the same codes.
    use_bf16 = choose_dtype(precision, str(device)) == torch.bfloat16
    with exact_float32(device), torch.autocast(device.type, torch.bfloat16, enabled=use_bf16):
        yield


def _batch_slices(length: int, step: int) -> list[slice]:
    return [slice(start, start + step) for start in range(0, length, step)]


def reduce_by_area(rgb: Pixels, factor: int) -> Pixels:
    """Shrink [H, W, 3] to [H / factor, W / factor, 3] by the rounded mean of each pixel block."""
    height, width, channels = rgb.shape
    if factor == 1:
        return rgb

    # Summing rows before columns is several times as fast as one sum over two axes.
    rows = rgb.reshape(height // factor, factor, width, channels)
    sums = rows[:, 0].astype(np.uint32)
    for row in range(1, factor):
        sums = sums + rows[:, row]

    cells = sums.reshape(height // factor, width // factor, factor, channels)
    sums = cells[:, :, 0]
    for column in range(1, factor):
        sums = sums + cells[:, :, column]

    block_area = factor * factor
    return ((sums + block_area // 2) // block_area).astype(np.uint8)  # Halves are rounded up.


def read_stored(data: bytes, schedules: Schedules, level: int) -> tuple[Schedule, Pixels]:
    """Decode a document's image file, shrink it to ``level``, and return its schedule and pixels.

    A level is a nominal image size, such as 256 or 512. A schedule lists the grid of each scale.

    Raises DecodeError if the image does not have the size of a schedule (``wrong_size``) or is
    stored at a lower level (``too_small_for_level``), because images are never upsampled.
    """
    rgb = decode_image(data).rgb
    height, width = rgb.shape[:2]
    stored_level = schedules.level_of_size.get((height, width))
    if stored_level is None:
        raise DecodeError("wrong_size", f"{width}x{height} is not a size of the tokenizer")

    schedule = schedules.nearest(height, width, level)
    new_height, new_width = schedules.image_size(schedule)
    if height < new_height or width < new_width:
        raise DecodeError(
            "too_small_for_level",
            f"{width}x{height} of resolution {stored_level} is smaller than "
            f"{new_width}x{new_height}",
        )

    factor = height // new_height
    if (factor * new_height, factor * new_width) != (height, width):
        # Small grids have rounded aspect ratios, so the sizes are not always multiples.
        return schedule, resize_crop(rgb, new_height, new_width)[0]
    return schedule, reduce_by_area(rgb, factor)


def per_scale(mask: NDArray[np.bool_], schedule: Schedule) -> NDArray[np.int32]:
    """Count the true values of ``mask`` [B, N] at each scale: [B, num_scales]."""
    starts = [0, *schedule.code_ends[:-1]]
    return np.add.reduceat(mask, starts, axis=1, dtype=np.int32)


def to_unit(images: Sequence[Pixels], device: str | torch.device = "cpu") -> Tensor:
    """Convert images [H, W, 3] of one size to a tensor [B, 3, H, W] in [-1, 1]."""
    stacked = stack_on_device(images, len(images), device).permute(0, 3, 1, 2)
    return stacked.float() / 127.5 - 1  # The memory stays channels-last, which convolutions prefer.


def to_pixels(images: Tensor) -> Pixels:
    """Convert a tensor [B, 3, H, W] in [-1, 1] to clipped and rounded bytes [B, H, W, 3]."""
    scaled = ((images.float() + 1) * 127.5).round().clamp(0, 255).to(torch.uint8)
    return scaled.permute(0, 2, 3, 1).contiguous().cpu().numpy()
