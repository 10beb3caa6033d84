"""Stream packs for training in the order of an epoch, for any number of ranks and loader workers.

    packs = open_packs("workspace/demo/packs/demo-256")
    stream = PackStream(packs, rank=rank, num_ranks=N, micro_steps=M, packs_consumed=consumed)
    for pack in torch.utils.data.DataLoader(stream, batch_size=None, num_workers=2):
        sequence = layout(pack.segments, packs.metadata.vocabulary)

The only state is the epoch and the number of packs consumed in it. It remains valid if N, M or the
number of workers changes. In a step that starts at position s of the epoch (`packing.epochs`),
micro-step m of rank r reads position ``s + m N + r``, so that all ranks process neighbouring packs
at the same time.
"""

import copy
import logging
import os
import sys
import weakref
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, cached_property
from importlib.util import find_spec
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.packing.epochs import packs_at
from nextscale.packing.packs import (
    Pack,
    Packs,
    identify_shards,
    protect_loader_worker,
    with_prompts_of_epoch,
)
from nextscale.packing.ranks import find_rank, find_worker, get_worker_info, has_process_group
from nextscale.packing.read_ahead import read_ahead

if TYPE_CHECKING or find_spec("torch"):
    import torch
    from torch.utils.data import IterableDataset
else:  # Without PyTorch, the stream is a plain iterable.
    from collections.abc import Iterable as IterableDataset

    torch = None


logger = logging.getLogger(__name__)

_MAX_EPOCHS = 1 << 31
_NUMBERS_AT_ONCE = 1 << 16  # Pack numbers are computed in chunks of this size, to bound memory.

_SHARDS_IN_STATE = 8  # A state recognises its packs by this many shards.
_PREFETCH_FACTOR = 2  # By default, a loader requests this many packs from each worker in advance.

# These are the slots of `PackStream._progress`, which a process shares with its loader workers.
_BASE_EPOCH = 0  # The epoch from the constructor, from `set_epoch` or from a state.
_GENERATION = 1  # The number of calls of `set_epoch`.
_FINISHED = 2  # The last finished pass, as `pass_key * _MAX_EPOCHS + next epoch`.
_FINISHED_GENERATION = 3  # A later call of `set_epoch` makes the finished pass obsolete.
_HAS_WORKERS = 4  # This is 1 if loader workers read the packs.
_BEGUN_EPOCH = 5  # The epoch of the last pass that has begun.
_CHOSEN_EPOCH = 6  # The epoch of a `set_epoch` that no pass has followed yet.
_ENDED_EPOCH = 7  # The last epoch that the loaded state has finished.
_NONE = -1

_streams: "weakref.WeakSet[PackStream]" = weakref.WeakSet()


class _Position(NamedTuple):
    """The position of a rank, or of one loader worker of a rank."""

    epoch: int
    packs_consumed: int  # Packs that all ranks have read in the complete steps of this epoch.
    epoch_size: int  # Number of packs when this epoch began.
    micro_step: int = 0  # The next micro-step within the current step, minus a worker's id.


