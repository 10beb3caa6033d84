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


def test_gives_each_image_once_reduced_and_unwritable(tmp_path: Path) -> None:
    data = encode_jpeg(noise(40, 60))
    (tmp_path / "a.jpg").write_bytes(data)
    (tmp_path / "copy.jpg").write_bytes(data)
    (tmp_path / "notes.txt").write_text("not an image")
    (tmp_path / "page.jpg").write_bytes(encode_jpeg(noise(40, 60, 1)))
    images = open_images([tmp_path], short_side=20, exclude=["page*"])
    assert images.names.to_pylist() == ["a.jpg"]
    assert images[0].name == "a.jpg"
    assert images[0].rgb.shape == (20, 30, 3)
    with pytest.raises(ValueError, match="read-only"):
        images[0].rgb[0, 0, 0] = 1


def test_a_missing_or_empty_folder_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="nowhere does not exist"):
        open_images([tmp_path / "nowhere"], short_side=100)
    with pytest.raises(ConfigError, match="no images found in"):
        open_images([tmp_path], short_side=100)


def test_is_a_sequence_of_photographs_that_are_decoded_when_asked_for(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(8 + n, 9) for n in range(5)])
    (tmp_path / "003.png").unlink()  # after it was opened
    assert [p.rgb.shape[0] for p in images[:3]] == [8, 9, 10]
    assert images[-1].rgb.shape == (12, 9, 3)
    some = images[1::3]
    assert isinstance(some, ImageDataset)
    assert some.names.to_pylist() == images.names.to_pylist()[1::3] == ["001.png", "004.png"]
    assert [np.array_equal(p.rgb, noise(8 + n, 9, n)) for p, n in zip(some, (1, 4), strict=True)]
    with pytest.raises(IndexError):
        images[5]


def test_images_that_cannot_be_decoded_are_passed_over_and_logged_once(tmp_path: Path) -> None:
    open_noise(tmp_path, [(9, 9)] * 5, broken=[0, 3])
    lines: list[str] = []
    images = open_images([tmp_path], short_side=99, log=lines.append)
    (tmp_path / "002.png").unlink()
    for _ in range(2):
        with pytest.raises(DecodeError):
            images[0]
        rng = np.random.default_rng(0)
        assert {images.draw(rng).name for _ in range(100)} == {"001.png", "004.png"}
        assert [photo.name for photo in images.decodable()] == ["001.png", "004.png"]
    assert len(lines) == 3
    assert f"skipped {tmp_path}/000.png, truncated: " in lines[0]
    assert any("/002.png, unreadable: No such file" in line for line in lines)


def test_when_none_can_be_decoded_the_draw_says_so(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(9, 9)] * 3, broken=[0, 1, 2])
    with pytest.raises(ConfigError, match="1,000 sampled images in a row cannot be decoded"):
        images.draw(np.random.default_rng(0))
    assert list(images.decodable()) == []


