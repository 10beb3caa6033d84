"""Encode images to codes and decode codes to images, for arrays of one schedule.

The network runs on batches of a fixed size, padded with zeros. The features and the codes of an
image then do not depend on the other images of its batch.
"""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nextscale.infra.image.pixels import DecodeError, Pixels, resize_crop
from nextscale.infra.image.pixels import decode as decode_image
from nextscale.infra.networks.memory import max_batch_rows, to_device
from nextscale.infra.sequence.schedules import NUM_SCALES, SCHEDULES, Schedule, nearest
from nextscale.tokenize_offline.correction import Correction, Encoded, encode
from nextscale.tokenize_offline.model.quantizer import exact_float32
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

# Several schedules have the same size at the levels 64 and 128. The one with the nearest ratio
# comes last, and so replaces the others.
STORED_SIZES = {
    schedule.image_size(level): (schedule, level)
    for level in NUM_SCALES
    for schedule in sorted(SCHEDULES, key=lambda s: s == nearest(*s.image_size(level)))
}


@torch.inference_mode()
def extract(
    tokenizer: Tokenizer,
    images: Sequence[Pixels],
    sample_ids: Sequence[str],
    schedule: Schedule,
    num_scales: int,
    correction: Correction,
    batch_rows: int = 1,
    rates: Sequence[float] | None = None,
) -> Encoded:
    """Return the codes of images [H, W, 3] that have the size of ``schedule`` at ``num_scales``.

    ``sample_ids`` seed the noise of each image. ``rates`` replace ``correction.rate`` per image.
    Encoders and quantizer run in float32. Raises ValueError for an image of another size.
    """
    rates = [correction.rate] * len(images) if rates is None else rates
    batch_rows = min(batch_rows, max_batch_rows())
    size = schedule.image_size(num_scales)
    for image, _, _ in zip(images, sample_ids, rates, strict=True):
        if image.shape[:2] != size:
            raise ValueError(
                f"an image of {image.shape[0]} x {image.shape[1]} pixels does not fit schedule "
                f"{schedule.index} with {num_scales} scales: resize it to {size[0]} x {size[1]}"
            )
    padding, grids = -len(images) % batch_rows, schedule.grids[:num_scales]
    pixels = [*images, *[np.zeros((*size, 3), np.uint8)] * padding]
    ids, rates = [*sample_ids, *[""] * padding], [*rates, *[0.0] * padding]
    parts, batches = [], []
    for start in range(0, len(pixels), batch_rows):
        with exact_float32(tokenizer.device):
            batch = to_unit(pixels[start : start + batch_rows], tokenizer.device)
            parts.append(tokenizer.features(batch))
    features = torch.cat(parts)
    # On a CPU, codes do not depend on the group, and several images take half of the time.
    group_rows = 16 if tokenizer.device.type == "cpu" else batch_rows
    for start in range(0, len(pixels), group_rows):
        group = slice(start, start + group_rows)
        inputs = features[group], grids, ids[group], correction, rates[group]
        batches.append(vars(encode(tokenizer.quantizer, *inputs)).values())
    return Encoded(
        *(np.concatenate(arrays)[: len(images)] for arrays in zip(*batches, strict=True))
    )


@torch.inference_mode()
def decode(
    tokenizer: Tokenizer,
    codes: NDArray[np.integer],
    schedule: Schedule,
    num_scales: int,
    first_scales: int | None = None,
) -> Pixels:
    """Return the images [B, H, W, 3] of codes [B, N] of ``num_scales`` scales.

    With ``first_scales``, only that many scales are decoded, at the full image size. Raises
    ValueError if N does not fit the schedule.
    """
    expected = schedule.num_codes(num_scales)
    if codes.ndim != 2 or codes.shape[1] != expected:
        raise ValueError(
            f"codes of shape {codes.shape} do not fit schedule {schedule.index} with "
            f"{num_scales} scales: expected [B, {expected}]"
        )
    grids = schedule.grids[:num_scales]
    indices = torch.from_numpy(codes.astype(np.int64)).to(tokenizer.device)
    images = [
        tokenizer.decode_pixels(tokenizer.quantizer.decode(row[None], grids, first_scales)).cpu()
        for row in indices
    ]
    return np.concatenate([to_pixels(image) for image in images])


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


def schedule_at(schedule: Schedule, level: int) -> Schedule:
    """Return the schedule that replaces all schedules with the same size at a level."""
    return STORED_SIZES[schedule.image_size(level)][0]


def read_stored(data: bytes, level: int) -> tuple[Schedule, Pixels]:
    """Decode an image of a document and reduce it to ``level``; return it with its schedule.

    Raises DecodeError if the image does not have the size of a schedule (``wrong_size``) or is
    stored at a lower level (``too_small_for_level``), because images are never upsampled.
    """
    rgb = decode_image(data).rgb
    height, width = rgb.shape[:2]
    if (height, width) not in STORED_SIZES:
        raise DecodeError("wrong_size", f"{width}x{height} is not the size of a schedule")
    schedule, stored_level = STORED_SIZES[height, width]
    size = schedule.image_size(level)
    schedule = schedule_at(schedule, level)
    if stored_level < level:
        raise DecodeError(
            "too_small_for_level",
            f"{width}x{height} of level {stored_level} is smaller than {size[1]}x{size[0]}",
        )
    factor = height // size[0]
    if (factor * size[0], factor * size[1]) != (height, width):  # small grids have rounded ratios
        return schedule, resize_crop(rgb, *size)[0]
    return schedule, reduce_by_area(rgb, factor)


def per_scale(marks: NDArray[np.bool_], schedule: Schedule, num_scales: int) -> NDArray[np.int32]:
    """Count the true values of ``marks`` [B, N] at each scale: [B, num_scales]."""
    starts = [0, *schedule.code_ends[: num_scales - 1]]
    return np.add.reduceat(marks, starts, axis=1, dtype=np.int32)


def to_unit(images: Sequence[Pixels], device: str | torch.device = "cpu") -> Tensor:
    """Convert images [H, W, 3] of one size to a tensor [B, 3, H, W] in [-1, 1]."""
    stacked = to_device(torch.from_numpy(np.stack(images)), device).permute(0, 3, 1, 2)
    return stacked.float() / 127.5 - 1  # channels last in memory, which convolutions prefer


def to_pixels(images: Tensor) -> Pixels:
    """Convert a tensor [B, 3, H, W] in [-1, 1] to clipped and rounded bytes [B, H, W, 3]."""
    scaled = ((images.float() + 1) * 127.5).round().clamp(0, 255).to(torch.uint8)
    return scaled.permute(0, 2, 3, 1).contiguous().cpu().numpy()
