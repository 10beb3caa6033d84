"""Collect what the workers of a Ray dataset find out about its rows, and report it in the driver.

A recipe inspects its first samples before it starts. A lazy dataset would run its earlier stages
twice for that, so its workers inspect the rows that pass through them. One block proves nothing:
a problem only counts if no other block has passed the same check.

The results travel through the key-value store of Ray's head, which needs no further process. A
callback of Ray Data's executor reads them, so it does not matter how the dataset is consumed.
"""

import json
import logging
import time
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import ray
from ray.data import DataContext
from ray.data._internal.execution.execution_callback import ExecutionCallback
from ray.experimental import internal_kv

from nextscale.infra.errors import ConfigError

if TYPE_CHECKING:
    from ray.data import Dataset

logger = logging.getLogger(__name__)

POLL_S = 60.0  # A long job warns after this time, so that the user can interrupt it.
_PASSED = b"/passed"
_FAILED = b"/failed"


class CheckResult(NamedTuple):
    """The result of one check for some rows."""

    check: str  # The name of the check.
    problem: str | None  # The message with its fix, or None if these rows pass.
    is_refused: bool = False  # Whether `write_packs` refuses the problem. Otherwise, it warns.


class Reporter:
    """Sends the results of one stage to the driver. Each task has its own copy."""

    def __init__(self) -> None:
        self._stage_id = uuid.uuid4().hex
        self._sent: set[bytes] = set()

    def send(self, results: Iterable[CheckResult]) -> None:
        """Store each distinct result of a check once. Without a `watch_rows`, log the problems."""
        watchers = _find_watchers(DataContext.get_current())
        prefix = watchers[0].prefix if watchers else ""
        for result in results:
            outcome = _FAILED if result.problem else _PASSED
            key = f"{prefix}{self._stage_id}/{result.check}".encode() + outcome
            if key in self._sent:
                continue
            self._sent.add(key)
            if watchers:
                internal_kv._internal_kv_put(key, json.dumps(result), overwrite=False)
            elif result.problem:
                logger.warning(f"warning: {result.problem}")


class _Watcher(ExecutionCallback):
    """Logs the problems of one execution. Ray creates it without arguments, from a subclass."""

    prefix: ClassVar[str]  # The start of the keys of the results.
    reports_at_end: ClassVar[bool]

    def __init__(self) -> None:
        self._polled_s = time.monotonic()
        self._logged: set[str] = set()

    def on_execution_step(self, executor: Any) -> None:
        if time.monotonic() - self._polled_s > POLL_S:
            self._polled_s = time.monotonic()
            self._log(_read_problems(self.prefix))

    def after_execution_succeeds(self, executor: Any) -> None:
        if self.reports_at_end:
            self._log(_take_problems(self.prefix))

    def after_execution_fails(self, executor: Any, error: Exception) -> None:
        self._log(_take_problems(self.prefix))

    def _log(self, problems: Iterable[CheckResult]) -> None:
        for result in problems:
            if result.check not in self._logged:
                self._logged.add(result.check)
                logger.warning(f"warning: {result.problem}")


def watch_rows(dataset: "Dataset", *, reports_at_end: bool = True) -> str:
    """Let each execution of a dataset, and of those derived from it, log its problems.

    Returns the prefix of the keys. It is new, so that late tasks of earlier executions are ignored.
    """
    prefix = f"nextscale/results/{uuid.uuid4().hex}/"
    watcher = type("Watcher", (_Watcher,), {"prefix": prefix, "reports_at_end": reports_at_end})
    context = dataset.context
    earlier = _find_watchers(context)
    others = [item for item in context.custom_execution_callback_classes if item not in earlier]
    context.custom_execution_callback_classes = [*others, watcher]
    return prefix


@contextmanager
def refuse_problems(dataset: "Dataset") -> Iterator[None]:
    """After the block has run all of a dataset, raise ConfigError for a problem, or log it."""
    prefix = watch_rows(dataset, reports_at_end=False)
    try:
        yield
    finally:
        problems = _take_problems(prefix)
        watch_rows(dataset)  # The datasets from which this one is derived share its context.
    for result in problems:
        if result.is_refused:
            raise ConfigError(result.problem)
        logger.warning(f"warning: {result.problem}")


def _find_watchers(context: DataContext) -> list[type[_Watcher]]:
    classes = context.custom_execution_callback_classes
    return [class_ for class_ in classes if issubclass(class_, _Watcher)]


def _read_problems(prefix: str) -> list[CheckResult]:
    """Return one result for each check that all inspected rows of some stage have failed."""
    keys = set(internal_kv._internal_kv_list(prefix))
    problems = {}
    for key in sorted(keys):
        if key.endswith(_FAILED) and key.removesuffix(_FAILED) + _PASSED not in keys:
            value = internal_kv._internal_kv_get(key)
            if value is not None:  # Another execution of the dataset may have ended meanwhile.
                result = CheckResult(*json.loads(value))
                problems[result.check] = result
    return list(problems.values())


def _take_problems(prefix: str) -> list[CheckResult]:
    """Return `_read_problems`, and delete all results."""
    if not ray.is_initialized():  # An iterator may outlive its session.
        return []
    problems = _read_problems(prefix)
    internal_kv._internal_kv_del(prefix, del_by_prefix=True)
    return problems
