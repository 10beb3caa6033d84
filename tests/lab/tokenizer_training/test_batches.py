"""What a step draws depends on seed, stage, step and image alone."""

import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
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


def test_two_micro_batches_are_the_halves_of_one_large_batch(images: ImageDataset) -> None:
    # Both use step 7. The last argument of `batch` is the index of the micro-batch.
    large_batch = StepDraws(Learning(batch_size=4), "joint", 7).batch(images, 0)
    halves = [StepDraws(Learning(batch_size=2), "joint", 7).batch(images, p) for p in (0, 1)]
    assert all(half.grids == large_batch.grids for half in halves)
    assert torch.equal(torch.cat([half.pixels for half in halves]), large_batch.pixels)
    assert torch.equal(torch.cat([half.noise(3) for half in halves]), large_batch.noise(3))
    assert large_batch.noise(3).shape == (4, 3, *large_batch.grids[-1])
    height, width = large_batch.grids[-1]
    # Each cell of the last grid covers 16 x 16 pixels.
    assert large_batch.pixels.shape == (4, 3, 16 * height, 16 * width)


def test_random_numbers_are_reproducible_and_differ_by_seed_stage_step_and_image(
    images: ImageDataset,
) -> None:
    draws = [
        StepDraws(Learning(seed=seed), stage, step)
        for seed in (0, 1)
        for stage in ("joint", "decoders")
        for step in (0, 1)
    ]
    # There are 2 seeds, 2 stages, 2 steps and 50 images.
    assert len({d.rng("image", n).random() for d in draws for n in range(50)}) == 400
    assert draws[0].rng("noise").random() != draws[0].rng("reconstruction").random()
    same_as_first = StepDraws(Learning(), "joint", 0)
    assert same_as_first.rng("image", 3).random() == draws[0].rng("image", 3).random()
    first, second = (d.torch_generator("restart").initial_seed() for d in (same_as_first, draws[0]))
    assert first == second


def test_levels_are_drawn_with_their_configured_shares() -> None:
    learning = Learning(level_512_share=0.3, level_1024_share=0.1)
    counts = Counter(StepDraws(learning, "joint", step).level() for step in range(3000))
    # The tolerance allows for the sampling error of 3,000 draws.
    assert counts[1024] / 3000 == pytest.approx(0.1, abs=0.03)
    assert counts[512] / 3000 == pytest.approx(0.3, abs=0.03)
    only_level_256 = Learning(level_512_share=0.0)
    assert {StepDraws(only_level_256, "joint", step).level() for step in range(100)} == {256}


@pytest.mark.parametrize(("level", "size"), [(256, 9), (512, 2), (1024, 1)])
def test_batches_of_higher_levels_have_fewer_images(
    images: ImageDataset, level: int, size: int
) -> None:
    """Each level divides the batch size by 4, rounded down to at least one image."""
    learning = Learning(batch_size=9)
    batch = StepDraws(learning, "codebooks", 0).batch(images, 0, level=level)
    assert len(batch.pixels) == len(batch.numbers) == learning.images_at(level) == size
    assert len(batch.grids) == NUM_SCALES[level]
    # No scales are dropped.
    assert batch.keep is None


def test_scale_dropout_keeps_the_first_and_drops_half_of_the_others(images: ImageDataset) -> None:
    learning = Learning(batch_size=1, scale_dropout_share=0.5, level_512_share=0.0)
    keeps = [
        StepDraws(learning, "joint", step).batch(images, 0, dropout=True).keep for step in range(60)
    ]
    dropout_masks = [keep for keep in keeps if keep is not None]
    # Half of the 60 steps are expected to use scale dropout.
    assert 15 < len(dropout_masks) < 45
    # Level 256 has 12 scales.
    assert all(keep[0] and len(keep) == 12 for keep in dropout_masks)
    # `keep` has one flag per scale. The tolerance allows for the small number of masks.
    assert np.mean([keep[1:] for keep in dropout_masks]) == pytest.approx(0.5, abs=0.12)


