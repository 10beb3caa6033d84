"""The training loop of the decoder, over packs in the order of `packing.epochs`.

`Trainer.train` is the loop, and `trainer.prepare` sets up the run that it continues.

A run resumes from the newest checkpoint in its output folder, or an earlier one (`trainer.rewind`).
On the CPU, a resumed run computes the same weights as an uninterrupted run, bit for bit.

These rules keep the ranks from hanging or waiting:

- An error that only some ranks can have is raised inside `Ranks.raise_on_all_ranks`.
- The loop names its work with `Ranks.watch`, and a watchdog ends the process if the work hangs.
  Work of unknown duration begins with ``watch(None)``, and ends with a collective.
- The forward and backward passes never read values from the device (see `trainer.log`).
"""

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import PackError
from nextscale.infra.store.folders import Location, locate
from nextscale.infra.training.checkpoint import watch_sigterm
from nextscale.infra.training.log import LOG, TrainingLog
from nextscale.infra.training.remote import open_output, remove_later_checkpoints
from nextscale.infra.training.trackers import Sample
from nextscale.packing.cost import cost, flop_coefficients
from nextscale.packing.packs import Pack, open_packs, read_pack
from nextscale.packing.tensors import Label, PackTensors
from nextscale.trainer.checkpoint import (
    log_samples,
    save_engine,
)
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.engine import (
    finish_pass,
    process_group,
    set_learning_rate,
)
from nextscale.trainer.intact import check_shards
from nextscale.trainer.loader import Batch, read_batches
from nextscale.trainer.log import StepLog, StepTotals
from nextscale.trainer.memory import explain_out_of_memory
from nextscale.trainer.prepare import PrintLine, TrainingRun, open_codebook, prepare_run
from nextscale.trainer.trace import Tracer

logger = logging.getLogger(__name__)

OnStep = Callable[[StepLog, int], None]
"""Called on the first rank after every step, with the number of steps of the whole run."""
OnCheckpoint = Callable[[Location], Mapping[str, Sample]]
"""Called on the first rank with the folder of each new checkpoint. Returns samples for the log."""


class TrainResult(NamedTuple):
    """The state of a run after `train`. ``steps`` and ``packs_consumed`` count from its start."""

    steps: int
    packs_consumed: int
    resumed_from: int  # The step of the checkpoint that was loaded, or 0 for a new run.
    last: StepLog | None  # The last log entry, or None if the run was already complete.
    checkpoint: Location
    log: Location


def train(
    config: TrainConfig,
    on_step: OnStep | None = None,
    print_line: PrintLine | None = None,
    on_checkpoint: OnCheckpoint | None = None,
    pins_packs: bool = True,
) -> TrainResult:
    """Start or resume a training run. All checks come before the first step.

    Args:
        config: The settings of the run.
        on_step: Called on the first rank with each log entry and the total number of steps.
        print_line: Receives notes for the user.
        on_checkpoint: Called on the first rank with each regular checkpoint. It returns samples for
            the log.
        pins_packs: Whether the workspace must keep this version of the packs, so that the run can
            resume after they are replaced (`infra.tables.pins`). Only such a run has a trace.

    Raises:
        ConfigError: The packs, the codebook and the checkpoint do not match.
        PackError: The packs are damaged.
        FloatingPointError: The loss or the gradient is not finite.
    """
    packs = open_packs(config.packs)
    stored_codebook = open_codebook(config, packs)
    with process_group(config.num_threads) as ranks:
        check_shards(packs, ranks)
        with open_output(config.output, config, ranks) as log, Tracer(ranks) as tracer:
            run = prepare_run(config, packs, stored_codebook, ranks, print_line)
            if config.rewind_to is not None:
                remove_later_checkpoints(config.output, run.state["step"], ranks, log)
            if pins_packs:
                tracer.start(packs, config.output, run.state)
            resumed_from = run.state["step"]
            _, max_tokens = packs.longest()
            with explain_out_of_memory(run.engine.module, run.config, ranks, max_tokens):
                last = Trainer(run, log, tracer, on_step, on_checkpoint).train()
            run.engine.destroy()
    return TrainResult(
        steps=run.state["step"],
        packs_consumed=run.state["packs_consumed"],
        resumed_from=resumed_from,
        last=last,
        checkpoint=run.checkpoint,
        log=locate(config.output, LOG),
    )


