"""Copies of a stream in other ranks and in loader workers agree on ranks, epochs and packs."""

import copy
import json
import pickle
from itertools import islice
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from nextscale.packing.packs import Packs, open_packs
from nextscale.packing.reader import PackStream
from tests.packing.written_packs import NUM_PACKS, write_numbered_packs

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.set_vital")


@pytest.fixture(scope="module")
def packs(tmp_path_factory) -> Packs:
    folder = tmp_path_factory.mktemp("packs")
    write_numbered_packs(folder)
    return open_packs(str(folder))


def numbers(loader, count=None) -> list[int]:
    return [pack.index for pack in islice(loader, count)]


def epoch_order(packs: Packs, epoch: int, **options) -> list[int]:
    return PackStream(packs, epoch=epoch, **options).pack_numbers()


def train(rank: int, stream: PackStream, given: PackStream, folder: Path) -> None:
    """Read two epochs, one rank after the other, without calling the stream in this process."""
    address = (folder / "meeting").as_uri()
    torch.distributed.init_process_group("gloo", init_method=address, rank=rank, world_size=2)
    loader = DataLoader(stream, batch_size=None, num_workers=2, multiprocessing_context="fork")
    for turn in range(2):
        if turn == rank:
            (folder / f"{rank}.json").write_text(json.dumps([numbers(loader), numbers(loader)]))
        torch.distributed.barrier()
    if rank == 1:
        with pytest.raises(ValueError, match="rank is 0, but this process is rank 1 of 2"):
            iter(given)
    torch.distributed.destroy_process_group()


@pytest.mark.nightly
def test_a_stream_from_before_the_ranks_gives_each_its_packs(packs, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    stream = PackStream(packs)
    given = PackStream(packs, rank=0, num_ranks=2)
    torch.multiprocessing.spawn(train, (stream, given, tmp_path), 2)
    for rank in range(2):
        expected = [epoch_order(packs, epoch, rank=rank, num_ranks=2) for epoch in range(2)]
        assert json.loads((tmp_path / f"{rank}.json").read_text()) == expected
    assert stream.epoch == 0


@pytest.mark.parametrize(
    "clone", [copy.copy, copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))]
)
def test_a_copy_has_an_epoch_of_its_own_that_its_workers_advance(packs, clone) -> None:
    stream = PackStream(packs, epoch=1)
    loader = DataLoader(clone(stream), batch_size=None, num_workers=1)
    assert [numbers(loader), numbers(loader)] == [epoch_order(packs, 1), epoch_order(packs, 2)]
    assert stream.epoch == 1


def test_persistent_workers_repeat_an_epoch_that_stopped_anywhere(packs) -> None:
    stream = PackStream(packs)
    loader = DataLoader(stream, batch_size=None, num_workers=2, persistent_workers=True)
    for num_read in range(NUM_PACKS - 7, NUM_PACKS + 1):
        for count in (num_read, None):
            stream.set_epoch(3)
            assert numbers(loader, count) == epoch_order(packs, 3)[:count]


@pytest.mark.parametrize("num_read", [1, 3, 4, NUM_PACKS - 2])
def test_persistent_workers_resume_in_a_later_epoch(packs, num_read) -> None:
    options = {"batch_size": None, "num_workers": 4, "persistent_workers": True}
    loader = StatefulDataLoader(PackStream(packs), **options)
    numbers(loader)
    first = numbers(loader, num_read)
    resumed = StatefulDataLoader(PackStream(packs), **options)
    resumed.load_state_dict(loader.state_dict())
    assert first + numbers(resumed) == epoch_order(packs, 1)
    assert numbers(resumed) == epoch_order(packs, 2)


def test_the_state_of_other_packs_is_refused(packs) -> None:
    stream = PackStream(packs)
    state = stream.state_dict()
    first_hash, *other_hashes = state["shards"].split(" ")
    for change in ({"shards": first_hash[::-1]}, {"epoch_size": NUM_PACKS + 1}):
        with pytest.raises(ValueError, match="the state was saved with other packs"):
            stream.load_state_dict(state | change)

    # Packs may have been appended, and a shard may have lost documents.
    stream.load_state_dict(state | {"shards": f" {other_hashes[0]}", "epoch_size": 10})
    del state["shards"]
    stream.load_state_dict(state)
