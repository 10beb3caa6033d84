"""Fit cost coefficients in seconds to measured step times, so that packs balance real time.

    fitted = fit_coefficients(counts, step_s, shape)
    write_calibration("workspace/calibration.json", Calibration(fitted, shape, "cpu", ...))

A step's time is modelled as ``a * layers + b * pairs + c * heads + d``, with a, b, c, d >= 0.
`layers` counts the tokens, and `heads` the text targets. Image cells and code targets are added in
proportion to their FLOPs, because a dataset's packs rarely vary enough to fit them separately.
"""

import json
import math
import os
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import combinations
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.config import as_dict, build
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.packing.cost import Coefficients, ModelShape, cost_terms, flop_coefficients

FORMAT = "nextscale calibration 2"
UNIT = "s"
# At this limit, a time that is 1% off may change a coefficient by a factor of 3.
MAX_CONDITION = 300.0


@dataclass(frozen=True)
class FittedCoefficients:
    """Coefficients in seconds, and the quality of the fit."""

    coefficients: Coefficients
    num_packs: int  # Number of measured packs.
    residual: float  # Median relative error, |fitted - measured| / measured.
    condition: float  # Condition number of the normalised counts. The best value is 1.

    def __post_init__(self) -> None:
        fitted = self.coefficients
        values = (*fitted.per_term.values(), fitted.per_pack)
        if fitted.unit != UNIT or not all(0 <= value < math.inf for value in values):
            raise ValueError(f"coefficients are {values} {fitted.unit}: use 0 or more seconds")
        if not fitted.per_token + fitted.per_pair > 0:
            raise ValueError(
                "neither tokens nor pairs cost time, so noise hides their cost: measure on an idle "
                "machine, with more --repeats or with longer packs"
            )


@dataclass(frozen=True)
class Calibration:
    """A fit and the setup that was measured. It has no date, so equal fits give equal bytes."""

    fitted: FittedCoefficients
    model: ModelShape
    device: str  # Name of the GPU, or "cpu".
    dtype: str
    num_threads: int  # CPU threads per rank.
    num_ranks: int
    micro_batches: int  # Packs per optimizer step and rank.
    recompute: bool  # Whether the backward pass recomputes the layers.


def fit_coefficients(
    counts: Iterable[ArrayLike], step_s: ArrayLike, shape: ModelShape
) -> FittedCoefficients:
    """Return the non-negative coefficients with the least sum of squared relative errors.

    Errors are relative, so that short and long packs have the same weight.

    Args:
        counts: For each field of `Counts`, an array with a value per measured pack.
        step_s: The measured time of each pack, in seconds.
        shape: The measured model.

    Raises:
        ValueError: A number is impossible, or the packs are too few or too similar to separate the
            coefficients.
    """
    terms = cost_terms(counts)
    time_s = np.asarray(step_s, np.float64)
    has_valid_counts = all((values >= 0).all() for values in terms.values())
    if not (has_valid_counts and (time_s > 0).all() and np.isfinite(time_s).all()):
        raise ValueError("counts must be 0 or more, and times positive")

    flops = flop_coefficients(shape)
    tokens_per_cell = flops.per_cell / flops.per_token
    text_targets_per_code = flops.per_code_target / flops.per_loss
    layers = terms["token"] + tokens_per_cell * terms["image cell"]
    heads = terms["text target"] + text_targets_per_code * terms["code target"]
    work = np.stack([layers, terms["pair"], heads, np.ones(len(time_s))], axis=1)

    # After dividing each row by its time, a perfect fit predicts 1 for every pack.
    weighted = work / time_s[:, None]
    norms = np.sqrt((weighted**2).sum(axis=0))
    if not norms.all() or len(time_s) < len(norms):
        num_targets = int((terms["text target"] + terms["code target"]).sum())
        raise ValueError(
            f"{len(time_s)} packs with {num_targets} targets are too few: measure at "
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
    coefficients = Coefficients(
        per_token,
        per_pair,
        per_loss,
        per_pack,
        UNIT,
        per_cell=tokens_per_cell * per_token,
        per_code_target=text_targets_per_code * per_loss,
    )
    return FittedCoefficients(coefficients, len(time_s), residual, condition)


def _solve_non_negative(matrix: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the x >= 0 that minimises the distance of ``matrix @ x`` from 1.

    Every unknown is either positive or 0. With only four columns, we can fit each subset of them
    by least squares, and take the best fit that has no negative coefficient.
    """
    num_columns = matrix.shape[1]
    best = np.zeros(num_columns)
    min_error = math.inf
    for size in range(1, num_columns + 1):
        for subset in combinations(range(num_columns), size):
            columns = matrix[:, subset]
            solution, *_ = np.linalg.lstsq(columns, np.ones(len(columns)), rcond=None)
            error = float(((columns @ solution - 1) ** 2).sum())
            if (solution >= 0).all() and error < min_error:
                best = np.zeros(num_columns)
                min_error = error
                best[list(subset)] = solution
    return best


def write_calibration(path: str, calibration: Calibration) -> None:
    """Write the JSON file ``path`` (local or ``s3://``) atomically."""
    folder, name = os.path.split(path)
    Storage(folder or ".").write_json(name, {"format": FORMAT, **as_dict(calibration)})


def read_calibration(path: str) -> Coefficients:
    """Return the coefficients, in seconds, from a file that `write_calibration` wrote.

    Raises:
        ConfigError: The file is missing, unreadable or not a valid calibration.
    """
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
