"""The global order of packs does not depend on ranks, micro-steps, workers or restarts."""

import copy
import gc
import hashlib
import itertools
import json
import os
import subprocess
import sys
import weakref
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader

import nextscale
from nextscale.infra.errors import PackError
from nextscale.infra.sequence.layout import Sequence, Text, layout
from nextscale.packing.epochs import packs_at
from nextscale.packing.index import IndexFile
from nextscale.packing.packs import Pack, Packs, open_packs, read_pack
from nextscale.packing.reader import PackStream
from nextscale.packing.shards import shard_name
from tests.packing.written_packs import NUM_PACKS, write_numbered_packs

# PyTorch warns if a loader has more workers than the machine has cores.
pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


@pytest.fixture(scope="module")
def packs(tmp_path_factory: pytest.TempPathFactory) -> Packs:
    folder = tmp_path_factory.mktemp("packs")
    write_numbered_packs(folder)
    return open_packs(folder)


def content(pack: Pack) -> int:
    """Return the number of a pack according to its text ids, not its `index`."""
    (document,) = pack.documents
    (text,) = document.segments
    assert isinstance(text, Text)
    return int(text.ids[0])


def load(stream: PackStream, num_workers: int = 0) -> list[int]:
    return [content(p) for p in DataLoader(stream, batch_size=None, num_workers=num_workers)]


def in_order(
    packs: Packs, num_ranks: int, micro_steps: int, consumed: int, **order: int
) -> list[int]:
    """Return the packs that all ranks consume, ordered by micro-step and then by rank."""
    ranks = []
    for rank in range(num_ranks):
        stream = PackStream(
            packs,
            rank=rank,
            num_ranks=num_ranks,
            micro_steps=micro_steps,
            packs_consumed=consumed,
            **order,
        )
        num_packs = len(stream)
        ranks.append([content(pack) for pack in stream])
        assert len(ranks[-1]) == num_packs
    return list(itertools.chain(*zip(*ranks, strict=True)))


def test_a_single_rank_reads_all_packs_in_order(packs: Packs) -> None:
    assert load(PackStream(packs)) == list(range(NUM_PACKS))


@pytest.mark.parametrize("prefetch", [0, 1, 5, 100])
def test_reading_ahead_does_not_change_the_stream(packs: Packs, prefetch: int) -> None:
    # After the 2 consumed packs, rank 1 of 2 reads packs 3, 5, 7 and so on.
    stream = PackStream(packs, rank=1, num_ranks=2, packs_consumed=2, prefetch=prefetch)
    assert content(next(iter(stream))) == 3  # A loop may stop early.
    assert load(stream) == list(range(3, NUM_PACKS, 2))


@pytest.mark.parametrize("num_workers", [1, 2, 3])
def test_loader_workers_do_not_change_the_stream(packs: Packs, num_workers: int) -> None:
    # After the 2 consumed packs, rank 1 of 2 reads packs 3, 5, 7 and so on.
    stream = PackStream(packs, rank=1, num_ranks=2, packs_consumed=2)
    assert load(stream, num_workers) == list(range(3, NUM_PACKS, 2))


@pytest.mark.parametrize("consumed", [5, NUM_PACKS - 1, NUM_PACKS])
@pytest.mark.parametrize(("num_workers", "persistent"), [(0, False), (2, False), (2, True)])
def test_only_the_first_epoch_starts_after_the_consumed_packs(
    packs: Packs, consumed: int, num_workers: int, persistent: bool
) -> None:
    stream = PackStream(packs, epoch=3, packs_consumed=consumed)
    loader = DataLoader(
        stream, batch_size=None, num_workers=num_workers, persistent_workers=persistent
    )
    # Each pass over the loader is one epoch, and only epoch 3 skips packs.
    for epoch, num_skipped in enumerate((consumed, 0, 0), start=3):
        assert (stream.epoch, stream.packs_consumed) == (epoch, num_skipped)
        assert len(loader) == stream.num_steps == NUM_PACKS - num_skipped
        assert [content(pack) for pack in loader] == load(PackStream(packs, epoch=epoch))[
            num_skipped:
        ]

    # The main process cannot save the state of a stream that workers read.
    if num_workers:
        with pytest.raises(RuntimeError, match="loader workers read the packs"):
            stream.state_dict()


