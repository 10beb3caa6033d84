"""Upsampled inputs: one gather and weighted sum equals torch's bicubic interpolation."""

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from nextscale.infra.sequence.layout import Image, Text, Vocabulary, layout
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.packing.scale_inputs import sequence_taps
from tests.schedules import first_scales

GENERATOR = np.random.default_rng(0)


def _interpolate(cells: torch.Tensor, source: tuple[int, int], target: tuple[int, int]):
    grid = cells.T.reshape(1, -1, *source)
    up = F.interpolate(grid, size=target, mode="bicubic", align_corners=False)
    return up.flatten(2)[0].T


@pytest.mark.parametrize("row", ROWS)
def test_taps_equal_bicubic_interpolation_between_all_scales(row):
    """A position's taps are the indices and weights of the cells that it is interpolated from."""
    # This is the schedule of one aspect ratio at level 1024.
    schedule = row.at(1024)
    codes = np.arange(schedule.num_codes)  # Each cell has its own code.
    sequence = layout([[Image(schedule, codes, codes)]], Vocabulary(len(codes), 10))
    index, weight = map(torch.from_numpy, sequence_taps(sequence.images))
    # In float32, the rounding errors of interpolate itself can exceed the tolerance.
    cells = torch.randn(len(codes), 3, dtype=torch.float64)
    upsampled = (cells[index] * weight[..., None]).sum(1)
    sizes = [height * width for height, width in schedule.grids]
    # The reference upsamples each scale to the grid of the next one.
    expected = map(
        _interpolate, cells.split(sizes), schedule.grids, schedule.grids[1:], strict=False
    )
    torch.testing.assert_close(upsampled, torch.cat(list(expected)), atol=1e-6, rtol=0)


def _image(schedule: int, num_scales: int, role: str) -> Image:
    codes = GENERATOR.integers(0, 50, (2, first_scales(schedule, num_scales).num_codes))
    return Image(first_scales(schedule, num_scales), codes[0], codes[1], role)


def test_target_images_read_the_previous_scale_and_condition_images_their_own_codes():
    # The arguments are the row of the schedule table, the number of scales and the role.
    target = _image(3, 6, "target")
    condition = _image(20, 5, "condition")
    other = _image(5, 4, "target")
    sequence = layout([[target], [condition, other]], Vocabulary(50, 10))

    # Each input is a weighted sum of the embeddings of its taps.
    index, weights = sequence_taps(sequence.images)
    codes = sequence.input_codes[index]
    embeddings = torch.randn(50, 4)
    inputs = (embeddings[torch.from_numpy(codes)] * torch.from_numpy(weights)[..., None]).sum(1)

    def upsample(image: Image) -> list[torch.Tensor]:
        grids = image.schedule.grids
        cells = embeddings[torch.from_numpy(image.input_codes).long()]
        scales = cells.split([height * width for height, width in grids])
        return [_interpolate(scales[i], *grids[i : i + 2]) for i in range(len(grids) - 1)]

    condition_inputs = embeddings[torch.from_numpy(condition.input_codes).long()]
    expected = torch.cat([*upsample(target), condition_inputs, *upsample(other)])
    # The tolerance allows for rounding in float32.
    torch.testing.assert_close(inputs, expected, atol=2e-5, rtol=0)
    assert len(inputs) == np.count_nonzero(sequence.scale)


def test_a_pack_without_images_has_no_taps():
    index, weights = sequence_taps(layout([[Text(np.arange(5))]], Vocabulary(50, 10)).images)
    # Bicubic interpolation reads 4 x 4 cells for each position.
    assert index.shape == weights.shape == (0, 16)


def test_accumulated_inputs_are_the_sum_of_all_scales_that_a_position_may_read():
    # The arguments are the row of the schedule table, the number of scales and the role.
    images = [_image(3, 6, "target"), _image(20, 4, "condition")]
    sequence = layout([images], Vocabulary(50, 10))
    index, weights = sequence_taps(sequence.images, accumulated=True)
    codes = sequence.input_codes[index]
    embeddings = torch.randn(50, 4)

    # The reference upsamples all readable scales to a position's grid, and adds them.
    expected = []
    for image in images:
        grids = image.schedule.grids
        scales = embeddings[image.input_codes.tolist()].split([h * w for h, w in grids])
        # The positions of a target image start at its second scale.
        for last, grid in enumerate(grids[image.role == "target" :]):
            expected.append(sum(_interpolate(scales[s], grids[s], grid) for s in range(last + 1)))

    # The weighted sum of the taps equals the reference, except for rounding in float32.
    inputs = (embeddings[torch.from_numpy(codes)] * torch.from_numpy(weights)[..., None]).sum(1)
    torch.testing.assert_close(inputs, torch.cat(expected), atol=1e-4, rtol=0)
