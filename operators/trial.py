"""Run a user's network twice on the first rows of each process, and compare the results.

Dropout, weights that were not loaded and random crops raise no exception. Their scores look
plausible, but differ between workers and runs.
"""

import copy
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import PluginError
from nextscale.infra.networks.memory import release_models

TRIAL_ROWS = 8
# Some kernels of GPUs add their numbers in a varying order, which changes the last digits.
RELATIVE_TOLERANCE = 1e-3
ABSOLUTE_TOLERANCE = 1e-5

_num_tried: Counter[Hashable] = Counter()  # The rows of each step that have passed in this process.


def try_step(
    name: str,
    step: Hashable,
    batch: pa.Table,
    inputs: Sequence[Any] | None,
    compute: Callable[[pa.Table, Any], Sequence[Any]],
) -> None:
    """Compute some rows of a batch twice, until `TRIAL_ROWS` rows have passed.

    Args:
        name: The operator's name for the message.
        step: Identifies the operator, its parameters and its method.
        batch: The rows that are about to be computed.
        inputs: The result of the operator's previous step for each row, if there is one.
        compute: Returns one result for each of some rows, given their ``inputs``.

    Raises:
        PluginError: A row gets two different results.
    """
    num_missing = TRIAL_ROWS - _num_tried[step]
    if num_missing <= 0:
        return
    errors = batch["error"].to_pylist() if "error" in batch.column_names else [None] * len(batch)
    rows = [row for row, error in enumerate(errors) if error is None][:num_missing]
    if not rows:
        return

    def compute_rows(numbers: list[int]) -> Sequence[Any]:
        # The code may change its inputs in place.
        values = inputs and copy.deepcopy([inputs[row] for row in numbers])
        return compute(batch.take(numbers), values)

    first = compute_rows(rows)
    if not _num_tried[step]:
        release_models()  # Weights that `load` leaves random only differ after another load.
    # With another neighbour, a batch norm in training mode gives other results too.
    num_compared = max(1, len(rows) - 1)
    second = compute_rows([*rows[:num_compared], rows[0]][: len(rows)])
    if not all(map(_are_close, first[:num_compared], second, strict=False)):
        raise PluginError(
            f"operator {name} gives two different results for one row: call eval() on each "
            "network, load all of its weights, and use neither random numbers nor other rows"
        )
    _num_tried[step] += len(rows)


def _are_close(first: Any, second: Any) -> bool:
    """Return whether two nested results are nearly equal. Unknown objects are not compared."""
    if isinstance(first, Mapping) and isinstance(second, Mapping):
        return _are_close([*first.items()], [*second.items()])
    if isinstance(first, list | tuple) and isinstance(second, list | tuple):
        return len(first) == len(second) and all(map(_are_close, first, second, strict=True))
    if first is None or second is None:
        return first is second

    left, right = map(_to_array, (first, second))
    if left.shape != right.shape:
        return False
    if left.dtype.kind == right.dtype.kind == "f":
        return np.allclose(left, right, RELATIVE_TOLERANCE, ABSOLUTE_TOLERANCE, equal_nan=True)
    return left.dtype == object or np.array_equal(left, right)


def _to_array(value: Any) -> np.ndarray[Any, Any]:
    is_tensor = hasattr(value, "detach")
    return np.asarray(value.detach().float().cpu() if is_tensor else value)