@pytest.mark.parametrize("num_read", range(12))
def test_a_state_restores_the_position_in_the_epoch(packs: Packs, num_read: int) -> None:
    options = {"rank": 1, "num_ranks": 2, "micro_steps": 3}
    stream = PackStream(packs, epoch=1, packs_consumed=4, **options)
    expected = load(PackStream(packs, epoch=1, packs_consumed=4, **options))
    # The 19 remaining packs fill 3 steps of 6 packs, and this rank reads half of them.
    assert len(expected) == 9

    # Read `num_read` packs, and restore the state in a new stream.
    for _ in zip(range(num_read), stream, strict=False):
        pass
    state = json.loads(json.dumps(stream.state_dict()))
    resumed = PackStream(packs, **options)
    resumed.load_state_dict(state)
    if num_read < 9:
        assert load(resumed) == expected[num_read:]
    assert resumed.epoch == 2
    assert load(resumed) == load(PackStream(packs, epoch=2, **options))

    # A state is refused by a stream with other settings.
    with pytest.raises(ValueError, match="seed is 1, but the state was saved with 0"):
        PackStream(packs, seed=1, **options).load_state_dict(state)
    with pytest.raises(ValueError, match="saved with 2 ranks and 3 micro-steps"):
        PackStream(packs).load_state_dict(state)


def test_the_packs_of_a_step_are_dealt_to_the_ranks_in_turn(packs: Packs) -> None:
    stream = PackStream(packs, rank=2, num_ranks=3, micro_steps=2, packs_consumed=1)
    # The 22 remaining packs fill 3 steps of 6 packs, and 4 packs are left over.
    assert (stream.packs_per_step, stream.num_steps, stream.num_dropped) == (6, 3, 4)
    # After the consumed pack, rank 2 reads every third pack, starting at offset 2.
    assert load(stream) == [1 + 2, 1 + 5, 1 + 8, 1 + 11, 1 + 14, 1 + 17]


@settings(max_examples=40, deadline=None)
@given(
    st.lists(st.tuples(st.integers(1, 4), st.integers(1, 3), st.integers(0, 3)), max_size=5),
    st.integers(0, 3),
    st.integers(0, 2),
)
def test_any_sequence_of_restarts_consumes_the_packs_once_and_in_order(
    packs: Packs, runs: list[tuple[int, int, int]], epoch: int, seed: int
) -> None:
    """Each run has its own ranks, micro-steps and number of steps before it stops."""
    consumed = 0
    seen = []
    for num_ranks, micro_steps, steps in runs:
        run = in_order(packs, num_ranks, micro_steps, consumed, epoch=epoch, seed=seed)
        seen += run[: steps * num_ranks * micro_steps]
        consumed = len(seen)
    seen += in_order(packs, 1, 1, consumed, epoch=epoch, seed=seed)
    assert seen == load(PackStream(packs, epoch=epoch, seed=seed))
    assert sorted(seen) == list(range(NUM_PACKS))


def test_each_epoch_and_seed_has_its_own_order(packs: Packs) -> None:
    streams = [PackStream(packs, seed=seed) for seed in (0, 1, 2**32, -1)]
    # Each of the 4 streams is read for 3 epochs.
    assert len({tuple(load(stream)) for stream in streams for _ in range(3)}) == 12


