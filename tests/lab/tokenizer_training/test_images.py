import io
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError, encode_jpeg, resize_crop
from nextscale.infra.sequence.paper_schedules import PAPER, ROWS
from nextscale.lab.tokenizer_training.images import (
    ImageDataset,
    NamedImage,
    draw_crop,
    open_images,
    random_crop,
    resize_to_schedule,
    split,
)
from nextscale.tokenize_offline.codes import to_pixels, to_unit

HELD_OUT = "10014 10125 10229 10239 10309 10405 12062 12667 13004 14473 15517 15746 17182".split()
TRAINED_ON = "10069 10073 10114 10324 10432 10442 12120 13291 14439 19924".split()


def noise(height: int, width: int, seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, 256, (height, width, 3), np.uint8)


def open_noise(
    folder: Path, shapes: Sequence[tuple[int, int]], broken: Sequence[int] = ()
) -> ImageDataset:
    """Images 000.png, 001.png, … of these heights and widths. Broken files are truncated."""
    folder.mkdir(exist_ok=True)
    for number, shape in enumerate(shapes):
        file = io.BytesIO()
        Image.fromarray(noise(*shape, number)).save(file, "PNG")
        whole_file = file.getvalue()
        data = whole_file[: len(whole_file) // 2] if number in broken else whole_file
        (folder / f"{number:03d}.png").write_bytes(data)
    return open_images([folder], short_side=10_000, log=lambda line: None)


def weighted(images: ImageDataset, weights: Sequence[float]) -> ImageDataset:
    return ImageDataset(images._decoded, images._numbers, np.array(weights, float))


def test_images_are_deduplicated_downscaled_and_read_only(tmp_path: Path) -> None:
    data = encode_jpeg(noise(40, 60))
    (tmp_path / "a.jpg").write_bytes(data)
    (tmp_path / "copy.jpg").write_bytes(data)
    (tmp_path / "notes.txt").write_text("not an image")
    (tmp_path / "page.jpg").write_bytes(encode_jpeg(noise(40, 60, 1)))
    images = open_images([tmp_path], short_side=20, exclude=["page*"])
    assert images.names.to_pylist() == ["a.jpg"]
    assert images[0].name == "a.jpg"
    # `short_side=20` halves the image of 40 x 60 pixels.
    assert images[0].rgb.shape == (20, 30, 3)
    with pytest.raises(ValueError, match="read-only"):
        images[0].rgb[0, 0, 0] = 1


def test_a_missing_or_empty_folder_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="nowhere does not exist"):
        open_images([tmp_path / "nowhere"], short_side=100)
    with pytest.raises(ConfigError, match="no images found in"):
        open_images([tmp_path], short_side=100)


def test_a_dataset_is_a_sequence_that_decodes_images_on_demand(tmp_path: Path) -> None:
    # Image n has the height 8 + n and the width 9.
    images = open_noise(tmp_path, [(8 + n, 9) for n in range(5)])
    # The missing file does no harm, because this image is never accessed.
    (tmp_path / "003.png").unlink()
    assert [p.rgb.shape[0] for p in images[:3]] == [8, 9, 10]
    assert images[-1].rgb.shape == (12, 9, 3)
    sliced = images[1::3]
    assert isinstance(sliced, ImageDataset)
    assert sliced.names.to_pylist() == images.names.to_pylist()[1::3] == ["001.png", "004.png"]
    for image, number in zip(sliced, (1, 4), strict=True):
        assert np.array_equal(image.rgb, noise(8 + number, 9, number))
    with pytest.raises(IndexError):
        images[5]


def test_images_that_cannot_be_decoded_are_skipped_and_logged_once(tmp_path: Path) -> None:
    open_noise(tmp_path, [(9, 9)] * 5, broken=[0, 3])
    lines: list[str] = []
    images = open_images([tmp_path], short_side=99, log=lines.append)
    (tmp_path / "002.png").unlink()
    # The second pass must not log the same failures again.
    for _ in range(2):
        with pytest.raises(DecodeError):
            images[0]
        rng = np.random.default_rng(0)
        assert {images.draw(rng).name for _ in range(100)} == {"001.png", "004.png"}
        assert [photo.name for photo in images.decodable()] == ["001.png", "004.png"]
    # Two files are truncated and one is missing.
    assert len(lines) == 3
    assert f"skipped {tmp_path}/000.png, truncated: " in lines[0]
    assert any("/002.png, unreadable: No such file" in line for line in lines)


def test_drawing_fails_if_no_image_can_be_decoded(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(9, 9)] * 3, broken=[0, 1, 2])
    with pytest.raises(ConfigError, match="1,000 sampled images in a row cannot be decoded"):
        images.draw(np.random.default_rng(0))
    assert list(images.decodable()) == []


