import numpy as np
import pytest

from nextscale.infra.image.pixels import DecodeError, Pixels, encode_jpeg
from nextscale.infra.sequence.paper_schedules import (
    NUM_SCALES,
    PAPER,
    ROWS,
    ScheduleRow,
    nearest_row,
)
from nextscale.lab.tokenizer_training.images import NamedImage, random_crop
from nextscale.tokenize_offline.codes import (
    decode,
    encode_features,
    extract,
    per_scale,
    quantize,
    read_stored,
    reduce_by_area,
)
from nextscale.tokenize_offline.correction import Batch, Correction, draw_noise
from nextscale.tokenize_offline.metrics import mse
from nextscale.tokenize_offline.model.tokenizer import Tokenizer
from tests.schedules import first_scales

SQUARE = nearest_row(1, 1).at(256)


def crops(sample_images: list[NamedImage], size: tuple[int, int], count: int) -> list[Pixels]:
    rng = np.random.default_rng(0)
    return [random_crop(sample_images[i % len(sample_images)], size, rng) for i in range(count)]


@pytest.mark.parametrize("batch_rows", [1, 4])
def test_a_batch_gives_the_same_codes_as_one_by_one(
    tokenizer: Tokenizer, sample_images: list[NamedImage], batch_rows: int
) -> None:
    images = crops(sample_images, (256, 256), 6)
    ids = [str(i) for i in range(6)]
    settings = (SQUARE, Correction(), batch_rows)
    batch = extract(tokenizer, images, ids, *settings)
    for i, image in enumerate(images):
        alone = extract(tokenizer, [image], [ids[i]], *settings)
        assert np.array_equal(alone.input_codes[0], batch.input_codes[i])
        assert np.array_equal(alone.target_codes[0], batch.target_codes[i])


