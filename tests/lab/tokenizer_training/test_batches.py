"""What a step draws depends on seed, stage, step and image alone."""

import threading
import time
from collections import Counter
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import torch

from nextscale.infra.sequence.paper_schedules import NUM_SCALES
from nextscale.lab.tokenizer_training.batches import StepDraws, prefetch
from nextscale.lab.tokenizer_training.images import ImageDataset, open_images
from nextscale.lab.tokenizer_training.recipe import Learning


@pytest.fixture(scope="module")
def images() -> ImageDataset:
    data = Path(pytest.importorskip("skimage").__file__).parent / "data"
    return open_images([data / "coffee.png", data / "rocket.jpg"], short_side=256)


def test_two_parts_are_the_halves_of_one(images: ImageDataset) -> None:
    whole = StepDraws(Learning(batch_size=4), "joint", 7).batch(images, 0)
    halves = [StepDraws(Learning(batch_size=2), "joint", 7).batch(images, p) for p in (0, 1)]
    assert all(half.grids == whole.grids for half in halves)
    assert torch.equal(torch.cat([half.pixels for half in halves]), whole.pixels)
    assert torch.equal(torch.cat([half.noise(3) for half in halves]), whole.noise(3))
    assert whole.noise(3).shape == (4, 3, *whole.grids[-1])
    height, width = whole.grids[-1]
    assert whole.pixels.shape == (4, 3, 16 * height, 16 * width)


def test_every_step_stage_seed_and_image_is_another(images: ImageDataset) -> None:
    draws = [
        StepDraws(Learning(seed=seed), stage, step)
        for seed in (0, 1)
        for stage in ("joint", "decoders")
        for step in (0, 1)
    ]
    assert len({d.rng("image", n).random() for d in draws for n in range(50)}) == 400
    assert draws[0].rng("noise").random() != draws[0].rng("reconstruction").random()
    again = StepDraws(Learning(), "joint", 0)
    assert again.rng("image", 3).random() == draws[0].rng("image", 3).random()
    first, second = (d.torch_generator("restart").initial_seed() for d in (again, draws[0]))
    assert first == second


def test_levels_have_their_shares() -> None:
    learning = Learning(level_512_share=0.3, level_1024_share=0.1)
    counts = Counter(StepDraws(learning, "joint", step).level() for step in range(3000))
    assert counts[1024] / 3000 == pytest.approx(0.1, abs=0.03)
    assert counts[512] / 3000 == pytest.approx(0.3, abs=0.03)
    only = Learning(level_512_share=0.0)
    assert {StepDraws(only, "joint", step).level() for step in range(100)} == {256}


@pytest.mark.parametrize(("level", "size"), [(256, 9), (512, 2), (1024, 1)])
def test_larger_images_are_fewer(images: ImageDataset, level: int, size: int) -> None:
    learning = Learning(batch_size=9)
    batch = StepDraws(learning, "codebooks", 0).batch(images, 0, level=level)
    assert len(batch.pixels) == len(batch.numbers) == learning.images_at(level) == size
    assert len(batch.grids) == NUM_SCALES[level]
    assert batch.keep is None


def test_scale_dropout_keeps_the_first_and_drops_half_of_the_others(images: ImageDataset) -> None:
    learning = Learning(batch_size=1, scale_dropout_share=0.5, level_512_share=0.0)
    keeps = [
        StepDraws(learning, "joint", step).batch(images, 0, dropout=True).keep for step in range(60)
    ]
    dropped = [keep for keep in keeps if keep is not None]
    assert 15 < len(dropped) < 45
    assert all(keep[0] and len(keep) == 12 for keep in dropped)
    assert np.mean([keep[1:] for keep in dropped]) == pytest.approx(0.5, abs=0.12)


def test_a_number_stays_near_for_16_steps_and_numbers_move_in_turn() -> None:
    def place(step: int, number: int, stage: str = "joint", seed: int = 0) -> float:
        return StepDraws(Learning(seed=seed), stage, step).group_rng(number).random()

    for number in (0, 5, 40):
        places = [place(step, number) for step in range(64)]
        changes = [s for s in range(1, 64) if places[s] != places[s - 1]]
        assert changes == [s for s in range(1, 64) if (s + number) % 16 == 0]
    assert len({place(3, number) for number in range(64)}) == 64
    assert len({place(3, 3), place(3, 3, "decoders"), place(3, 3, seed=1)}) == 3


def test_halves_are_of_other_images_where_a_pass_takes_one_at_least() -> None:
    """Why the number of images at every level belongs to what a training is."""
    for size, halves, whole in ((8, 2, 1), (64, 4, 4)):
        assert 2 * Learning(batch_size=size // 2).images_at(1024) == halves
        assert Learning(batch_size=size).images_at(1024) == whole


def own_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith("prefetch")]


@pytest.mark.parametrize("workers", [0, 1, 3])
@pytest.mark.parametrize(("start", "stop"), [(0, 0), (0, 1), (5, 40)])
def test_results_come_in_order(workers: int, start: int, stop: int) -> None:
    def make(number: int) -> int:
        time.sleep(0.001 * (number % 3))  # later ones are ready earlier
        return number * number

    assert list(prefetch(make, start, stop, workers)) == [n * n for n in range(start, stop)]
    assert own_threads() == []


def test_without_workers_it_is_made_when_asked_for() -> None:
    made: list[tuple[int, int]] = []
    results = prefetch(lambda n: made.append((n, threading.get_ident())), 0, 10, 0)
    next(results)
    assert made == [(0, threading.get_ident())]


def test_the_threads_run_at_the_same_time() -> None:
    both = threading.Barrier(2, timeout=30)  # each call waits for the other
    assert list(prefetch(lambda n: both.wait() >= 0, 0, 6, 2)) == [True] * 6


@pytest.mark.parametrize("workers", [1, 2])
def test_the_look_ahead_is_bounded(workers: int) -> None:
    made: list[int] = []
    with closing(prefetch(made.append, 0, 1_000, workers)) as results:
        for asked in range(1, 20):
            next(results)
            deadline = time.monotonic() + 30
            while len(made) < asked + 2 * workers and time.monotonic() < deadline:
                time.sleep(0.001)
            assert len(made) == asked + 2 * workers
        time.sleep(0.05)
        assert len(made) == asked + 2 * workers


@pytest.mark.parametrize("workers", [0, 1, 2])
def test_what_is_raised_comes_out_at_its_place(workers: int) -> None:
    def make(number: int) -> int:
        if number == 7:
            raise ValueError("seven")
        return number

    results = prefetch(make, 0, 100, workers)
    assert [next(results) for _ in range(7)] == list(range(7))
    with pytest.raises(ValueError, match="seven"):
        next(results)
    assert own_threads() == []
    assert list(results) == []


def test_closing_ends_the_threads_and_what_they_had_not_begun() -> None:
    begun = list[int]()
    go_on = threading.Event()

    def make(number: int) -> None:
        begun.append(number)
        if number:
            assert go_on.wait(30)

    results = prefetch(make, 0, 1_000, 2)
    next(results)
    assert len(own_threads()) == 2
    threading.Timer(0.3, go_on.set).start()  # while close waits for the two that are being made
    results.close()  # type: ignore[attr-defined]
    assert own_threads() == []
    assert set(begun) <= {0, 1, 2}


def test_a_loop_that_fails_ends_the_threads() -> None:
    def fail() -> None:
        with closing(prefetch(lambda n: n, 0, 1_000, 2)) as results:
            for _ in results:
                raise RuntimeError("the loop's own")

    with pytest.raises(RuntimeError, match="own"):
        fail()
    assert own_threads() == []
