"""Measure the time of each operator, and charge it to the table whose columns it computes.

One pass over the media runs the operators of several tables (see `one_pass`). Each time therefore
names its *account*: the path with which the files of a table's unrecorded costs start.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import pyarrow as pa

from nextscale.operators.operator import Operator, is_custom, name_of

# `busy_s` is the elapsed time, and `device_s` is its part in the stage that may use a GPU.
SECONDS = ("cpu_s", "busy_s", "device_s")
TIMES_TYPE = pa.list_(
    pa.struct(
        [("account", pa.string()), ("operator", pa.string())]
        + [(name, pa.float64()) for name in SECONDS]
    )
)


class OperatorTimes:
    """Sums of `SECONDS`, by account and operator."""

    def __init__(self) -> None:
        self.seconds: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)

    def add_rows(self, rows: Iterable[Mapping[str, Any]]) -> None:
        """Add the result of another `to_rows`."""
        for row in rows:
            self.seconds[row["account"], row["operator"]].update(
                {name: row[name] for name in SECONDS}
            )

    def to_rows(self) -> list[dict[str, Any]]:
        """Return the sums as JSON values of the type `TIMES_TYPE`."""
        return [
            {"account": account, "operator": operator}
            | {name: float(sums[name]) for name in SECONDS}
            for (account, operator), sums in self.seconds.items()
        ]

    def total(self, name: str) -> float:
        """Return one of the `SECONDS`, summed over all operators."""
        return sum(sums[name] for sums in self.seconds.values())

    def take(self, account: str | None = None) -> "OperatorTimes":
        """Remove and return the sums of one account, or of all."""
        taken = OperatorTimes()
        for key in [key for key in self.seconds if account in (None, key[0])]:
            taken.seconds[key] = self.seconds.pop(key)
        return taken


MEASURED = OperatorTimes()
"""The times of this process that no unit has taken yet."""


@contextmanager
def measure(account: str, operator: Operator, *, is_on_device: bool = False) -> Iterator[None]:
    """Add the time of the block to an operator in `MEASURED`. CPU time covers all threads."""
    started_cpu_s = time.process_time()
    started_s = time.perf_counter()
    yield
    busy_s = time.perf_counter() - started_s
    seconds = {
        "cpu_s": time.process_time() - started_cpu_s,
        "busy_s": busy_s,
        "device_s": busy_s if is_on_device else 0.0,
    }
    MEASURED.seconds[account, _recipe_name(operator)].update(seconds)


def _recipe_name(operator: Operator) -> str:
    """Return an operator's name as recipes write it, such as ``clarity`` or ``my_lab:Faces``."""
    if is_custom(operator):
        return name_of(operator)
    if operator.wrapped is not None:
        return _recipe_name(operator.wrapped)
    return type(operator).__module__.rpartition(".")[2]
