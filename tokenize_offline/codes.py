"""Encode images to codes and decode codes to images, for arrays of one schedule.

The encoder runs on batches of a fixed size, padded with zeros. The features and the codes of an
image then do not depend on the other images of its batch.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra.image.pixels import DecodeError, Pixels, resize_crop
from nextscale.infra.image.pixels import decode as decode_image
from nextscale.infra.networks.codebook import exact_float32
from nextscale.infra.networks.devices import choose_dtype
from nextscale.infra.networks.memory import max_batch_rows, to_device
from nextscale.infra.sequence.schedules import Schedule, Schedules
from nextscale.infra.tables.accounting import count_padding
from nextscale.tokenize_offline.correction import Correction, Encoded, encode
from nextscale.tokenize_offline.protocol import Network

_DECODED_CELLS = 2048  # of the images that a GPU decodes at once: 8 at level 256


@torch.inference_mode()
def extract(
    network: Network,
    images: Sequence[Pixels],
    sample_ids: Sequence[str],
    schedule: Schedule,
    correction: Correction,
    batch_rows: int = 1,
    rates: Sequence[float] | None = None,
    precision: str = "auto",
) -> Encoded:
    """Return the codes of images [H, W, 3] that have the size of ``schedule``.

    ``sample_ids`` seed the noise of each image. ``rates`` replace ``correction.rate`` per image.
    The encoder has the ``precision`` of `_compute_in`, and the quantizer always runs in float32.
    Raises ValueError if the features do not have the last grid of the schedule.
    """
    rates = [correction.rate] * len(images) if rates is None else rates
    batch_rows = min(batch_rows, max_batch_rows())
    grids, device = schedule.grids, network.codebook.device
    pixels = [*images, *[np.zeros_like(images[0])] * (-len(images) % batch_rows)]
    with _compute_in(precision, device):
        batches = (to_unit(pixels[rows], device) for rows in _slices(len(pixels), batch_rows))
        features = torch.cat([network.encode(batch) for batch in batches])[: len(images)]
    if features.shape[2:] != grids[-1]:
        raise ValueError(
            f"an image of {images[0].shape[0]} x {images[0].shape[1]} pixels has features "
            f"{list(features.shape[1:])}, which do not fit the schedule {schedule}"
        )
    # The quantizer has thousands of small operations, which several batches share. On a CPU, its
    # results do not depend on the size of such a group.
    group_rows = 16 if features.is_cpu else 4 * batch_rows
    padding = 0 if features.is_cpu else -len(images) % group_rows
    features = torch.cat([features, features.new_zeros(padding, *features.shape[1:])])
    ids, rates = [*sample_ids, *[""] * padding], [*rates, *[0.0] * padding]
    groups = [
        vars(encode(network, features[rows], grids, ids[rows], correction, rates[rows])).values()
        for rows in _slices(len(features), group_rows)
    ]
    count_padding(len(images), batch_rows)
    return Encoded(*(np.concatenate(arrays)[: len(images)] for arrays in zip(*groups, strict=True)))


@torch.inference_mode()
def decode(
    network: Network,
    codes: NDArray[np.integer],
    schedule: Schedule,
    first_scales: int | None = None,
) -> Pixels:
    """Return the images [B, H, W, 3] of codes [B, N].

    With ``first_scales``, only that many scales are decoded, at the full image size. A GPU decodes
    several images at once, in bf16. Raises ValueError if N does not fit the schedule.
    """
    if codes.ndim != 2 or codes.shape[1] != schedule.num_codes:
        raise ValueError(
            f"codes of shape {codes.shape} do not fit schedule {schedule}: expected "
            f"[B, {schedule.num_codes}]"
        )
    codebook, images = network.codebook, []
    height, width = schedule.grids[-1]
    on_device = to_device(torch.from_numpy(codes.astype(np.int64)), codebook.device)
    batch_rows = 1 if on_device.is_cpu else max(1, _DECODED_CELLS // (height * width))
    for rows in _slices(len(codes), batch_rows):
        features = codebook.accumulate(on_device[rows], schedule.grids)[:first_scales][-1]
        with _compute_in("auto", codebook.device):
            images.append(to_pixels(network.decode(features)))
    return np.concatenate(images)


@contextmanager
def _compute_in(precision: str, device: torch.device) -> Iterator[None]:
    """Run an encoder or a decoder in fp32 or bf16. `auto` is bf16 on GPUs that support it."""
    if precision == "auto" and device.type == "cpu":
        precision = "fp32"  # so that all processors give nearly the same codes
    is_half = choose_dtype(precision, str(device)) == torch.bfloat16
    with exact_float32(device), torch.autocast(device.type, torch.bfloat16, enabled=is_half):
        yield


def _slices(length: int, step: int) -> list[slice]:
    return [slice(start, start + step) for start in range(0, length, step)]


def reduce_by_area(rgb: Pixels, factor: int) -> Pixels:
    """Average blocks of pixels: [H, W, 3] to [H / factor, W / factor, 3], halves rounded up."""
    height, width, channels = rgb.shape
    if factor == 1:
        return rgb
    # Summing rows before columns is several times as fast as one sum over two axes.
    rows = rgb.reshape(height // factor, factor, width, channels)
    sums = sum((rows[:, i] for i in range(1, factor)), rows[:, 0].astype(np.uint32))
    cells = sums.reshape(height // factor, width // factor, factor, channels)
    sums = sum((cells[:, :, i] for i in range(1, factor)), cells[:, :, 0])
    return ((sums + factor * factor // 2) // (factor * factor)).astype(np.uint8)


def read_stored(data: bytes, schedules: Schedules, level: int) -> tuple[Schedule, Pixels]:
    """Decode an image of a document and reduce it to ``level``; return it with its schedule.

    Raises DecodeError if the image does not have the size of a schedule (``wrong_size``) or is
    stored at a lower level (``too_small_for_level``), because images are never upsampled.
    """
    rgb = decode_image(data).rgb
    height, width = rgb.shape[:2]
    stored_level = schedules.level_of_size.get((height, width))
    if stored_level is None:
        raise DecodeError("wrong_size", f"{width}x{height} is not a size of the tokenizer")
    schedule = schedules.nearest(height, width, level)
    size = schedules.image_size(schedule)
    if height < size[0] or width < size[1]:
        raise DecodeError(
            "too_small_for_level",
            f"{width}x{height} of level {stored_level} is smaller than {size[1]}x{size[0]}",
        )
    factor = height // size[0]
    if (factor * size[0], factor * size[1]) != (height, width):  # small grids have rounded ratios
        return schedule, resize_crop(rgb, *size)[0]
    return schedule, reduce_by_area(rgb, factor)


def per_scale(marks: NDArray[np.bool_], schedule: Schedule) -> NDArray[np.int32]:
    """Count the true values of ``marks`` [B, N] at each scale: [B, num_scales]."""
    starts = [0, *schedule.code_ends[:-1]]
    return np.add.reduceat(marks, starts, axis=1, dtype=np.int32)


def to_unit(images: Sequence[Pixels], device: str | torch.device = "cpu") -> Tensor:
    """Convert images [H, W, 3] of one size to a tensor [B, 3, H, W] in [-1, 1]."""
    stacked = to_device(torch.from_numpy(np.stack(images)), device).permute(0, 3, 1, 2)
    return stacked.float() / 127.5 - 1  # channels last in memory, which convolutions prefer


def to_pixels(images: Tensor) -> Pixels:
    """Convert a tensor [B, 3, H, W] in [-1, 1] to clipped and rounded bytes [B, H, W, 3]."""
    scaled = ((images.float() + 1) * 127.5).round().clamp(0, 255).to(torch.uint8)
    return scaled.permute(0, 2, 3, 1).contiguous().cpu().numpy()