def test_after_100_failures_only_every_hundredth_is_logged(tmp_path: Path) -> None:
    # Write 301 invalid files. Their bytes differ, so that none is removed as a duplicate.
    for number in range(301):
        (tmp_path / f"{number:03d}.png").write_bytes(
            b"\x89PNG" + bytes([number % 256, number // 256])
        )
    lines: list[str] = []
    images = open_images([tmp_path], short_side=99, log=lines.append)
    assert list(images.decodable()) == []
    # The log has the first 100 failures, the 200th and the 300th.
    assert len(lines) == 102
    assert lines[-1].startswith("skipped 300 images that cannot be decoded, most recently ")


def test_equal_weights_draw_the_same_images_as_uniform_integers(tmp_path: Path) -> None:
    """Equal weights must give the samples of runs without weights."""
    images = open_noise(tmp_path, [(300, 400), (280, 290), (400, 260), (270, 270), (50, 60)])
    for schedule in ROWS[::8]:
        crop = draw_crop(images, np.random.default_rng(5), schedule, 256)
        rng = np.random.default_rng(5)
        photo = images[int(rng.integers(len(images)))]
        assert np.array_equal(crop, random_crop(photo, schedule.image_size(256), rng))

    # The same holds for explicit weights that are all equal.
    equally_weighted = weighted(images, [3.0] * 5)
    sampler_rng = np.random.default_rng(1)
    reference_rng = np.random.default_rng(1)
    assert [
        equally_weighted._sampler.sample(sampler_rng) for _ in range(99)
    ] == reference_rng.integers(5, size=99).tolist()


@pytest.mark.parametrize("weights", [[1, 2, 3, 4, 0.5], [1e-9, 1, 1, 1, 1], [1, 1, 1, 1, 1e3]])
def test_images_are_drawn_by_their_weights(tmp_path: Path, weights: list[float]) -> None:
    images = weighted(open_noise(tmp_path, [(4, 4)] * 5), weights)
    rng = np.random.default_rng(0)
    num_draws = 40_000
    counts = np.bincount([images._sampler.sample(rng) for _ in range(num_draws)], minlength=5)
    expected = np.array(weights) / sum(weights) * num_draws
    chi_square = ((counts - expected) ** 2 / expected).sum()
    # With 4 degrees of freedom, chance exceeds this limit in 1 of 1,000 cases.
    assert chi_square < 18.5

    # The same seed draws the same image.
    assert images._sampler.sample(np.random.default_rng(7)) == images._sampler.sample(
        np.random.default_rng(7)
    )


def test_decodable_images_keep_their_relative_weights(tmp_path: Path) -> None:
    images = weighted(open_noise(tmp_path, [(4, 4)] * 4, broken=[1]), [1, 5, 2, 3])
    rng = np.random.default_rng(0)
    num_draws = 6_000
    names = [images.draw(rng).name for _ in range(num_draws)]
    counts = np.array([names.count(f"{n:03d}.png") for n in (0, 2, 3)])
    # The broken image has the weight 5, and the remaining weights add up to 6.
    expected = np.array([1, 2, 3]) / 6 * num_draws
    # With 2 degrees of freedom, chi-square exceeds this limit by chance in 1 of 1,000 cases.
    assert ((counts - expected) ** 2 / expected).sum() < 13.8


def test_a_draw_does_not_depend_on_earlier_reads(tmp_path: Path) -> None:
    shapes = [(600, 600), (40, 40), (90, 700), (520, 1_000), (30, 800)]
    fresh = open_noise(tmp_path, shapes, broken=[2])
    used = open_noise(tmp_path, shapes, broken=[2])
    # Only `used` has read its images, and thus knows that one of the five is broken.
    assert len(list(used.decodable())) == 4
    for seed in range(20):
        names = [
            images.draw(np.random.default_rng(seed), (512, 512)).name for images in (fresh, used)
        ]
        assert names[0] == names[1]


def test_above_level_256_large_enough_images_are_preferred(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(40, 40)] * 3 + [(600, 600)])
    rng = np.random.default_rng(0)
    names = [images.draw(rng, (512, 512)).name for _ in range(60)]
    # A small image is used after 16 small ones in a row, with probability (3/4) ** 16 = 1%.
    assert names.count("003.png") > 55

    # If all images are small, the first one that was drawn is used.
    small_images = images[:3]
    names = [small_images.draw(np.random.default_rng(n), (512, 512)).name for n in range(20)]
    first_draws = [small_images.draw(np.random.default_rng(n)).name for n in range(20)]
    assert names == first_draws
    schedule = ROWS[20]
    assert draw_crop(small_images, rng, schedule, 512).shape[:2] == schedule.image_size(512)


def test_threads_share_a_cache_and_see_the_same_images(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(20, 20)] * 12, broken=[5])
    barrier = threading.Barrier(8)

    def look(seed: int) -> list[str]:
        barrier.wait()
        rng = np.random.default_rng(seed)
        drawn = [images.draw(rng) for _ in range(60)]
        # The number in an image's name is the seed of its noise.
        assert all(np.array_equal(p.rgb, noise(20, 20, int(p.name[:3]))) for p in drawn)
        return [photo.name for photo in drawn]

    # Two threads use each seed.
    with ThreadPoolExecutor(8) as pool:
        names = list(pool.map(look, [0, 1, 2, 3] * 2))
    assert names[:4] == names[4:]


