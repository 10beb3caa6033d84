"""Fit cost coefficients in seconds to measured step times, so that packs balance real time.

    fitted = fit_coefficients(num_tokens, num_loss, num_pairs, step_s)
    write_calibration("workspace/calibration.json", Calibration(fitted, shape, "cpu", ...))

The model of a step is ``a tokens + b pairs + c positions with a target + d``, with a, b, c, d >= 0.
"""

import json
import math
import os
from dataclasses import dataclass
from itertools import combinations
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.config import as_dict, build
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.packing.cost import Coefficients, ModelShape

FORMAT = "nextscale calibration 1"
UNIT = "s"
MAX_CONDITION = 300.0  # a time that is 1% off may change a coefficient by a factor of 3


@dataclass(frozen=True)
class FittedCoefficients:
    """Coefficients in seconds, and the quality of the fit."""

    coefficients: Coefficients
    num_packs: int  # number of measured packs
    residual: float  # median of |fitted - measured| / measured
    condition: float  # condition number of the normalised counts; 1 is best

    def __post_init__(self) -> None:
        found = self.coefficients
        values = (found.per_token, found.per_pair, found.per_loss, found.per_pack)
        if found.unit != UNIT or not all(0 <= value < math.inf for value in values):
            raise ValueError(f"coefficients are {values} {found.unit}: use 0 or more seconds")
        if not found.per_token + found.per_pair > 0:
            raise ValueError("neither tokens nor pairs cost time: measure packs of other lengths")


@dataclass(frozen=True)
class Calibration:
    """A fit and what it was measured on. Without a date, so that equal fits give equal bytes."""

    fitted: FittedCoefficients
    model: ModelShape
    device: str  # name of the GPU, or "cpu"
    dtype: str
    num_threads: int  # CPU threads per rank
    num_ranks: int
    micro_batches: int  # packs per optimizer step and rank
    recompute: bool  # whether the backward pass recomputes the layers


def fit_coefficients(
    num_tokens: ArrayLike, num_loss: ArrayLike, num_pairs: ArrayLike, step_s: ArrayLike
) -> FittedCoefficients:
    """Return the non-negative coefficients with the least sum of squared relative errors.

    Each argument has one value per measured pack. Errors are relative, so that short and long packs
    have the same weight. Raises ValueError for impossible numbers, and for packs whose counts are
    too similar to separate the coefficients.
    """
    columns = [np.asarray(column, np.float64) for column in (num_tokens, num_pairs, num_loss)]
    time_s = np.asarray(step_s, np.float64)
    counts = np.stack([*columns, np.ones(len(time_s))], axis=1)
    if not ((counts >= 0).all() and (time_s > 0).all() and np.isfinite(time_s).all()):
        raise ValueError("counts must be 0 or more, and times positive")
    weighted = counts / time_s[:, None]
    norms = np.sqrt((weighted**2).sum(axis=0))
    if not norms.all() or len(time_s) < len(norms):
        raise ValueError(
            f"{len(time_s)} packs with {int(counts[:, 2].sum())} targets are too few: measure at "
            "least 4 packs, some with targets"
        )
    normalized = weighted / norms
    condition = float(np.linalg.cond(normalized))
    if not condition < MAX_CONDITION:
        raise ValueError(
            f"tokens, pairs and targets of the {len(time_s)} packs are nearly proportional "
            f"(condition {condition:.3g}): measure packs with more varied lengths and documents"
        )
    values = _solve_non_negative(normalized) / norms
    residual = float(np.median(np.abs(weighted @ values - 1)))
    per_token, per_pair, per_loss, per_pack = values.tolist()
    coefficients = Coefficients(per_token, per_pair, per_loss, per_pack, UNIT)
    return FittedCoefficients(coefficients, len(time_s), residual, condition)


def _solve_non_negative(matrix: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the x >= 0 that minimises the distance of ``matrix @ x`` from 1.

    Every unknown is positive or 0, so the solution is the best least-squares fit of all subsets of
    the four columns that has no negative coefficient.
    """
    num_columns = matrix.shape[1]
    best, min_error = np.zeros(num_columns), math.inf
    for size in range(1, num_columns + 1):
        for subset in combinations(range(num_columns), size):
            columns = matrix[:, subset]
            x, *_ = np.linalg.lstsq(columns, np.ones(len(columns)), rcond=None)
            error = float(((columns @ x - 1) ** 2).sum())
            if (x >= 0).all() and error < min_error:
                best, min_error = np.zeros(num_columns), error
                best[list(subset)] = x
    return best


def write_calibration(path: str, calibration: Calibration) -> None:
    """Write the JSON file ``path`` (local or ``s3://``) atomically."""
    folder, name = os.path.split(path)
    Storage(folder or ".").write_json(name, {"format": FORMAT, **as_dict(calibration)})


def read_calibration(path: str) -> Coefficients:
    """Return the coefficients of a file of `write_calibration`, in seconds. Raises ConfigError."""
    folder, name = os.path.split(path)
    storage = Storage(folder or ".")
    errors: tuple[type[Exception], ...] = (ValueError, *client_errors(storage.root))
    try:
        tree: Any = json.loads(storage.read(name))
    except FileNotFoundError:
        raise ConfigError(
            f"calibration {path} does not exist: run `nextscale packs calibrate`"
        ) from None
    except errors as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"calibration {path} is not readable: {reason}") from None
    if not isinstance(tree, dict) or tree.pop("format", None) != FORMAT:
        raise ConfigError(
            f"{path} is not a calibration file: use a file written by `nextscale packs calibrate`"
        )
    try:
        return build(Calibration, tree).fitted.coefficients
    except ConfigError as error:
        raise ConfigError(f"calibration {path} is damaged ({error}): calibrate again") from None