def test_many_failures_are_counted_in_the_log_and_not_all_named(tmp_path: Path) -> None:
    for number in range(301):
        (tmp_path / f"{number:03d}.png").write_bytes(
            b"\x89PNG" + bytes([number % 256, number // 256])
        )
    lines: list[str] = []
    images = open_images([tmp_path], short_side=99, log=lines.append)
    assert list(images.decodable()) == []
    assert len(lines) == 102
    assert lines[-1].startswith("skipped 300 images that cannot be decoded, most recently ")


def test_with_equal_weights_the_draw_is_that_of_whole_numbers(tmp_path: Path) -> None:
    """Equal weights must give the samples of runs without weights."""
    images = open_noise(tmp_path, [(300, 400), (280, 290), (400, 260), (270, 270), (50, 60)])
    for schedule in ROWS[::8]:
        crop = draw_crop(images, np.random.default_rng(5), schedule, 256)
        rng = np.random.default_rng(5)
        photo = images[int(rng.integers(len(images)))]
        assert np.array_equal(crop, random_crop(photo, schedule.image_size(256), rng))
    same = weighted(images, [3.0] * 5)
    a = np.random.default_rng(1)
    b = np.random.default_rng(1)
    assert [same._sampler.sample(a) for _ in range(99)] == b.integers(5, size=99).tolist()


@pytest.mark.parametrize("weights", [[1, 2, 3, 4, 0.5], [1e-9, 1, 1, 1, 1], [1, 1, 1, 1, 1e3]])
def test_images_are_drawn_by_their_weights(tmp_path: Path, weights: list[float]) -> None:
    images = weighted(open_noise(tmp_path, [(4, 4)] * 5), weights)
    rng = np.random.default_rng(0)
    count = 40_000
    drawn = np.bincount([images._sampler.sample(rng) for _ in range(count)], minlength=5)
    expected = np.array(weights) / sum(weights) * count
    chi_square = ((drawn - expected) ** 2 / expected).sum()
    assert chi_square < 18.5  # 4 degrees of freedom: 1 in 1,000
    assert images._sampler.sample(np.random.default_rng(7)) == images._sampler.sample(
        np.random.default_rng(7)
    )


def test_those_that_decode_keep_their_shares(tmp_path: Path) -> None:
    images = weighted(open_noise(tmp_path, [(4, 4)] * 4, broken=[1]), [1, 5, 2, 3])
    rng = np.random.default_rng(0)
    count = 6_000
    names = [images.draw(rng).name for _ in range(count)]
    drawn = np.array([names.count(f"{n:03d}.png") for n in (0, 2, 3)])
    expected = np.array([1, 2, 3]) / 6 * count
    assert ((drawn - expected) ** 2 / expected).sum() < 13.8  # 2 degrees of freedom


def test_what_is_drawn_does_not_depend_on_what_was_drawn_before(tmp_path: Path) -> None:
    shapes = [(600, 600), (40, 40), (90, 700), (520, 1_000), (30, 800)]
    fresh = open_noise(tmp_path, shapes, broken=[2])
    used = open_noise(tmp_path, shapes, broken=[2])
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
    assert names.count("003.png") > 55  # (3/4) ** 16 = 1%
    small = images[:3]
    names = [small.draw(np.random.default_rng(n), (512, 512)).name for n in range(20)]
    first = [small.draw(np.random.default_rng(n)).name for n in range(20)]
    assert names == first  # nothing but small ones: as they come, in their shares
    schedule = ROWS[20]
    assert draw_crop(small, rng, schedule, 512).shape[:2] == schedule.image_size(512)


def test_threads_share_a_cache_and_see_the_same_images(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(20, 20)] * 12, broken=[5])
    start = threading.Barrier(8)

    def look(seed: int) -> list[str]:
        start.wait()
        rng = np.random.default_rng(seed)
        drawn = [images.draw(rng) for _ in range(60)]
        assert all(np.array_equal(p.rgb, noise(20, 20, int(p.name[:3]))) for p in drawn)
        return [photo.name for photo in drawn]

    with ThreadPoolExecutor(8) as pool:
        names = list(pool.map(look, [0, 1, 2, 3] * 2))
    assert names[:4] == names[4:]


def test_memory_is_bounded_by_the_cache(tmp_path: Path) -> None:
    open_noise(tmp_path, [(10, 10)] * 5)
    images = open_images([tmp_path], short_side=99, cache_bytes=2 * 300)
    first = images[0].rgb
    assert images[0].rgb is first
    for index in (1, 0, 2):
        _ = images[index]
    assert images[0].rgb is first  # used after 1
    assert images._decoded._cache.currsize == 600
    none_kept = open_images([tmp_path], short_side=99, cache_bytes=0)
    assert none_kept[0].rgb is not none_kept[0].rgb


def test_the_identity_depends_on_names_order_and_weights(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(4, 4)] * 3)
    again = open_noise(tmp_path, [(4, 4)] * 3)
    assert images.identity == again.identity
    others = [images[:2], images[::-1], weighted(images, [1, 1, 2])]
    assert len({images.identity, *(other.identity for other in others)}) == 4


def test_a_photograph_stays_on_its_side_of_the_split(tmp_path: Path) -> None:
    images = open_noise(tmp_path, [(4, 4)] * 200)
    training, held_out = split(images, "*.png", 0.5, seed=0)
    assert 70 < len(held_out) < 130
    assert (
        sorted([*training.names.to_pylist(), *held_out.names.to_pylist()])
        == images.names.to_pylist()
    )
    of_fewer = split(images[:50], "*.png", 0.5, 0)[1]
    assert of_fewer.names.to_pylist() == [
        name for name in held_out.names.to_pylist() if name < "050"
    ]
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
def test_crops_have_the_size_asked_for(shape: tuple[int, int]) -> None:
    rng = np.random.default_rng(0)
    crop = random_crop(NamedImage("a", noise(*shape)), (128, 64), rng)
    assert crop.shape == (128, 64, 3)


def test_whole_is_cut_to_its_schedule() -> None:
    schedule, rgb = resize_to_schedule(NamedImage("a", noise(300, 400)), 256)
    assert rgb.shape[:2] == PAPER.image_size(schedule)
    assert rgb.shape[0] / rgb.shape[1] == pytest.approx(0.75, abs=0.04)
    assert np.array_equal(rgb, resize_crop(noise(300, 400), *PAPER.image_size(schedule))[0])


def test_unit_range_round_trips_every_byte() -> None:
    rgb = np.arange(256, dtype=np.uint8).repeat(3).reshape(16, 16, 3)
    unit = to_unit([rgb])
    assert unit.shape == (1, 3, 16, 16)
    assert (unit.min(), unit.max()) == (-1, 1)
    assert np.array_equal(to_pixels(unit)[0], rgb)
    assert to_pixels(torch.full((1, 3, 1, 1), 3.0)).max() == 255