def test_each_image_of_a_batch_changes_its_row_group_in_turn_every_16_steps() -> None:
    def group_draw(step: int, number: int, stage: str = "joint", seed: int = 0) -> float:
        return StepDraws(Learning(seed=seed), stage, step).group_rng(number).random()

    for number in (0, 5, 40):
        draws = [group_draw(step, number) for step in range(64)]
        steps_with_change = [s for s in range(1, 64) if draws[s] != draws[s - 1]]
        assert steps_with_change == [s for s in range(1, 64) if (s + number) % 16 == 0]

    # The draw differs between the images of a step, and between stages and seeds.
    assert len({group_draw(3, number) for number in range(64)}) == 64
    assert len({group_draw(3, 3), group_draw(3, 3, "decoders"), group_draw(3, 3, seed=1)}) == 3


def test_halving_a_small_batch_changes_the_number_of_images_at_level_1024() -> None:
    """This is why the identity of a training contains the number of images at every level."""
    # At level 1024, a pass has a sixteenth of the batch size, but at least one image.
    for size, images_in_two_passes, images_in_one_pass in ((8, 2, 1), (64, 4, 4)):
        assert 2 * Learning(batch_size=size // 2).images_at(1024) == images_in_two_passes
        assert Learning(batch_size=size).images_at(1024) == images_in_one_pass


def own_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith("prefetch")]


@pytest.mark.parametrize("workers", [0, 1, 3])
@pytest.mark.parametrize(("start", "stop"), [(0, 0), (0, 1), (5, 40)])
def test_prefetched_results_keep_their_order(workers: int, start: int, stop: int) -> None:
    def make(number: int) -> int:
        # Some later results are ready before earlier ones.
        time.sleep(0.001 * (number % 3))
        return number * number

    assert list(prefetch(make, start, stop, workers)) == [n * n for n in range(start, stop)]
    assert own_threads() == []


def test_without_workers_a_result_is_computed_on_demand_in_the_calling_thread() -> None:
    calls: list[tuple[int, int]] = []
    results = prefetch(lambda n: calls.append((n, threading.get_ident())), 0, 10, 0)
    next(results)
    assert calls == [(0, threading.get_ident())]


def test_the_threads_run_at_the_same_time() -> None:
    # Each call waits for another one, so sequential calls would time out.
    barrier = threading.Barrier(2, timeout=30)
    assert list(prefetch(lambda n: barrier.wait() >= 0, 0, 6, 2)) == [True] * 6


@pytest.mark.parametrize("workers", [1, 2])
def test_each_thread_prefetches_at_most_two_results(workers: int) -> None:
    calls: list[int] = []
    with closing(prefetch(calls.append, 0, 1_000, workers)) as results:
        for num_consumed in range(1, 20):
            next(results)
            # Wait until the threads have computed as far ahead as they may.
            deadline = time.monotonic() + 30
            while len(calls) < num_consumed + 2 * workers and time.monotonic() < deadline:
                time.sleep(0.001)
            assert len(calls) == num_consumed + 2 * workers
        # Even with more time, they start no further calls.
        time.sleep(0.05)
        assert len(calls) == num_consumed + 2 * workers


@pytest.mark.parametrize("workers", [0, 1, 2])
def test_an_exception_is_raised_when_its_result_is_due(workers: int) -> None:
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


def test_closing_ends_the_threads_and_cancels_pending_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started_calls = list[int]()
    release = threading.Event()

    def make(number: int) -> None:
        started_calls.append(number)
        if number:
            assert release.wait(30)

    shutdown = ThreadPoolExecutor.shutdown

    def release_and_shut_down(pool: ThreadPoolExecutor, wait: bool) -> None:
        threading.Timer(0.05, release.set).start()
        shutdown(pool, wait)

    results = prefetch(make, 0, 1_000, 2)
    next(results)
    assert len(own_threads()) == 2
    # The running calls are released while `close` waits for them.
    monkeypatch.setattr(ThreadPoolExecutor, "shutdown", release_and_shut_down)
    results.close()  # type: ignore[attr-defined]
    assert own_threads() == []
    # Call 0 has returned, and each of the two threads may have blocked in one more call.
    assert set(started_calls) <= {0, 1, 2}


def test_a_loop_that_fails_ends_the_threads() -> None:
    def fail() -> None:
        with closing(prefetch(lambda n: n, 0, 1_000, 2)) as results:
            for _ in results:
                raise RuntimeError("the loop's own")

    with pytest.raises(RuntimeError, match="own"):
        fail()
    assert own_threads() == []
