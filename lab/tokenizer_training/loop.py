"""A training loop: all stages of a task, with logs, checkpoints and resume.

A step runs one or more passes on every process, averages their gradients and updates the weights
once: AdamW with a short warm-up, then a cosine decay to 2% of the peak rate. On the CPU, a resumed
run computes the same weights as an uninterrupted run, bit for bit.
"""

import math
import time
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.weight_files import read_weights
from nextscale.infra.training.checkpoint import (
    check_torch_file,
    checksum,
    list_checkpoints,
    read_state,
    save_checkpoint,
    unreadable_checkpoint,
    verify_checksums,
    watch_sigterm,
)
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import LogEntry, TrainingLog
from nextscale.infra.training.trackers import Sample
from nextscale.lab.tokenizer_training.batches import prefetch
from nextscale.lab.tokenizer_training.stages import Log

_NETWORKS = "networks.pt"  # This file contains the float32 weights and the optimizer states.
_MAX_GRADIENT_NORM = 1.0


class RunRecipe(Protocol):
    """What the loop reads from a recipe."""

    @property
    def folder(self) -> Path:
        """The run's folder, in which the loop stores its checkpoints."""

    @property
    def log_every(self) -> int:
        """The number of steps between log entries."""

    @property
    def read_ahead(self) -> int:
        """The number of threads that prefetch batches."""

    def is_save_step(self, stage: str, step: int) -> bool:
        """Return whether to save a checkpoint after this many steps of the stage."""


class Task(Protocol):
    """What is trained: networks, batches and losses. A batch has ``to(device)`` and a length."""

    @property
    def ranks(self) -> Ranks: ...

    @property
    def steps(self) -> Mapping[str, int]:
        """The number of steps in each stage, in the order of training."""

    @property
    def passes(self) -> int:
        """The number of micro-batches per step and process (gradient accumulation)."""

    @property
    def network(self) -> nn.Module:
        """The network that is being trained."""
        ...

    def prepare(self, stage: str) -> None:
        """Prepare the networks for the first step of the stage."""

    def parameter_groups(self, stage: str) -> list[dict[str, Any]]:
        """Return the optimizer's groups. Each group's ``scale`` multiplies the learning rate."""
        ...

    def learning_rate(self, stage: str, step: int) -> float:
        """Return the learning rate of a step, counted from 0. Most tasks use `warm_cosine`."""
        ...

    def batch(self, stage: str, step: int, part: int) -> Any:
        """Create micro-batch number ``part`` of a step. Prefetching threads call this."""

    def losses(self, stage: str, batch: Any) -> dict[str, Tensor]:
        """Return the losses of one pass, whose sum is minimized."""
        ...

    def after_update(self, stage: str, step: int, batch: Any) -> None:
        """Run right after each optimizer step (counted from 1), with its last micro-batch."""

    def on_step(self, stage: str, step: int) -> None:
        """Run on every rank at the end of each step, after any log entry and checkpoint."""

    def samples(self, stage: str, step: int) -> Mapping[str, Sample]:
        """Return images for the log by their tags, if any are due. The first rank calls this."""
        ...

    def pop_scale_metrics(self, stage: str) -> dict[str, Any]:
        """Return metrics since the last call, with one value per scale. Every rank calls this."""
        ...

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, stage: str, state: Mapping[str, Any]) -> None: ...


class StepMeans:
    """Scalars collected between log entries. They stay on the device, to avoid synchronizing."""

    def __init__(self) -> None:
        self.start = time.monotonic()
        self.num_steps = 0
        self.num_images = 0  # This counts the images of all ranks.
        self._values: dict[str, list[Tensor]] = {}

    def add(self, values: Mapping[str, Tensor]) -> None:
        """Add scalars by name. Some names do not occur in every step."""
        for name, value in values.items():
            self._values.setdefault(name, []).append(value.detach().double())

    def over_ranks(self, ranks: Ranks) -> dict[str, float]:
        """Average each named scalar over its collected values, and then over all ranks."""
        means = torch.stack([torch.stack(values).mean() for values in self._values.values()])
        return dict(zip(self._values, ranks.all_reduce_mean(means).tolist(), strict=True))


