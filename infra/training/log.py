"""The log of a training run, which only the first rank writes.

When a run resumes, all entries after its checkpoint are removed.

OUTPUT/log.jsonl        one JSON object per line, for programs
OUTPUT/tensorboard/     the same values as curves, and samples
OUTPUT/wandb/           the files of Weights & Biases, if the settings have a ``wandb_project``
"""

import json
import logging
import os
import shlex
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.trackers import Sample, TensorBoard, WeightsAndBiases, check_wandb
from nextscale.infra.user_errors import require_packages

if TYPE_CHECKING:  # Reading a log does not need PyTorch.
    from nextscale.infra.training.distributed import Ranks

logger = logging.getLogger(__name__)

LOG = "log.jsonl"
LogEntry = Mapping[str, Any]
Curves = Mapping[str, Any]
"""Numbers by name in groups, as in {"loss": {"text": 2.5}}. A list has a number for each scale.

Values that are None are left out.
"""


class LogSettings(Protocol):
    """The dataclass with the settings of a training."""

    @property
    def wandb_project(self) -> str | None: ...


class TrainingLog:
    """A run's log file and experiment trackers. Only the first rank writes to them."""

    def __init__(self, output: Path, settings: LogSettings, ranks: "Ranks") -> None:
        """Set up the log on every rank. Raises ConfigError if Weights & Biases cannot be used."""
        self.path = output / LOG
        self._settings = settings
        self._ranks = ranks
        # For an output in an object store, `open_output` sets its URL and a real upload function.
        self.output = str(output)
        self.upload: Callable[[], None] = lambda: None
        self._trackers: dict[str, TensorBoard | WeightsAndBiases] = {}

        require_packages("tensorboard")
        with ranks.raise_on_all_ranks():
            if ranks.is_first and settings.wandb_project:
                check_wandb(settings.wandb_project)

    def __enter__(self) -> "TrainingLog":
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        for name, tracker in list(self._trackers.items()):
            with self._tolerate_failure(name):
                tracker.close(has_failed=error_type is not None)

    def start(self, step: int, step_of: Callable[[LogEntry], int] = itemgetter("step")) -> None:
        """Remove the entries after a checkpoint, and open the trackers. All ranks must call this.

        Args:
            step: The step from which the run resumes, or 0 for a new run.
            step_of: Returns the step of a log entry, counted from the start of the whole run.

        Raises:
            ConfigError: If the file contains a line that is not an entry of this log.
        """
        self._step_of = step_of
        with self._ranks.raise_on_all_ranks():
            if self._ranks.is_first:
                truncate_log(self.path, lambda entry: step_of(entry) <= step)
        if not self._ranks.is_first:
            return

        output = self.path.parent
        logger.info(f"curves and samples: tensorboard --logdir {shlex.quote(self.output)}")
        with self._tolerate_failure("TensorBoard"):
            self._trackers["TensorBoard"] = TensorBoard(output, step)
        project = self._settings.wandb_project
        if project:
            settings = config.as_dict(self._settings)
            self._trackers["Weights & Biases"] = WeightsAndBiases(output, step, project, settings)

    def write(self, entry: LogEntry, curves: Curves) -> None:
        """Append ``entry`` to the file, and send ``curves`` to the trackers."""
        if self._ranks.is_first:
            append_entry(self.path, entry)
            self.track(self._step_of(entry), dict(_flatten(curves)))

    def track(self, step: int, values: Mapping[str, float | Sample]) -> None:
        """Send numbers, images and texts to the trackers. The keys of ``values`` are their tags."""
        if not values:
            return
        for name, tracker in list(self._trackers.items()):
            with self._tolerate_failure(name):
                tracker.write(step, values)

    @contextmanager
    def _tolerate_failure(self, name: str) -> Iterator[None]:
        """If the block fails, warn and disable the tracker ``name``, so that training continues."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - A failing chart must not end a long run.
            logger.warning(
                f"warning: {name} has failed ({error!r}), and receives nothing until the run is "
                f"resumed. All values are in {self.output}/{LOG}"
            )
            tracker = self._trackers.pop(name, None)
            if tracker:
                with suppress(Exception):
                    tracker.close(has_failed=True)


def _flatten(curves: Curves) -> Iterator[tuple[str, float]]:
    """Yield ("group/name", value) for each value but None. List items are named 01, 02, etc."""
    for group, values in curves.items():
        if not isinstance(values, Mapping):
            values = {f"{scale:02d}": value for scale, value in enumerate(values, start=1)}
        for name, value in values.items():
            if value is not None:
                yield f"{group}/{name}", float(value)


def append_entry(path: Path, entry: Mapping[str, Any]) -> None:
    """Append ``entry`` to a JSON Lines file."""
    with path.open("a", encoding="utf-8") as file:
        file.write(json.dumps(dict(entry)) + "\n")


def read_log(log: str) -> list[dict[str, Any]]:
    """Return the steps of a training log. Raises ConfigError if it is missing or invalid."""
    folder, name = os.path.split(log)
    try:
        text = Storage(folder or ".").read(name).decode("utf-8", "replace")
    except FileNotFoundError:
        raise ConfigError(f"training log {log} does not exist: check the path") from None

    steps = []
    for number, line in enumerate(text.splitlines(keepends=True), start=1):
        if not line.endswith("\n"):  # The trainer is still writing this line.
            continue
        try:
            step = json.loads(line)
        except ValueError:
            step = None
        if not isinstance(step, dict) or not isinstance(step.get("step"), int):
            raise ConfigError(
                f"training log {log}, line {number}: not a training step. Remove the line"
            )
        steps.append(step)
    return steps


def truncate_log(path: Path, is_done: Callable[[Mapping[str, Any]], bool]) -> None:
    """Atomically remove the log entries that a resumed run will write again.

    An incomplete last line, which a killed run can leave, is removed too.

    Args:
        path: The JSON Lines file. Nothing happens if it does not exist.
        is_done: Returns whether an entry is covered by the checkpoint, and therefore stays.

    Raises:
        ConfigError: If a line is not JSON, or makes ``is_done`` raise ValueError, TypeError or
            LookupError.
    """
    if not path.exists():
        return

    kept = []
    for number, line in enumerate(path.read_bytes().splitlines(keepends=True), start=1):
        if not line.endswith(b"\n"):
            continue
        try:
            if is_done(json.loads(line)):
                kept.append(line)
        except ValueError, TypeError, LookupError:
            raise ConfigError(
                f"{path}, line {number}: not an entry of this training log. Remove the line"
            ) from None

    temporary = path.with_name(f".{path.name}.writing")
    temporary.write_bytes(b"".join(kept))
    os.replace(temporary, path)
