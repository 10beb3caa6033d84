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
    checksum,
    damaged_checkpoint,
    list_checkpoints,
    read_state,
    save_checkpoint,
    verify_checksums,
    watch_sigterm,
)
from nextscale.infra.training.distributed import Ranks
from nextscale.infra.training.log import LogEntry, TrainingLog
from nextscale.infra.training.trackers import Sample
from nextscale.tokenize_offline.training.batches import prefetch
from nextscale.tokenize_offline.training.stages import Log

_NETWORKS = "networks.pt"  # weights in float32 and optimizer states


class RunRecipe(Protocol):
    """What the loop reads from a recipe."""

    @property
    def folder(self) -> Path: ...  # for checkpoints

    @property
    def log_every(self) -> int: ...  # steps

    @property
    def read_ahead(self) -> int: ...  # threads that create batches

    def is_save_step(self, stage: str, step: int) -> bool: ...


class Task(Protocol):
    """What is trained: networks, batches and losses. A batch has ``to(device)`` and a length."""

    @property
    def ranks(self) -> Ranks: ...

    @property
    def steps(self) -> Mapping[str, int]: ...  # of each stage, in order

    @property
    def passes(self) -> int: ...  # per step and process

    @property
    def network(self) -> nn.Module:
        """The result of the training."""
        ...

    def prepare(self, stage: str) -> None:
        """Prepare the networks for the first step of the stage."""

    def parameter_groups(self, stage: str) -> list[dict[str, Any]]:
        """Return the weights to train. The ``scale`` of a group is a factor of the rate."""
        ...

    def learning_rate(self, stage: str, step: int) -> float:
        """Return the rate of a 0-based step, usually by `warm_cosine`."""
        ...

    def batch(self, stage: str, step: int, part: int) -> Any:
        """Create one part of the step's batch. Threads call this."""

    def losses(self, stage: str, batch: Any) -> dict[str, Tensor]:
        """Return the losses of one pass, whose sum is minimized."""
        ...

    def after_update(self, stage: str, step: int, batch: Any) -> None:
        """Called after the weights have changed, with the last batch; the first step is 1."""

    def on_step(self, stage: str, step: int) -> None:
        """Called on every rank after every step, when it is logged and saved."""

    def samples(self, stage: str, step: int) -> Mapping[str, Sample]:
        """Return images for the log by their tags, if any are due. The first rank calls this."""
        ...

    def log_values(self, stage: str) -> dict[str, Any]:
        """Return lists of values by scale since the last call. Every rank calls this."""
        ...

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, stage: str, state: Mapping[str, Any]) -> None: ...


class StepMeans:
    """Values since the last report. They stay on the device, so that no step waits for them."""

    def __init__(self) -> None:
        self.start = time.monotonic()
        self.num_steps = self.num_images = 0  # images of all ranks
        self._values: dict[str, list[Tensor]] = {}

    def add(self, values: Mapping[str, Tensor]) -> None:
        """Add scalars by name. Some names do not occur in every step."""
        for name, value in values.items():
            self._values.setdefault(name, []).append(value.detach().double())

    def over_ranks(self, ranks: Ranks) -> dict[str, float]:
        """Return the mean of every name over its values and the ranks."""
        means = torch.stack([torch.stack(values).mean() for values in self._values.values()])
        return dict(zip(self._values, ranks.all_reduce_mean(means).tolist(), strict=True))