class Loop:
    """Runs all training stages of a task.

    Args:
        recipe: The output folder, and how often to log and save.
        task: The networks, batches and losses.
        log: The run's log file and trackers.
        print_line: Receives progress messages for the user.
    """

    def __init__(self, recipe: RunRecipe, task: Task, log: TrainingLog, print_line: Log) -> None:
        self.recipe = recipe
        self.task = task
        self.log = log
        self.print_line = print_line
        self.ranks = task.ranks
        self._checkpoints = recipe.folder / "checkpoints"
        self._start = time.monotonic()
        self._seconds_before = 0.0

    @property
    def seconds(self) -> float:
        """Training time in seconds, without the time between a stop and the resume."""
        return self._seconds_before + time.monotonic() - self._start

    def train(self, settings: Mapping[str, Any]) -> nn.Module:
        """Train all stages, or resume from the newest checkpoint in the recipe's folder.

        Returns the trained network, frozen and in eval mode. Raises ConfigError for a checkpoint
        with other ``settings`` or wrong checksums, and if a loss is not finite.
        """
        self._settings = settings
        stages = list(self.task.steps)
        checkpoints = list_checkpoints(self._checkpoints)
        checkpoint = checkpoints[-1] if checkpoints else None
        with self.ranks.raise_on_all_ranks():
            state = read_state(checkpoint, settings) if checkpoint else None
            saved_networks = _read_networks(checkpoint) if checkpoint else None

        stage = state["stage"] if state else stages[0]
        step = state["step"] if state else 0
        # Open the log, and drop any entries that were written after the checkpoint.
        self.log.start(self._global_step(stage, step), self._step_of)
        if state:
            self._seconds_before = state["seconds"]
            self.print_line(f"resuming after step {step} of {stage}")

        for name in stages[stages.index(stage) :]:
            self._optimizer = self._begin_stage(name, saved_networks)
            if checkpoint and state and saved_networks:
                with self.ranks.raise_on_all_ranks():
                    verify_checksums(checkpoint, state.get("checksums", {}), self._checksums())
            saved_networks = None  # Only the resumed stage restores them. This also frees memory.
            self._train_stage(name, step)
            step = 0
        return self.task.network.requires_grad_(False).eval()

    def _global_step(self, stage: str, step: int) -> int:
        """Convert a step within a stage to a step counted from the start of the first stage."""
        steps = self.task.steps
        stages = list(steps)
        earlier_stages = stages[: stages.index(stage)]
        return sum(steps[name] for name in earlier_stages) + step

    def _step_of(self, entry: LogEntry) -> int:
        """Return the step of a log entry, counted from the start of the first stage."""
        return self._global_step(entry["stage"], int(entry["step"]))

    def _begin_stage(self, stage: str, networks: Mapping[str, Any] | None) -> torch.optim.Optimizer:
        """Prepare a new stage, or restore it from saved ``networks``. Returns its optimizer."""
        if networks is None:
            self.task.prepare(stage)
        else:
            self.task.load_state_dict(stage, networks["networks"])

        groups = self.task.parameter_groups(stage)
        optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.98), weight_decay=0.0)
        if networks is not None:
            optimizer.load_state_dict(networks["optimizer"])
        return optimizer

    def _train_stage(self, stage: str, start: int) -> None:
        """Run a stage from step ``start`` to its end, with logs and checkpoints.

        If any rank receives SIGTERM, all ranks save a checkpoint and raise KeyboardInterrupt.
        """
        num_steps = self.task.steps[stage]
        if start:  # A resumed run repeats this hook, in case it was killed before the hook ended.
            self.task.on_step(stage, start)
        self.ranks.barrier()  # Some ranks may need longer to prepare the stage.
        if self.ranks.is_first:
            interval = self.recipe.log_every
            self.print_line(
                f"{stage} {start}/{num_steps}: the losses follow every {interval} steps"
            )

        means = StepMeans()
        batches = self._batches(stage, start, num_steps)
        with closing(batches), watch_sigterm() as has_signal:
            for step in range(start, num_steps):
                self.ranks.watch(f"a step of {stage}")
                self._train_step(stage, step, batches, means)

                num_done = step + 1
                should_stop = self.ranks.all_reduce_max(int(has_signal())) > 0
                is_last = should_stop or num_done == num_steps
                should_save = is_last or self.recipe.is_save_step(stage, num_done)
                should_report = should_save or num_done % self.recipe.log_every == 0

                if should_report:
                    self._report(stage, num_done, means)
                # Samples precede the checkpoint, so that a resumed run need not repeat them.
                if self.ranks.is_first:
                    global_step = self._global_step(stage, num_done)
                    self.log.track(global_step, self.task.samples(stage, num_done))
                if should_save:
                    self._save_checkpoint(stage, num_done)
                self.task.on_step(stage, num_done)

                if should_stop:
                    raise KeyboardInterrupt
                if should_report:
                    means = StepMeans()  # Resetting here keeps `on_step` out of the throughput.
        self.ranks.watch(None)

    def _checksums(self) -> dict[str, int]:
        return {name: checksum(values) for name, values in self.task.network.state_dict().items()}

    def _save_checkpoint(self, stage: str, step: int) -> None:
        """Save the networks, the optimizer and the progress. All ranks must call this."""
        self.ranks.watch("a checkpoint")  # The watchdog ends the process if saving hangs.
        state = {"settings": self._settings, "stage": stage, "step": step, "seconds": self.seconds}
        networks = self.task.state_dict()
        state["checksums"] = self._checksums()

        def write_networks(folder: Path) -> None:
            if self.ranks.is_first:
                stored = {"networks": networks, "optimizer": self._optimizer.state_dict()}
                torch.save(stored, folder / _NETWORKS)

        number = self._global_step(stage, step)
        save_checkpoint(self._checkpoints, number, state, write_networks, self.ranks)

    def _train_step(self, stage: str, step: int, batches: Iterator[Any], means: StepMeans) -> None:
        """Accumulate gradients over micro-batches and ranks, and update the weights once."""
        task = self.task
        optimizer = self._optimizer
        rate = task.learning_rate(stage, step)
        parameters: list[nn.Parameter] = []
        for group in optimizer.param_groups:
            group["lr"] = rate * group["scale"]
            parameters += group["params"]

        for _ in range(task.passes):
            batch = next(batches).to(self.ranks.device)
            losses = task.losses(stage, batch)
            total_loss = torch.stack(list(losses.values())).sum()
            torch.autograd.backward(total_loss / task.passes)
            means.add(losses)
            means.num_images += len(batch) * self.ranks.size

        self.ranks.average_gradients(parameters)
        gradient_norm = torch.nn.utils.clip_grad_norm_(parameters, _MAX_GRADIENT_NORM)
        means.add({"gradient_norm": gradient_norm})
        means.num_steps += 1
        optimizer.step()
        optimizer.zero_grad()
        task.after_update(stage, step + 1, batch)

    def _batches(self, stage: str, start: int, stop: int) -> Generator[Any]:
        """Yield this rank's micro-batches for the steps [start, stop), prefetched by threads."""
        ranks = self.ranks
        batches_per_step = self.task.passes

        def create_batch(number: int) -> Any:
            step, index_in_step = divmod(number, batches_per_step)
            return self.task.batch(stage, step, index_in_step * ranks.size + ranks.rank)

        yield from prefetch(
            create_batch, start * batches_per_step, stop * batches_per_step, self.recipe.read_ahead
        )

    def _report(self, stage: str, step: int, means: StepMeans) -> None:
        """Log the steps since the last report, and print a summary.

        Raises ConfigError if a loss is not finite.
        """
        ranks = self.ranks
        task = self.task
        seconds = time.monotonic() - means.start
        losses = means.over_ranks(ranks)
        if not all(map(math.isfinite, losses.values())):
            raise ConfigError(
                f"the losses of {stage} are not finite at step {step}: lower "
                "learning.learning_rate, and choose another output"
            )
        scale_metrics = task.pop_scale_metrics(stage)
        if not ranks.is_first:
            return

        entry = {
            "stage": stage,
            "step": step,
            "gradient_norm": losses.pop("gradient_norm"),
            "losses": losses,
            "learning_rate": task.learning_rate(stage, step - 1),
            "images_per_s": round(means.num_images / seconds, 2),
        }
        curves = {
            f"loss_{stage}": losses,
            "optimizer": {name: entry[name] for name in ("learning_rate", "gradient_norm")},
            "throughput": {"images_per_s": entry["images_per_s"]},
            **{f"{name}_by_scale": values for name, values in scale_metrics.items()},
        }
        self.log.write(entry | scale_metrics, curves)

        summary = ", ".join(f"{name} {value:.3f}" for name, value in losses.items())
        steps = task.steps[stage]
        rate = means.num_steps / seconds
        self.print_line(f"{stage} {step}/{steps}: {summary} ({rate:.1f} steps/s)")


def _read_networks(checkpoint: Path) -> dict[str, Any]:
    """Load a checkpoint's weights and optimizer states. Raises ConfigError if that fails."""
    try:
        networks: dict[str, Any] = read_weights(checkpoint / _NETWORKS)
    except ConfigError as error:
        check_torch_file(checkpoint, checkpoint / _NETWORKS)
        raise unreadable_checkpoint(checkpoint, error) from None
    return networks


def warm_cosine(peak: float, warmup_steps: int, step: int, steps: int) -> float:
    """Return the learning rate with a linear warm-up and a cosine decay to 2% of ``peak``.

    Args:
        peak: The learning rate before warm-up and decay are applied.
        warmup_steps: The length of the warm-up.
        step: The current step, counted from 0.
        steps: The total number of steps, over which the cosine decays.
    """
    warmup_factor = min(1.0, (step + 1) / max(1, warmup_steps))
    decay_factor = 0.51 + 0.49 * math.cos(math.pi * step / steps)
    return peak * warmup_factor * decay_factor