@given(st.integers(1, 3000), st.integers(0, 50), st.integers(0, 3), st.data())
def test_no_pack_is_skipped_in_two_epochs_in_a_row(
    size: int, epoch: int, seed: int, data: st.DataObject
) -> None:
    # An epoch skips the packs that do not fill its last step.
    num_read = size - size % data.draw(st.integers(1, size), label="packs per step")
    first, second = (packs_at(range(num_read), size, e, seed).tolist() for e in (epoch, epoch + 1))
    assert len({*first}) == len({*second}) == num_read
    assert {*first, *second} == {*range(size)}


def test_a_shuffled_step_reads_few_shards_and_has_the_shares_of_the_stored_order() -> None:
    """Every fourth stored pack is of one kind. A random order would give steps 7 to 27 of them."""
    # Each row has the numbers of the 64 packs of one step, from a dataset of 200,001 packs.
    steps = packs_at(range(200_000), 200_001, epoch=1, seed=0).reshape(-1, 64)
    # A shard has 256 packs.
    assert max(len({*step // 256}) for step in steps) <= 5
    # A quarter of the 64 packs of a step is 16.
    assert {*(steps % 4 == 0).sum(axis=1)} <= {15, 16, 17}
    # The order is still shuffled: on average, it jumps far within four steps.
    assert np.abs(np.diff(steps[::4, 0])).mean() > 20_000


def test_packs_that_are_appended_do_not_change_the_order_of_the_epoch(packs: Packs) -> None:
    # The epoch starts when only 15 packs exist, and resumes with all 23.
    shorter_stream = PackStream(
        replace(packs, folders={"": IndexFile(packs.index[:15], 0)}), epoch=1
    )
    seen = [content(pack) for pack in itertools.islice(shorter_stream, 6)]
    restored = PackStream(packs)
    restored.load_state_dict(shorter_stream.state_dict())
    expected = [*load(shorter_stream), *range(15, NUM_PACKS)]
    # The new packs come last in this epoch, whether it resumes from a state or from arguments.
    for resumed in (restored, PackStream(packs, epoch=1, packs_consumed=6, epoch_size=15)):
        assert seen + load(resumed) == expected
        assert load(resumed) == load(PackStream(packs, epoch=2))


@pytest.mark.parametrize("num_workers", [0, 2])
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata's own
def test_a_loaders_state_never_undoes_set_epoch(packs: Packs, num_workers: int) -> None:
    from torchdata.stateful_dataloader import StatefulDataLoader

    def create_loader(epoch: int, state: Any = None) -> Any:
        loader = StatefulDataLoader(PackStream(packs), batch_size=None, num_workers=num_workers)
        loader.load_state_dict(state or {})
        loader.dataset.set_epoch(epoch)
        return loader

    epoch_1, epoch_2 = (load(PackStream(packs, epoch=epoch)) for epoch in (1, 2))
    loader = create_loader(1)
    passing = iter(loader)
    assert [content(pack) for pack in itertools.islice(passing, 3)] == epoch_1[:3]
    in_the_middle = copy.deepcopy(loader.state_dict())
    assert [content(pack) for pack in create_loader(1, in_the_middle)] == epoch_1[3:]
    for other in (0, 2):
        with pytest.raises(ValueError, match=f"continues epoch 1, but .* has chosen {other}"):
            next(iter(create_loader(other, in_the_middle)))

    list(passing)
    assert [content(pack) for pack in create_loader(2, loader.state_dict())] == epoch_2


def test_packs_are_a_dataset_that_accelerate_splits_between_ranks(packs: Packs) -> None:
    data_loader = pytest.importorskip("accelerate.data_loader")
    loader = DataLoader(packs, batch_size=1, collate_fn=lambda batch: batch[0])  # type: ignore[arg-type]
    for rank in range(2):
        prepared = data_loader.prepare_data_loader(
            loader, num_processes=2, process_index=rank, put_on_device=False
        )
        resumed = data_loader.skip_first_batches(prepared, 9)
        # Each rank skips 9 packs. Accelerate fills the last step with pack 0.
        assert [content(pack) for pack in resumed] == [18 + rank, 20 + rank, 22 if not rank else 0]


@pytest.mark.parametrize("dispatch_batches", [False, True])
def test_accelerate_cannot_divide_a_stream_again(packs: Packs, dispatch_batches: bool) -> None:
    data_loader = pytest.importorskip("accelerate.data_loader")
    loader = DataLoader(PackStream(packs, rank=0, num_ranks=2), collate_fn=lambda batch: batch[0])
    prepared = data_loader.prepare_data_loader(
        loader, None, 2, 0, put_on_device=True, dispatch_batches=dispatch_batches
    )
    with pytest.raises(ValueError, match="would divide again"):
        next(iter(prepared))


def test_accelerate_does_not_rewind_a_resumed_stream(packs: Packs) -> None:
    data_loader = pytest.importorskip("accelerate.data_loader")
    stream = PackStream(packs, epoch=3, packs_consumed=20)
    expected = stream.pack_numbers()
    loader = DataLoader(stream, collate_fn=lambda batch: batch[0])
    prepared = data_loader.prepare_data_loader(loader, None, 1, 0, dispatch_batches=False)
    assert [content(pack) for pack in prepared] == expected


@pytest.mark.parametrize(("num_workers", "is_persistent"), [(0, False), (2, False), (2, True)])
def test_short_epochs_read_new_packs_with_set_epoch(packs, num_workers, is_persistent) -> None:
    stream = PackStream(packs, epoch=1, packs_consumed=2)
    options = {"num_workers": num_workers, "persistent_workers": is_persistent}
    loader = DataLoader(stream, batch_size=None, collate_fn=content, **options)
    # The third pass ends at its last pack, but must not advance the epoch that follows it.
    for epoch, consumed, num_steps in ((1, 2, 4), (2, 0, 4), (3, 0, NUM_PACKS), (0, 0, 4)):
        stream.set_epoch(epoch)
        expected = PackStream(packs, epoch=epoch, packs_consumed=consumed).pack_numbers()
        assert list(itertools.islice(loader, num_steps)) == expected[:num_steps]


def test_only_a_pass_that_repeats_its_packs_warns(packs: Packs, monkeypatch) -> None:
    messages: list[str] = []
    monkeypatch.setattr("nextscale.packing.reader.logger.warning", messages.append)
    stream = PackStream(packs)
    list(stream)
    first = [content(pack) for pack in itertools.islice(stream, 4)]
    stream.set_epoch(1)
    next(iter(stream))
    assert messages == []
    assert [content(pack) for pack in itertools.islice(stream, 4)] == first
    [message] = messages
    assert "epoch 1 starts again" in message


def test_the_rank_comes_from_pytorch_and_is_never_guessed(packs: Packs, monkeypatch) -> None:
    from torch import distributed
    from torch.testing._internal.distributed.fake_pg import FakeStore

    with pytest.raises(ValueError, match="set both or neither"):
        PackStream(packs, num_ranks=4)
    monkeypatch.setenv("WORLD_SIZE", "4")
    with pytest.raises(ValueError, match="WORLD_SIZE is 4, but the rank is unknown"):
        PackStream(packs)

    distributed.init_process_group("fake", store=FakeStore(), rank=3, world_size=4)
    try:
        assert PackStream(packs).pack_numbers() == [3, 7, 11, 15, 19]
    finally:
        distributed.destroy_process_group()


def digest(pack: Pack) -> str:
    """Return a hash of all fields and arrays of a pack."""
    hasher = hashlib.sha256(repr((pack.index, pack.error)).encode())
    for document in pack.documents:
        for name, value in vars(document).items():
            if name != "segments":
                hasher.update(f"{name} {value!r}".encode())
        for segment in document.segments:
            for name, value in vars(segment).items():
                bits = value.tobytes() if isinstance(value, np.ndarray) else repr(value).encode()
                hasher.update(f"{name} {getattr(value, 'dtype', '')} {len(bits)}".encode() + bits)
    return hasher.hexdigest()


@pytest.mark.integration
@settings(max_examples=12, deadline=None)
@given(
    st.lists(
        st.tuples(st.integers(1, 3), st.integers(1, 2), st.integers(0, 2), st.integers(0, 4)),
        min_size=2,
        max_size=3,
    )
)
def test_packs_are_identical_after_restarts_with_other_ranks_and_workers(
    packs: Packs, runs: list[tuple[int, int, int, int]]
) -> None:
    """Each run stops before its loaders end, and the next run resumes from `packs_consumed`."""
    consumed = 0
    seen = list[str]()
    for num_ranks, micro_steps, num_workers, steps in runs:
        ranks = []
        for rank in range(num_ranks):
            stream = PackStream(
                packs,
                rank=rank,
                num_ranks=num_ranks,
                micro_steps=micro_steps,
                packs_consumed=consumed,
            )
            num_steps = min(steps, stream.num_steps)
            loader = DataLoader(stream, batch_size=None, num_workers=num_workers)
            run_packs = itertools.islice(loader, num_steps * micro_steps)
            ranks.append([digest(pack) for pack in run_packs])
        seen += itertools.chain(*zip(*ranks, strict=True))
        consumed += num_steps * num_ranks * micro_steps
        assert consumed == len(seen)
    assert seen == [digest(read_pack(packs, i)) for i in range(consumed)]


def test_loader_workers_can_compute_the_layout_of_packs(packs: Packs) -> None:
    def collate(pack: Any) -> Sequence:
        return layout(pack.segments, packs.metadata.vocabulary)

    loader = DataLoader(
        PackStream(packs),
        batch_size=None,
        num_workers=2,
        collate_fn=collate,
        multiprocessing_context="fork",
    )
    assert [s.token_ids[0] for s in loader] == list(range(NUM_PACKS))
    assert len(loader) == NUM_PACKS


class Cycle:
    """Only the garbage collector can free this object."""

    def __init__(self) -> None:
        self.itself = self


@pytest.mark.integration
@pytest.mark.parametrize("is_stream", [False, True])
def test_loader_workers_free_only_their_own_garbage(packs: Packs, is_stream: bool) -> None:
    """After training with DeepSpeed, garbage can hold a process group of PyTorch 2.14.

    A forked worker that freed it waited without end, because it lacks the group's threads.
    """

    def find_survivors(_: Pack) -> tuple[bool, bool]:
        worker_garbage = weakref.ref(Cycle())
        gc.collect()
        return inherited() is not None, worker_garbage() is not None

    dataset: Any = PackStream(packs) if is_stream else packs
    cycle = Cycle()
    gc.collect()  # This prevents an automatic collection before the worker starts.
    inherited = weakref.ref(cycle)
    del cycle
    loader = DataLoader(
        dataset,
        batch_size=None,
        num_workers=1,
        collate_fn=find_survivors,
        multiprocessing_context="fork",
    )
    # In the worker, the inherited garbage survives, and its own garbage is freed.
    assert next(iter(loader)) == (True, False)
    gc.collect()
    assert inherited() is None


@pytest.mark.integration
@pytest.mark.parametrize("num_workers", [0, 2])
def test_a_damaged_pack_raises_an_error_or_is_returned_empty(
    tmp_path: Path, num_workers: int
) -> None:
    write_numbered_packs(tmp_path)
    shard = tmp_path / shard_name(1)
    data = bytearray(shard.read_bytes())
    packs = open_packs(tmp_path)
    # Flip a bit in the first member of pack 7, after its tar header of 512 bytes.
    data[packs.index["offset"][7].as_py() + 600] ^= 1
    shard.write_bytes(data)
    match = r"shard-000001\.tar, pack 7"
    with pytest.raises(PackError, match=match):
        load(PackStream(packs), num_workers)

    # With "skip", the damaged pack keeps its position, but has no documents.
    stream = PackStream(packs, on_error="skip")
    read_packs = list(DataLoader(stream, batch_size=None, num_workers=num_workers))
    assert [p.index for p in read_packs] == list(range(NUM_PACKS))
    assert [p.index for p in read_packs if p.error] == [7]
    assert read_packs[7].documents == ()
    assert "checksum" in (read_packs[7].error or "")


def test_invalid_stream_arguments_are_refused(packs: Packs) -> None:
    with pytest.raises(ValueError, match="rank is 2, num_ranks is 2"):
        PackStream(packs, rank=2, num_ranks=2)
    with pytest.raises(ValueError, match="micro_steps is 0"):
        PackStream(packs, micro_steps=0)
    with pytest.raises(ValueError, match="23 packs do not fill a step of 8 ranks and 3 micro"):
        PackStream(packs, rank=0, num_ranks=8, micro_steps=3)
    with pytest.raises(ValueError, match="packs_consumed is 24: use 0 to 23"):
        PackStream(packs, packs_consumed=24)
    with pytest.raises(ValueError, match="epoch is -1"):
        PackStream(packs, epoch=-1)
    with pytest.raises(ValueError, match="prefetch is -1"):
        PackStream(packs, prefetch=-1)
    with pytest.raises(ValueError, match="on_error is 'ignore'"):
        PackStream(packs, on_error="ignore")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="epoch_size is 24: use 1 to 23"):
        PackStream(packs, epoch_size=24)

    # Consuming all packs is valid, and leaves an empty epoch.
    assert load(PackStream(packs, packs_consumed=NUM_PACKS)) == []


def test_packs_are_read_without_pytorch(tmp_path: Path) -> None:
    write_numbered_packs(tmp_path)
    code = (
        "import sys; sys.modules['torch'] = None\n"
        "from nextscale.packing.packs import open_packs\n"
        "from nextscale.packing.reader import PackStream\n"
        f"stream = PackStream(open_packs({str(tmp_path)!r}), packs_consumed=20)\n"
        "print(*(len(list(stream)) for _ in range(2)))"
    )
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    # The first epoch has 3 packs left, and the second epoch has all packs.
    assert process.stdout.split() == ["3", str(NUM_PACKS)], process.stderr


UNFINISHED = """
import sys
import nextscale
from torch.utils.data import DataLoader

stream = nextscale.PackStream(nextscale.open_packs(sys.argv[1]))
iterator = iter(DataLoader(stream, batch_size=None, collate_fn=lambda pack: pack))
next(iterator)
"""


@pytest.mark.integration
def test_a_script_can_end_in_the_middle_of_an_epoch(tmp_path: Path) -> None:
    write_numbered_packs(tmp_path)
    command = [sys.executable, "-c", UNFINISHED, str(tmp_path)]
    process = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "Exception ignored" not in process.stderr


TRAIN = """
import sys
import infra, packing, trainer
from nextscale.packing.packs import open_packs
from nextscale.packing.reader import PackStream

num_packs = len(list(PackStream(open_packs("data"))))
assert infra.OWNER == packing.OWNER == trainer.OWNER == "another project"
print(num_packs, [name for name in ("duckdb", "ray", "cv2", "open_clip") if name in sys.modules])
"""


@pytest.mark.integration
def test_packs_are_read_in_a_repository_with_folders_of_the_same_names(tmp_path: Path) -> None:
    write_numbered_packs(tmp_path / "data")
    for name in ("infra", "packing", "trainer"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("OWNER = 'another project'")
    (tmp_path / "train.py").write_text(TRAIN)
    location = Path(next(iter(nextscale.__path__))).parent
    process = subprocess.run(
        [sys.executable, "train.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(location)},
        capture_output=True,
        text=True,
    )
    # The script prints the number of packs and the heavy libraries that it has imported.
    assert process.stdout.strip() == f"{NUM_PACKS} []", process.stderr