class Loop:
    """All training stages of a task."""

    def __init__(self, recipe: RunRecipe, task: Task, log: TrainingLog, say: Log) -> None:
        self.recipe, self.task, self.log, self.say = recipe, task, log, say
        self.ranks = task.ranks
        self._checkpoints = recipe.folder / "checkpoints"
        self._start, self._seconds_before = time.monotonic(), 0.0

    @property
    def seconds(self) -> float:
        """Training time in seconds, without the time between a stop and the resume."""
        return self._seconds_before + time.monotonic() - self._start

    def train(self, settings: Mapping[str, Any]) -> nn.Module:
        """Train all stages, or resume from the newest checkpoint in the recipe's folder.

        Raises ConfigError for a checkpoint with other ``settings`` or wrong checksums, and if a
        loss is not finite.
        """
        self._settings, stages = settings, list(self.task.steps)
        checkpoint = next(reversed(list_checkpoints(self._checkpoints)), None)
        with self.ranks.raise_on_all_ranks():
            state = read_state(checkpoint, settings) if checkpoint else None
            networks = _read_networks(checkpoint) if checkpoint else None
        stage, step = (state["stage"], state["step"]) if state else (stages[0], 0)
        self.log.start(self._run_step(stage, step), self._step_of)
        if state:
            self._seconds_before = state["seconds"]
            self.say(f"resuming after step {step} of {stage}")
        for name in stages[stages.index(stage) :]:
            self._optimizer = self._begin(name, networks)
            if checkpoint and state and networks:
                with self.ranks.raise_on_all_ranks():
                    verify_checksums(checkpoint, state.get("checksums", {}), self._checksums())
            networks = None  # free its memory, which is large
            self._stage(name, step)
            step = 0
        return self.task.network.requires_grad_(False).eval()

    def _run_step(self, stage: str, step: int) -> int:
        """Return the number of a step from the start of the first stage."""
        steps = self.task.steps
        return sum(list(steps.values())[: list(steps).index(stage)]) + step

    def _step_of(self, entry: LogEntry) -> int:
        return self._run_step(entry["stage"], int(entry["step"]))

    def _begin(self, stage: str, networks: Mapping[str, Any] | None) -> torch.optim.Optimizer:
        """Prepare the stage, or restore it; return its optimizer."""
        if networks is None:
            self.task.prepare(stage)
        else:
            self.task.load_state_dict(stage, networks["networks"])
        groups = self.task.parameter_groups(stage)
        optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.98), weight_decay=0.0)
        if networks is not None:
            optimizer.load_state_dict(networks["optimizer"])
        return optimizer

    def _stage(self, stage: str, start: int) -> None:
        recipe, steps = self.recipe, self.task.steps[stage]
        if start:  # the run may have been killed between the checkpoint and this call
            self.task.on_step(stage, start)
        self.ranks.barrier()  # some may prepare the stage for longer
        means, batches = StepMeans(), self._batches(stage, start, steps)
        with closing(batches), watch_sigterm() as has_signal:
            for step in range(start, steps):
                self.ranks.watch(f"a step of {stage}")
                self._step(stage, step, batches, means)
                taken, stop = step + 1, self.ranks.all_reduce_max(int(has_signal())) > 0
                save = stop or taken == steps or recipe.is_save_step(stage, taken)
                report = save or taken % recipe.log_every == 0
                if report:
                    self._report(stage, taken, means)
                if self.ranks.is_first:  # before the checkpoint, so that no resume repeats them
                    self.log.track(self._run_step(stage, taken), self.task.samples(stage, taken))
                if save:
                    self._save(stage, taken)
                self.task.on_step(stage, taken)
                if stop:
                    raise KeyboardInterrupt
                if report:
                    means = StepMeans()  # after `on_step`, whose time does not count
        self.ranks.watch(None)

    def _checksums(self) -> dict[str, int]:
        return {name: checksum(values) for name, values in self.task.network.state_dict().items()}

    def _save(self, stage: str, step: int) -> None:
        self.ranks.watch("a checkpoint")
        state = {"settings": self._settings, "stage": stage, "step": step, "seconds": self.seconds}
        networks = self.task.state_dict()
        state["checksums"] = self._checksums()

        def write_networks(folder: Path) -> None:
            if self.ranks.is_first:
                stored = {"networks": networks, "optimizer": self._optimizer.state_dict()}
                torch.save(stored, folder / _NETWORKS)

        number = self._run_step(stage, step)
        save_checkpoint(self._checkpoints, number, state, write_networks, self.ranks)

    def _step(self, stage: str, step: int, batches: Iterator[Any], means: StepMeans) -> None:
        task, optimizer = self.task, self._optimizer
        rate = task.learning_rate(stage, step)
        for group in optimizer.param_groups:
            group["lr"] = rate * group["scale"]
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
        for _ in range(task.passes):
            batch = next(batches).to(self.ranks.device)
            losses = task.losses(stage, batch)
            torch.autograd.backward(torch.stack(list(losses.values())).sum() / task.passes)
            means.add(losses)
            means.num_images += len(batch) * self.ranks.size
        self.ranks.average_gradients(parameters)
        means.add({"gradient_norm": torch.nn.utils.clip_grad_norm_(parameters, 1.0)})
        means.num_steps += 1
        optimizer.step()
        optimizer.zero_grad()
        task.after_update(stage, step + 1, batch)

    def _batches(self, stage: str, start: int, stop: int) -> Generator[Any, None, None]:
        """Yield the batches of this process. Threads read them ahead."""
        ranks, passes = self.ranks, self.task.passes

        def make(number: int) -> Any:
            step, turn = divmod(number, passes)
            return self.task.batch(stage, step, turn * ranks.size + ranks.rank)

        yield from prefetch(make, start * passes, stop * passes, self.recipe.read_ahead)

    def _report(self, stage: str, step: int, means: StepMeans) -> None:
        """Log the steps since the last report, and print a summary.

        Raises ConfigError if a loss is not finite.
        """
        ranks, recipe, task = self.ranks, self.recipe, self.task
        seconds = time.monotonic() - means.start
        losses = means.over_ranks(ranks)
        if not all(map(math.isfinite, losses.values())):
            raise ConfigError(
                f"the losses of {stage} are not finite at step {step}: lower "
                f"learning.learning_rate and remove {recipe.folder}"
            )
        others = task.log_values(stage)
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
            **{f"{name}_by_scale": values for name, values in others.items()},
        }
        self.log.write(entry | others, curves)
        summary = ", ".join(f"{name} {value:.3f}" for name, value in losses.items())
        steps = task.steps[stage]
        rate = means.num_steps / seconds
        self.say(f"{stage} {step}/{steps}: {summary} ({rate:.1f} steps/s)")


def _read_networks(checkpoint: Path) -> dict[str, Any]:
    try:
        networks: dict[str, Any] = read_weights(checkpoint / _NETWORKS)
    except ConfigError as error:
        raise damaged_checkpoint(checkpoint, f"{_NETWORKS}: {error}") from None
    return networks


def warm_cosine(peak: float, warmup_steps: int, step: int, steps: int) -> float:
    """Return the rate of a 0-based step: linear warm-up times a cosine from 1 to 0.02."""
    warm = min(1.0, (step + 1) / max(1, warmup_steps))
    return peak * warm * (0.51 + 0.49 * math.cos(math.pi * step / steps))