class Trainer:
    """Takes the remaining steps of a prepared run. All ranks must call the same methods."""

    def __init__(
        self,
        run: TrainingRun,
        log: TrainingLog,
        tracer: Tracer,
        on_step: OnStep | None = None,
        on_checkpoint: OnCheckpoint | None = None,
    ) -> None:
        self.run = run
        self.config = run.config
        self.ranks = run.ranks
        self.log = log
        self.tracer = tracer
        self.on_step = on_step
        self.on_checkpoint = on_checkpoint
        self.is_checkpoint_step = False  # Whether the latest step gets a regular checkpoint.
        self._labels: list[Label] = []  # The tasks and sources seen so far.
        self._batches = read_batches(run.config, run.packs, run.ranks, run.state, run.to_tensors)
        self._next_batch = Batch([], {}, "")
        self._has_own_signal: Callable[[], bool] = lambda: False
        # All ranks have the same values here, so that they stop after the same step.
        self._has_signal = False
        self._has_failed_read = False

    @property
    def step(self) -> int:
        """The number of the latest step, from 1."""
        return int(self.run.state["step"])

    @property
    def must_stop(self) -> bool:
        """Whether any rank has received SIGTERM, or could not read the packs of the next step."""
        return self._has_signal or self._has_failed_read

    def train(self) -> StepLog | None:
        """Take the remaining steps, and return the last log entry, or None if no step was left."""
        entry = None
        with self._handle_stops():
            while self.step < self.run.steps and not self.must_stop:
                entry = self.train_step()
                if self.is_checkpoint_step:
                    entry = replace(entry, validation=self.validate())
                self.log_step(entry)
                if self.is_checkpoint_step or self.must_stop:
                    self.save_checkpoint()
        return entry

    def train_step(self) -> StepLog:
        """Take one optimizer step, and return its metrics over all ranks.

        Raises FloatingPointError if the loss or the gradient is not finite.
        """
        self.ranks.watch("a step")
        started_s = time.perf_counter()
        state = self.run.state
        packs = self._take_batch()
        rate = self.config.learning_rate_at(self.step, self.run.steps)
        totals, local_norm = self._update_weights(packs, rate)
        data_s = self._read_ahead()  # The device is still busy with the update.
        norm, flops = self._reduce(totals, local_norm, self._count_flops(packs))

        duration_s = time.perf_counter() - started_s
        peak_flops = self.ranks.size * (self.config.peak_tflops or 0) * 1e12
        entry = totals.log(
            step=self.step,
            packs_consumed=state["packs_consumed"],
            packs_per_step=state["packs_per_step"],
            num_packs=state["num_packs"],
            duration_s=duration_s,
            data_s=data_s,
            gradient_norm=norm,
            learning_rate=rate,
            mfu=flops / (peak_flops * duration_s) if flops else None,
        )
        self.tracer.record(entry, state["epoch"], packs, totals)
        _require_finite(entry)
        return entry

    @torch.no_grad()
    def validate(self) -> dict[str, Any] | None:
        """Return the losses over all validation packs, or None if the run has none.

        An unreadable pack gives a warning and None. Raising would lose this step's checkpoint,
        which is not written yet.
        """
        packs = self.run.validation_packs
        if not packs:
            return None
        ranks = self.ranks
        ranks.watch("validation")
        totals = StepTotals(ranks.device, self._labels)
        error = ""

        # With ZeRO-3, all ranks must run the model equally often. A rank that has run out of packs
        # reads the last one again, and a rank with a read error continues with empty packs.
        num_rounds = ceil_div(packs.num_packs, ranks.size)
        for number in range(ranks.rank, num_rounds * ranks.size, ranks.size):
            loaded = Pack(number)  # This pack is empty.
            if not error:
                try:
                    loaded = read_pack(packs, min(number, packs.num_packs - 1))
                except PackError as problem:
                    error = f"{packs.storage.root}: {problem}"
            pack = self.run.to_tensors(loaded).to(ranks.device)
            result = self.run.engine(pack)
            if number < packs.num_packs:
                totals.add(pack, result)

        # ZeRO-3 has begun to gather weights for a backward pass, which a checkpoint could not read.
        self.run.engine.empty_partition_cache()
        # Sum `totals` over all ranks in place, and count the ranks with a read error.
        (num_errors,) = totals.reduce(ranks, bool(error))
        if error:
            logger.warning(f"warning: step {self.step} has no validation ({error})")
        return None if num_errors else totals.losses()

    def log_step(self, entry: StepLog) -> None:
        """Write a step's metrics to the log, and pass them to ``on_step``."""
        self.log.write(asdict(entry), entry.curves())
        if self.on_step and self.ranks.is_first:
            self.on_step(entry, self.run.steps)

    def save_checkpoint(self) -> None:
        """Write a checkpoint of the latest step, and log its samples unless the run must stop."""
        run = self.run
        self.tracer.flush()  # A run that resumes from the checkpoint does not repeat this step.
        save_engine(self.config, run.engine, run.state, self.ranks, self.log)
        if self.on_checkpoint and not self.must_stop:
            draw_samples = partial(self.on_checkpoint, run.checkpoint)
            log_samples(self.log, self.step, self.ranks, draw_samples)

    @contextmanager
    def _handle_stops(self) -> Iterator[None]:
        """Read the first packs, and defer SIGTERM and read errors until the block has ended.

        The loop can therefore save its last step. Raises KeyboardInterrupt or PackError afterwards.
        """
        self.log.start(self.step)
        with watch_sigterm() as self._has_own_signal:
            if self.step < self.run.steps:
                self._read_ahead()
                self._raise_if_read_failed()
            yield
            if self._has_signal:
                raise KeyboardInterrupt
            if self._has_failed_read:
                self._raise_if_read_failed()
        self.ranks.watch(None)  # Turn off the watchdog that detects hanging steps.

    def _take_batch(self) -> list[PackTensors]:
        """Advance the run's state to the next step that is not skipped, and return its packs."""
        interval = self.config.checkpoint_every
        due_step = min((self.step // interval + 1) * interval, self.run.steps)
        self.run.state.update(self._next_batch.position)
        # If `due_step` is skipped, the next trained step writes its checkpoint.
        self.is_checkpoint_step = self.step >= due_step
        return self._next_batch.packs

    def _read_ahead(self) -> float:
        """Read the packs of the next step, if there is one, and return the seconds of waiting."""
        started_s = time.perf_counter()
        if self.step < self.run.steps:
            self._next_batch = next(self._batches)
        return time.perf_counter() - started_s

    def _raise_if_read_failed(self) -> None:
        """Raise PackError on all ranks if any rank has failed to read the next packs."""
        error = self._next_batch.error
        with self.ranks.raise_on_all_ranks(PackError):
            if error:
                saved = f". Step {self.step} has a checkpoint" if self.step else ""
                advice = "restore the packs, and run the same command again"
                raise PackError(f"{error}{saved}: {advice}")

    def _update_weights(
        self, packs: Sequence[PackTensors], rate: float
    ) -> tuple[StepTotals, Tensor | float]:
        """Train on this rank's packs, and return the loss sums and the gradient norm."""
        engine = self.run.engine
        ranks = self.ranks
        set_learning_rate(engine, rate)
        packs = [pack.to(ranks.device) for pack in packs]

        # Divide by the weight of the whole step, so that a position's influence does not depend on
        # its pack. The factor also undoes DeepSpeed's averaging over ranks and micro-batches.
        local_weight = torch.stack([pack.weights.sum() for pack in packs]).sum()
        total_weight = ranks.all_reduce_sum(local_weight)
        factor = ranks.size * len(packs) / total_weight.clamp_min(1.0)

        totals = StepTotals(ranks.device, self._labels)
        for pack in packs:
            result = engine(pack)
            engine.backward(result.loss * factor)
            totals.add(pack, result)
            norm = finish_pass(engine)  # After the last pack, this updates the weights.
        return totals, norm

    def _reduce(
        self, totals: StepTotals, local_norm: Tensor | float, local_flops: float
    ) -> tuple[float, float]:
        """Sum ``totals`` over all ranks in place, and return the gradient norm and all FLOPs.

        The same all-reduce decides `must_stop`, so that a step needs no further collective.
        """
        norm, flops, num_signals, num_failed_reads = totals.reduce(
            self.ranks,
            local_norm if self.ranks.is_first else 0,  # All ranks have the same norm.
            local_flops,
            self._has_own_signal(),
            bool(self._next_batch.error),
        )
        self._has_signal = num_signals > 0
        self._has_failed_read = num_failed_reads > 0
        return norm, flops

    def _count_flops(self, packs: Sequence[PackTensors]) -> float:
        """Return the model FLOPs for training on ``packs``, or 0 if the run does not report MFU.

        The packs must be on the CPU, so that counting does not wait for the device.
        """
        if self.config.peak_tflops is None or self.config.trainable != "all":
            return 0.0  # Frozen layers skip a part of the work, so the count would be wrong.

        # Unlike the cost model, MFU excludes the scores that attention's backward pass recomputes.
        shape = self.run.engine.module.cost_shape
        # The factor 3 is the forward pass plus a backward pass of twice its cost.
        per_pair = 3.0 * shape.num_layers * shape.layer_flops_per_pair
        coefficients = replace(flop_coefficients(shape), per_pair=per_pair)
        return sum(float(cost(pack.counts, coefficients)) for pack in packs)


def _require_finite(entry: StepLog) -> None:
    """Raise FloatingPointError if a step has diverged, so that it gets no checkpoint."""
    if not math.isfinite(entry.loss + entry.gradient_norm):
        raise FloatingPointError(
            f"step {entry.step} has loss {entry.loss} and gradient norm {entry.gradient_norm}: "
            "resume from the last checkpoint with a lower learning_rate, and its step as "
            f"reschedule_at, or add {entry.step} to skip_steps"
        )