def test_images_of_a_batch_may_have_different_noise_rates(
    tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    images = crops(sample_images, (256, 256), 4)
    ids = ["a", "b", "c", "d"]
    rates = [0.6, 0.0, 0.6, 1.0]
    draws = [
        draw_noise(id_, SQUARE, Correction(rate=rate), None).draws
        for id_, rate in zip(ids, rates, strict=True)
    ]
    batch = Batch(encode_features(tokenizer, images, SQUARE, 3, "auto"), SQUARE, np.stack(draws))
    [(inputs, targets)] = quantize(tokenizer, [batch], Correction(), 3)
    for i, rate in enumerate(rates):
        # The settings are the schedule, the noise and `batch_rows`.
        settings = (SQUARE, Correction(rate=rate), 3)
        alone = extract(tokenizer, images[i : i + 1], ids[i : i + 1], *settings)
        assert np.array_equal(inputs[i], alone.input_codes[0])
        assert np.array_equal(targets[i], alone.target_codes[0])
    # Image 1 has the rate 0, so none of its codes is sampled.
    assert np.array_equal(inputs[1], targets[1])


@pytest.mark.parametrize("num_scales", [1, 2, 12, 18])
def test_per_scale_counts_the_marked_codes_of_each_scale(num_scales: int) -> None:
    schedule = first_scales(3, num_scales)
    rng = np.random.default_rng(num_scales)
    # In each of two images, about 30% of the codes are marked.
    marks = rng.random((2, schedule.num_codes)) < 0.3
    counts = per_scale(marks, schedule)
    assert counts.shape == (2, num_scales)
    start = 0
    for scale, (height, width) in enumerate(schedule.grids):
        stop = start + height * width
        assert counts[:, scale].tolist() == [row[start:stop].sum() for row in marks]
        start = stop


@pytest.mark.parametrize(
    ("size", "level", "type_"),
    [
        ((256, 256), 512, "too_small_for_level"),
        ((512, 512), 1024, "too_small_for_level"),
        ((256, 255), 256, "wrong_size"),
        ((300, 300), 256, "wrong_size"),
    ],
)
def test_stored_images_of_other_sizes_are_rejected(
    size: tuple[int, int], level: int, type_: str
) -> None:
    with pytest.raises(DecodeError) as caught:
        read_stored(encode_jpeg(np.zeros((*size, 3), np.uint8)), PAPER, level)
    assert caught.value.type == type_


@pytest.mark.parametrize("row", ROWS[::10])
def test_an_image_stored_at_level_1024_can_be_read_at_every_level(row: ScheduleRow) -> None:
    data = encode_jpeg(np.full((*row.image_size(1024), 3), 90, np.uint8))
    for level in NUM_SCALES:
        schedule, rgb = read_stored(data, PAPER, level)
        assert rgb.shape[:2] == PAPER.image_size(schedule)
        assert schedule == PAPER.nearest(*row.image_size(1024), level)
        assert schedule == row.at(level) or level < 256
        # The image keeps its grey value of 90, up to rounding.
        assert np.abs(rgb.astype(int) - 90).max() <= 1


@pytest.mark.parametrize("row", [ROWS[0], ROWS[-1]])
def test_images_with_extreme_aspect_ratios_are_reconstructed(
    tokenizer: Tokenizer, sample_images: list[NamedImage], row: ScheduleRow
) -> None:
    size = row.image_size(256)
    assert max(size) == 4 * min(size)
    image = crops(sample_images, size, 1)[0]
    encoded = extract(tokenizer, [image], ["a"], row.at(256), Correction(rate=0))
    # The schedules for 1:4 and 4:1 have 905 codes at level 256.
    assert encoded.input_codes.shape == (1, 905)
    decoded = decode(tokenizer, encoded.input_codes, row.at(256))
    # The baseline is an image that is filled with the mean colour.
    mean_colour = np.broadcast_to(image.mean(axis=(0, 1)), image.shape)
    assert mse(decoded[0], image) < 0.5 * np.mean((image - mean_colour) ** 2)


def test_decoding_is_deterministic_and_refines_with_scales(
    tokenizer: Tokenizer, sample_images: list[NamedImage]
) -> None:
    image = crops(sample_images, (256, 256), 1)[0]
    codes = extract(tokenizer, [image], ["a"], SQUARE, Correction(rate=0)).target_codes
    full = decode(tokenizer, codes, SQUARE)
    assert np.array_equal(full, decode(tokenizer, codes, SQUARE))
    assert full.shape == (1, 256, 256, 3)
    coarse = decode(tokenizer, codes, SQUARE, first_scales=4)
    assert mse(full[0], image) < mse(coarse[0], image)


def test_images_and_codes_that_do_not_fit_the_schedule_are_rejected(tokenizer: Tokenizer) -> None:
    # `SQUARE` needs images of 256 x 256 pixels, and has 900 codes.
    image = np.zeros((240, 256, 3), np.uint8)
    with pytest.raises(
        ValueError, match=r"240 x 256 pixels has features .* do not fit the schedule"
    ):
        extract(tokenizer, [image], ["a"], SQUARE, Correction())
    with pytest.raises(ValueError, match=r"expected \[B, 900\]"):
        decode(tokenizer, np.zeros((1, 899), np.int32), SQUARE)


@pytest.mark.parametrize("factor", [2, 3, 4, 20])
def test_area_reduction_equals_the_mean_in_integer_arithmetic(factor: int) -> None:
    rng = np.random.default_rng(factor)
    rgb = rng.choice([0, 1, 254, 255], (3 * factor, 5 * factor, 3)).astype(np.uint8)
    reduced = reduce_by_area(rgb, factor)
    assert reduced.shape == (3, 5, 3)
    for row, col, channel in np.ndindex(3, 5, 3):
        block = [slice(index * factor, (index + 1) * factor) for index in (row, col)]
        total = sum(rgb[*block, channel].ravel().tolist())
        # This is the mean `total / factor**2`, with halves rounded up.
        assert reduced[row, col, channel] == (2 * total + factor**2) // (2 * factor**2)


def test_area_reduction_rounds_halves_up_and_keeps_white() -> None:
    # This is an RGB image of 2 x 2 pixels, of which two are 0 and two are 1.
    rgb = np.array([[0, 1], [1, 0]], np.uint8)[..., None].repeat(3, axis=2)
    assert reduce_by_area(rgb, 2).tolist() == [[[1, 1, 1]]]  # The mean 0.5 is rounded up.

    # The sums of white pixels do not overflow.
    white = np.full((64, 32, 3), 255, np.uint8)
    assert np.array_equal(reduce_by_area(white, 4), white[:16, :8])

    # The factor 1 returns the image without a copy.
    assert reduce_by_area(rgb, 1) is rgb


@pytest.mark.parametrize("stored_level", [64, 128, 256])
def test_small_levels_can_be_read_from_every_stored_size(stored_level: int) -> None:
    for row in ROWS:
        size = row.image_size(stored_level)
        data = encode_jpeg(np.full((*size, 3), 90, np.uint8))
        schedule, rgb = read_stored(data, PAPER, 64)
        assert rgb.shape[:2] == PAPER.image_size(schedule)
        if size[0] == size[1]:
            assert schedule == SQUARE.first(4)  # Sampling uses this schedule by default.