def test_memory_is_bounded_by_the_cache(tmp_path: Path) -> None:
    open_noise(tmp_path, [(10, 10)] * 5)
    # The cache holds two images of 10 x 10 x 3 bytes.
    images = open_images([tmp_path], short_side=99, cache_bytes=2 * 300)
    first = images[0].rgb
    assert images[0].rgb is first
    for index in (1, 0, 2):
        _ = images[index]
    # Image 2 evicted image 1, because image 0 was used more recently.
    assert images[0].rgb is first
    assert images._decoded._cache.currsize == 600

    # Without a cache, every access decodes the image again.
    uncached = open_images([tmp_path], short_side=99, cache_bytes=0)
    assert uncached[0].rgb is not uncached[0].rgb


def test_the_identity_depends_on_names_order_and_weights(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(4, 4)] * 3)
    reopened = open_noise(tmp_path, [(4, 4)] * 3)
    assert images.identity == reopened.identity
    variants = [images[:2], images[::-1], weighted(images, [1, 1, 2])]
    assert len({images.identity, *(variant.identity for variant in variants)}) == 4


def test_the_split_of_an_image_does_not_depend_on_the_other_images(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(4, 4)] * 200)
    training, held_out = split(images, "*.png", 0.5, seed=0)
    # About half of the 200 images are held out.
    assert 70 < len(held_out) < 130
    assert (
        sorted([*training.names.to_pylist(), *held_out.names.to_pylist()])
        == images.names.to_pylist()
    )

    # Splitting only the first 50 images holds out the same ones among them.
    held_out_of_subset = split(images[:50], "*.png", 0.5, 0)[1]
    assert held_out_of_subset.names.to_pylist() == [
        name for name in held_out.names.to_pylist() if name < "050"
    ]

    # Images that do not match the pattern are never held out.
    assert len(split(images, "q*", 0.5, 0)[1]) == 0


def test_the_split_of_the_bundled_tokenizer_matches_its_readme(tmp_path: Path) -> None:
    for number, name in enumerate([*HELD_OUT, *TRAINED_ON]):
        (tmp_path / f"coco_{name}.jpg").write_bytes(encode_jpeg(noise(4, 4, number)))
    (tmp_path / "lomiri_wine.jpg").write_bytes(encode_jpeg(noise(4, 4, 99)))
    training, held_out = split(open_images([tmp_path], short_side=4), "coco_*", 0.5, seed=0)
    assert held_out.names.to_pylist() == [f"coco_{name}.jpg" for name in HELD_OUT]
    assert training.names.to_pylist() == [
        *(f"coco_{name}.jpg" for name in TRAINED_ON),
        "lomiri_wine.jpg",
    ]


@pytest.mark.parametrize("shape", [(300, 500), (64, 2_000), (40, 40)])
def test_crops_have_the_requested_size(shape: tuple[int, int]) -> None:
    rng = np.random.default_rng(0)
    crop = random_crop(NamedImage("a", noise(*shape)), (128, 64), rng)
    assert crop.shape == (128, 64, 3)


def test_an_image_is_resized_and_cropped_to_its_schedule() -> None:
    schedule, rgb = resize_to_schedule(NamedImage("a", noise(300, 400)), 256)
    assert rgb.shape[:2] == PAPER.image_size(schedule)
    # The schedule only approximates the image's aspect ratio of 300 / 400.
    assert rgb.shape[0] / rgb.shape[1] == pytest.approx(0.75, abs=0.04)
    assert np.array_equal(rgb, resize_crop(noise(300, 400), *PAPER.image_size(schedule))[0])


def test_every_byte_survives_the_conversion_to_the_unit_range_and_back() -> None:
    rgb = np.arange(256, dtype=np.uint8).repeat(3).reshape(16, 16, 3)
    unit = to_unit([rgb])
    assert unit.shape == (1, 3, 16, 16)
    assert (unit.min(), unit.max()) == (-1, 1)
    assert np.array_equal(to_pixels(unit)[0], rgb)
    # Values above the range are clipped.
    assert to_pixels(torch.full((1, 3, 1, 1), 3.0)).max() == 255