class PackStream(IterableDataset[Pack]):
    """The packs of one rank. Use it in a DataLoader with ``batch_size=None``.

    Each pass over the stream or its DataLoader reads the rest of an epoch, and the next pass reads
    the whole next epoch. A pass that stops early does not count, unless loader workers have already
    read its last pack. The next pass then repeats its packs, with a warning, unless you call
    `set_epoch`. A pass over an epoch that has no step left is empty, and also warns.

    A copy of the stream, also in another process, has an epoch of its own.

    Only complete steps are read; `num_dropped` packs at the end are not, but the next epoch reads
    them. The ``collate_fn`` of the DataLoader runs on each pack in the loader's workers.
    """

    def __init__(
        self,
        packs: Packs,
        *,
        rank: int | None = None,
        num_ranks: int | None = None,
        micro_steps: int = 1,
        epoch: int = 0,
        packs_consumed: int = 0,
        epoch_size: int | None = None,
        seed: int = 0,
        on_error: Literal["raise", "skip"] = "raise",
        prefetch: int | None = None,
    ) -> None:
        """Create a stream that starts after ``packs_consumed`` packs of an ``epoch``.

        Args:
            packs: The result of `open_packs`.
            rank: The data-parallel rank of this process, from 0.
            num_ranks: The number of data-parallel ranks. Set both or neither. By default, they are
                those of ``torch.distributed`` when the stream is used, and its ranks must then all
                be data-parallel.
            micro_steps: The number of packs that each rank reads per optimizer step.
            epoch: The epoch to start in, from 0.
            packs_consumed: The number of packs that all ranks together have read in this epoch.
            epoch_size: The number of packs when the epoch began, if more were appended since.
            seed: Determines the order of the packs, together with the epoch.
            on_error: What happens at a damaged pack. "raise" raises PackError. "skip" yields an
                empty Pack with its ``error``, so that all ranks have equally many micro-steps.
            prefetch: The number of packs to read ahead, each in its own thread. The default is 2
                for a remote store, and 0 for a local folder, where threads cost more than reading.

        Raises:
            ValueError: An argument is out of range, the rank is unknown, or the packs do not fill
                one step.
        """
        super().__init__()
        self.packs = packs
        self.micro_steps = micro_steps
        self._is_rank_given = rank is not None
        self._set_rank(*find_rank(rank, num_ranks))
        if not 0 <= epoch < _MAX_EPOCHS:
            raise ValueError(f"epoch is {epoch}: use 0 or more")
        if not 0 <= packs_consumed <= packs.num_packs:
            raise ValueError(f"packs_consumed is {packs_consumed}: use 0 to {packs.num_packs}")
        if epoch_size is None:
            epoch_size = packs.num_packs
        if not 1 <= epoch_size <= packs.num_packs:
            raise ValueError(f"epoch_size is {epoch_size}: use 1 to {packs.num_packs}")
        if on_error not in ("raise", "skip"):
            raise ValueError(f"on_error is {on_error!r}: use 'raise' or 'skip'")
        if prefetch is None:
            prefetch = 0 if packs.storage.is_local else 2
        if prefetch < 0:
            raise ValueError(f"prefetch is {prefetch}: use 0 or more")

        self.seed = seed
        self.on_error = on_error
        self.prefetch = prefetch
        self._start = self._position = _Position(epoch, packs_consumed, epoch_size)
        self._num_passes = 0
        self._is_resumed = False  # Whether a loader worker has loaded a state for its next pass.
        self._slots: Any = np.array([epoch, 0, 0, _NONE, 0, _NONE, _NONE, _NONE])
        self._owner_pid: int | None = None
        _register(self)

    def __getstate__(self) -> dict[str, Any]:
        """Prepare a copy, which may be for a loader worker that does not know the process group."""
        self._update_rank()
        self._claim_slots()
        return vars(self) | {"_owner_pid": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        _register(self)

    def __copy__(self) -> "PackStream":
        return copy.deepcopy(self, {id(self.packs): self.packs})

    @property
    def rank(self) -> int:
        """The data-parallel rank of this process."""
        self._update_rank()
        return self._rank

    @property
    def num_ranks(self) -> int:
        """The number of data-parallel ranks."""
        self._update_rank()
        return self._num_ranks

    def _set_rank(self, rank: int, num_ranks: int) -> None:
        """Store the rank. Raises ValueError if it is out of range, or the packs fill no step."""
        micro_steps = self.micro_steps
        if num_ranks < 1 or micro_steps < 1 or not 0 <= rank < num_ranks:
            raise ValueError(
                f"rank is {rank}, num_ranks is {num_ranks} and micro_steps is {micro_steps}: use "
                "1 or more ranks and micro-steps, and a rank from 0 to num_ranks - 1"
            )
        if self.packs.num_packs < num_ranks * micro_steps:  # Every epoch would be empty.
            raise ValueError(
                f"{self.packs.num_packs} packs do not fill a step of {num_ranks} ranks and "
                f"{micro_steps} micro-steps: use fewer of them, or smaller packs"
            )
        self._rank = rank
        self._num_ranks = num_ranks

    def _update_rank(self) -> None:
        """Follow a process group that has started after the stream was created or copied."""
        if not self._is_rank_given and (has_process_group() or self._num_ranks == 1):
            self._set_rank(*find_rank(None, None))

    def _check_given_rank(self) -> None:
        """Raise ValueError if all processes are data-parallel, but this one has another's rank."""
        if self._is_rank_given and has_process_group():
            rank, num_ranks = find_rank(None, None)
            if num_ranks == self._num_ranks and rank != self._rank:
                raise ValueError(
                    f"rank is {self._rank}, but this process is rank {rank} of {num_ranks}: leave "
                    "out `rank` and `num_ranks`"
                )

    @property
    def _progress(self) -> Any:
        """The slots through which this process and its loader workers agree on the epoch."""
        self._claim_slots()
        return self._slots

    def _claim_slots(self) -> None:
        """Move the slots to new shared memory if they still belong to another copy of the stream.

        Otherwise, one rank would end the epoch for all, or loader workers could not end it at all.
        """
        if self._owner_pid != os.getpid() and get_worker_info() is None:
            self._owner_pid = os.getpid()
            self._slots = np.array(self._slots.tolist())
            if torch is not None:
                self._slots = torch.from_numpy(self._slots)
                self._slots.share_memory_()

    @property
    def epoch(self) -> int:
        """The epoch of the current pass, or of the next pass if it has ended."""
        return self._find_start().epoch

    @property
    def packs_consumed(self) -> int:
        """Number of packs of this epoch that were consumed before the pass."""
        return self._find_start().packs_consumed

    @property
    def packs_per_step(self) -> int:
        """Number of packs that a step adds to ``packs_consumed``."""
        return self.num_ranks * self.micro_steps

    @property
    def num_steps(self) -> int:
        """Number of complete steps of the current or next pass."""
        return self._count_steps(self.packs_consumed)

    @property
    def num_dropped(self) -> int:
        """Number of packs at the end that do not fill a step."""
        return (self.packs.num_packs - self.packs_consumed) % self.packs_per_step

    def __len__(self) -> int:
        """Number of packs of this rank: one per micro-step."""
        return self.num_steps * self.micro_steps

    def set_epoch(self, epoch: int) -> None:
        """Let the next pass read this epoch, also in persistent loader workers.

        The stream's first epoch still starts at ``packs_consumed``, and the epochs that a loaded
        state has finished stay empty.

        Raises:
            ValueError: The epoch is negative, or Accelerate would divide a rank's packs again.
        """
        if not 0 <= epoch < _MAX_EPOCHS:
            raise ValueError(f"epoch is {epoch}: use 0 or more")
        # A loader from `accelerator.prepare` calls this method before each pass. Nothing else tells
        # a dataset that it has been wrapped (accelerate 1.x, data_loader.py).
        if sys._getframe(1).f_globals.get("__name__", "").startswith("accelerate."):
            if self.num_ranks > 1:
                raise ValueError(
                    f"the stream only has the packs of one of {self.num_ranks} ranks, which "
                    "Accelerate would divide again: do not pass its loader to `accelerator.prepare`"
                )
            if epoch <= self.epoch:  # Accelerate counts from 0, also if the stream has resumed.
                return
        self._progress[_BASE_EPOCH] = epoch
        self._progress[_GENERATION] += 1
        self._progress[_CHOSEN_EPOCH] = epoch
        self._progress[_BEGUN_EPOCH] = _NONE
        self._position = self._find_start()

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the last pack, for torchdata's StatefulDataLoader.

        It does not depend on the rank. Raises RuntimeError if the workers of another loader read
        the packs, because this process does not know their position.
        """
        if self._progress[_HAS_WORKERS] and get_worker_info() is None:
            raise RuntimeError(
                "loader workers read the packs: use torchdata's StatefulDataLoader and its state, "
                "or count `packs_consumed`"
            )
        settings = {"num_ranks": self.num_ranks, "micro_steps": self.micro_steps, "seed": self.seed}
        return self._position._asdict() | settings | {"shards": " ".join(self._shard_hashes)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Start the next pass at the position that `state_dict` returned.

        If the state is between two epochs, `set_epoch` may choose either of them.

        Raises:
            ValueError: The state has other packs, another seed, or another number of ranks or
                micro-steps, or `set_epoch` has just chosen another epoch.
        """
        position = dict(state)
        num_ranks = position.pop("num_ranks")
        micro_steps = position.pop("micro_steps")
        if num_ranks != self.num_ranks or micro_steps != self.micro_steps:
            raise ValueError(
                f"the state was saved with {num_ranks} ranks and {micro_steps} micro-steps, but "
                f"the stream has {self.num_ranks} and {self.micro_steps}: create the stream with "
                "`epoch` and `packs_consumed`, which are valid for any number of ranks"
            )
        seed = position.pop("seed")
        if seed != self.seed:
            raise ValueError(f"seed is {self.seed}, but the state was saved with {seed}: use that")

        saved_hashes = position.pop("shards", "").split(" ")  # States of version 0.1 have none.
        start = _Position(**position)
        self._check_same_packs(saved_hashes, start)
        start = self._position = self._move_to_chosen_epoch(start)
        self._is_resumed = get_worker_info() is not None
        if not self._is_resumed:  # A worker's position depends on its turn in this one pass.
            self._start = start
        # A loader restores its seed, and may draw it again. The pass keys must still differ.
        self._num_passes += 1
        if self._has_last_pack(start):  # Other workers cannot know whether the epoch has ended.
            self._progress[_BASE_EPOCH] = start.epoch
            self._progress[_FINISHED_GENERATION] = _NONE
            self._progress[_BEGUN_EPOCH] = _NONE
            has_ended = self._is_at_end(start)
            self._progress[_ENDED_EPOCH] = start.epoch if has_ended else start.epoch - 1

    @cached_property
    def _shard_hashes(self) -> list[str]:
        """The hashes of the first shards. A shard that has lost documents has "" instead."""
        return list(islice(identify_shards(self.packs).values(), _SHARDS_IN_STATE))

    def _check_same_packs(self, saved_hashes: list[str], start: _Position) -> None:
        """Raise ValueError unless the packs only differ from a state's by appends and removals."""
        pairs = zip(saved_hashes, self._shard_hashes, strict=False)
        has_other_shard = any(saved and own and saved != own for saved, own in pairs)
        if has_other_shard or start.epoch_size > self.packs.num_packs:
            raise ValueError(
                f"the state was saved with other packs than those in {self.packs.storage.root}: "
                "open its packs, or load no state to start again"
            )

    def _move_to_chosen_epoch(self, start: _Position) -> _Position:
        """Return a state's position in the epoch of `set_epoch`, or raise ValueError.

        StatefulDataLoader only loads its state when a pass begins, which is after `set_epoch`.
        """
        chosen = int(self._progress[_CHOSEN_EPOCH])
        num_packs = self.packs.num_packs
        if chosen in (_NONE, start.epoch):
            return start
        if chosen == start.epoch + 1 and self._is_at_end(start, start.epoch_size):
            # The loader continues with the worker after the one that has yielded the last pack.
            worker_id, num_workers = find_worker()
            turn = -self._count_remaining(start, start.epoch_size) % num_workers
            return _Position(chosen, 0, num_packs, micro_step=turn - worker_id)
        if chosen == start.epoch - 1 and _is_at_beginning(start):
            return _Position(chosen, packs_consumed=num_packs, epoch_size=num_packs)
        raise ValueError(
            f"the state continues epoch {start.epoch}, but `set_epoch` has chosen {chosen}: save "
            "your loop's epoch with the state, and load no state to start a new epoch"
        )

    def pack_numbers(self) -> list[int]:
        """Return the numbers of this rank's packs in the current or next pass."""
        return list(self.iter_pack_numbers())

    def iter_pack_numbers(self) -> Iterator[int]:
        """Yield the numbers of this rank's packs in the current or next pass, lazily."""
        start = self._find_start()
        return self._numbers_at(start, range(start.micro_step, len(self)))

    def list_steps(self, first_step: int = 1) -> pa.Table:
        """Return the packs of all ranks in the current or next pass, without reading them.

        The columns are ``step``, ``epoch``, ``rank`` and ``pack``.
        ``first_step`` is the number that your loop gives to the first step of this pass.
        """
        start = self._find_start()
        offsets = np.arange(self.num_steps * self.packs_per_step)
        positions = start.packs_consumed + offsets
        return pa.table(
            {
                "step": first_step + offsets // self.packs_per_step,
                "epoch": np.full(len(offsets), start.epoch),
                "rank": offsets % self.num_ranks,
                "pack": packs_at(positions, start.epoch_size, start.epoch, self.seed),
            }
        )

    def _numbers_at(self, start: _Position, micro_steps: range) -> Iterator[int]:
        """Yield the pack number that this rank reads in each micro-step, counted from ``start``."""
        for first in range(0, len(micro_steps), _NUMBERS_AT_ONCE):
            steps = np.array(micro_steps[first : first + _NUMBERS_AT_ONCE], np.int64)
            positions = start.packs_consumed + steps * self.num_ranks + self.rank
            yield from packs_at(positions, start.epoch_size, start.epoch, self.seed).tolist()

    def _count_steps(self, packs_consumed: int) -> int:
        """Return the number of complete steps that remain in an epoch after ``packs_consumed``."""
        return max(0, self.packs.num_packs - packs_consumed) // self.packs_per_step

    def _count_remaining(self, position: _Position, num_packs: int | None = None) -> int:
        """Return the micro-steps from this worker's next one to the end, or 0 or less after it."""
        num_unread = (num_packs or self.packs.num_packs) - position.packs_consumed
        worker_id, _ = find_worker()
        num_micro_steps = num_unread // self.packs_per_step * self.micro_steps
        return num_micro_steps - position.micro_step - worker_id

    def _is_at_end(self, position: _Position, num_packs: int | None = None) -> bool:
        """Return whether this process has no pack left in the epoch."""
        return self._count_remaining(position, num_packs) <= 0

    def _has_last_pack(self, position: _Position) -> bool:
        """Return whether the rank's last pack of the epoch belongs to this process."""
        _, num_workers = find_worker()
        return (self._count_remaining(position) - 1) % num_workers == 0

    def _find_start(self, pass_key: int = 0) -> _Position:
        """Return the position at which a pass (one iteration over the stream) starts.

        The first epoch starts at the position that the stream was given, and later epochs start at
        their beginning. ``pass_key`` identifies a running pass in all loader workers. 0 stands for
        the next pass.
        """
        progress = self._progress
        epoch = int(progress[_BASE_EPOCH])
        if progress[_FINISHED_GENERATION] == progress[_GENERATION]:
            finished_pass, epoch = divmod(int(progress[_FINISHED]), _MAX_EPOCHS)
            if finished_pass == pass_key:
                epoch -= 1  # A faster worker has finished this pass, and advanced the epoch.
        num_packs = self.packs.num_packs
        if epoch <= progress[_ENDED_EPOCH]:
            return _Position(epoch, packs_consumed=num_packs, epoch_size=num_packs)
        if epoch == self._start.epoch:
            return self._start
        return _Position(epoch, packs_consumed=0, epoch_size=num_packs)

    def __iter__(self) -> Iterator[Pack]:
        """Return the packs of this rank, or of this loader worker, up to the end of the epoch."""
        protect_loader_worker()
        self._check_given_rank()
        worker = get_worker_info()
        loader_seed = 0 if worker is None else worker.seed - worker.id  # The loader draws this.
        # `pass_key` identifies this iteration over the stream, and is equal in all workers. With
        # it, a worker that starts late detects that another has already advanced the epoch.
        self._num_passes += 1
        pass_key = 1 + hash((loader_seed, self._num_passes)) % (_MAX_EPOCHS - 1)
        if worker is not None:
            return self._start_worker(pass_key)
        self._position = self._find_start(pass_key)
        return self._read_without_workers(pass_key)

    def _read_without_workers(self, pass_key: int) -> Iterator[Pack]:
        """Yield the packs of `__iter__`, and advance the epoch after the last one."""
        pass_number = self._num_passes
        generation = int(self._progress[_GENERATION])
        start = self._position = self._find_start(pass_key)
        self._begin_pass(start.epoch)
        self._warn_if_empty(start)
        is_exiting = sys.is_finalizing  # When Python exits, it clears this module's names.
        try:
            yield from self._read_packs(self.packs, start)
        finally:  # The epoch also ends if the caller stops right after the last pack.
            # An abandoned pass may only be closed after `set_epoch`, or during the next pass.
            is_current = not is_exiting() and generation == self._progress[_GENERATION]
            if is_current and pass_number == self._num_passes and self._is_at_end(self._position):
                self._position = _Position(start.epoch + 1, 0, self.packs.num_packs)
                self._finish_pass(start.epoch, pass_key, generation)

    def _start_worker(self, pass_key: int) -> Iterator[Pack]:
        """Return a loader worker's packs. The worker with the last pack advances the epoch."""
        worker_id, num_workers = find_worker()
        generation = int(self._progress[_GENERATION])
        is_resumed = self._is_resumed
        self._is_resumed = False
        # A loader may save the state of a worker that has not yielded a pack of this pass yet.
        start = self._position = self._position if is_resumed else self._find_start(pass_key)
        self._warn_if_empty(start)

        # If its state is from after a loop, StatefulDataLoader discards this pass and starts
        # another. Workers cannot detect that, so prefetching alone must not end a chosen epoch.
        may_be_discarded = is_resumed and (_is_at_beginning(start) or self._is_at_end(start))
        is_short = self._count_remaining(start) <= _PREFETCH_FACTOR * num_workers
        keeps_epoch = may_be_discarded and is_short and self._progress[_CHOSEN_EPOCH] != _NONE
        ends_epoch = self._has_last_pack(start) and not keeps_epoch

        def finish_at_end() -> None:
            if ends_epoch and self._is_at_end(self._position):
                self._finish_pass(start.epoch, pass_key, generation)

        def read() -> Iterator[Pack]:
            if worker_id == 0:
                self._begin_pass(start.epoch, is_recorded=not may_be_discarded)
            # A forked worker cannot share the storage client of its parent.
            packs = replace(self.packs, storage=Storage(self.packs.storage.root))
            for pack in self._read_packs(packs, start):
                finish_at_end()  # A worker may only get here again when the next pass has begun.
                yield pack

        finish_at_end()  # An empty pass must end before the loader starts the next one.
        return read()

    def _read_packs(self, packs: Packs, start: _Position) -> Iterator[Pack]:
        """Yield this process's packs from ``start`` to the end of the epoch."""
        # The loader takes packs from its W workers in turn, so each yields every W-th pack.
        worker_id, num_workers = find_worker()
        first = start.micro_step + worker_id
        micro_steps = range(first, first + self._count_remaining(start), num_workers)
        pack_numbers = self._numbers_at(start, micro_steps)
        loaded = read_ahead(packs, pack_numbers, self.prefetch, self.on_error)
        for current, pack in zip(micro_steps, loaded, strict=True):
            # Record the position at which all workers have yielded as many packs as this one.
            steps, micro_step = divmod(current - worker_id + num_workers, self.micro_steps)
            consumed = start.packs_consumed + steps * self.packs_per_step
            self._position = start._replace(packs_consumed=consumed, micro_step=micro_step)
            yield with_prompts_of_epoch(packs, pack, start.epoch, self.seed)

    def _begin_pass(self, epoch: int, *, is_recorded: bool = True) -> None:
        """Record that a pass over an epoch begins, and warn if the last one has not finished it."""
        if is_recorded and self._progress[_BEGUN_EPOCH] == epoch and self.rank == 0:
            logger.warning(
                f"epoch {epoch} starts again with the same packs, because the last pass stopped "
                "early: call `stream.set_epoch(epoch)` before each pass"
            )
        if is_recorded:
            self._progress[_BEGUN_EPOCH] = epoch
        self._progress[_CHOSEN_EPOCH] = _NONE
        self._progress[_HAS_WORKERS] = get_worker_info() is not None

    def _warn_if_empty(self, start: _Position) -> None:
        """Warn once for each rank if a pass has no pack."""
        if self._has_last_pack(start) and self._is_at_end(start):
            logger.warning(
                f"the stream resumes after the last step of epoch {start.epoch}, so a pass over "
                f"that epoch is empty: if your loop is already in epoch {start.epoch + 1}, call "
                "`stream.set_epoch(epoch)` before each pass"
            )

    def _finish_pass(self, epoch: int, pass_key: int, generation: int) -> None:
        """Let the next pass read the following epoch, unless `set_epoch` has been called since."""
        self._progress[_FINISHED] = pass_key * _MAX_EPOCHS + epoch + 1
        self._progress[_FINISHED_GENERATION] = generation


def _is_at_beginning(position: _Position) -> bool:
    """Return whether this process has not read a pack of the epoch yet."""
    worker_id, num_workers = find_worker()
    return position.packs_consumed == 0 and position.micro_step + worker_id < num_workers


def _register(stream: PackStream) -> None:
    """Let a stream claim its slots before its process forks loader workers."""
    _streams.add(stream)
    _watch_forks()


@cache
def _watch_forks() -> None:
    """Register the hook once. A rank may start its loader without ever calling the stream."""

    def claim_all() -> None:
        for stream in list(_streams):
            stream._claim_slots()

    os.register_at_fork(before=claim_all)
