"""What the driver sends to a worker, and what it gets back. Both are rows of Ray datasets."""

from typing import Any, TypedDict

import pyarrow as pa

from nextscale.infra.schema import ERROR_TYPE
from nextscale.infra.tables.accounting import USES
from nextscale.pipelines.engine.operator_times import TIMES_TYPE


class Unit(TypedDict):
    """Some hundred rows of one part, which are committed together."""

    number: int  # The unit's index in this run of the phase.
    source: int  # The index of its job. It is 0, except for `PhaseSpec.other_sources`.
    part: int
    start: int  # Its first row, among the part's rows to compute.
    num_rows: int  # This counts input rows. One source file may have thousands of samples.
    is_only: bool  # Whether it is the only unit of its part.
    batch_rows: int  # The batch size, which may be reduced after crashes.
    is_watched: bool  # Whether it has crashed before, so that each batch is tracked.


def new_unit(part: int, start: int, num_rows: int, batch_rows: int) -> Unit:
    """Return a unit of a job's own rows that has not run yet."""
    return Unit(
        number=0,
        source=0,
        part=part,
        start=start,
        num_rows=num_rows,
        is_only=False,
        batch_rows=batch_rows,
        is_watched=False,
    )


class BatchTimes(TypedDict):
    """What one batch of a unit has cost before the GPU's stage."""

    num_computed: int  # The other rows were reused.
    load_s: float
    operators_s: float


class Summary(Unit):
    """A unit that has returned. Its ``num_rows`` are those that were really loaded."""

    is_first: bool  # Whether it was its worker's first unit, which loads the models.
    is_postponed: bool  # Whether it was skipped for now, because its task has crashed.
    num_failed: int  # This includes the rows that were rejected, or that repeat a key.
    errors: list[dict[str, str]]  # The errors of the other failed rows.
    num_rejections: int  # The rows of `num_failed` with one of `REJECTIONS`.
    num_not_packed: int  # The rejections with one of `PACK_LIMITS`.
    num_reused_errors: int  # This many of the first `errors` were already stored.
    finished: bytes | None  # The pickled `FinishedPart`, if the unit `is_only`.
    batches: list[BatchTimes]
    device_s: float  # The seconds in the GPU's stage.
    waited_s: float  # The seconds that the GPU's worker was idle before this unit.
    write_s: float
    used: dict[str, float]  # The other resources, as listed in `USES`.
    operator_times: list[dict[str, Any]]  # See `OperatorTimes.to_rows`.


_ARROW_TYPES = {int: pa.int64(), bool: pa.bool_(), float: pa.float64()}
_BATCH_TYPE = pa.struct({name: _ARROW_TYPES[t] for name, t in BatchTimes.__annotations__.items()})
_NESTED_TYPES = {
    "errors": pa.list_(ERROR_TYPE),
    "finished": pa.binary(),
    "batches": pa.list_(_BATCH_TYPE),
    "used": pa.struct(dict.fromkeys(USES, pa.float64())),
    "operator_times": TIMES_TYPE,
}
_SUMMARY_SCHEMA = pa.schema(
    (name, _NESTED_TYPES[name] if name in _NESTED_TYPES else _ARROW_TYPES[type_])
    for name, type_ in Summary.__annotations__.items()
)


def to_block(summaries: list[Summary]) -> pa.Table:
    """Return summaries as a block of Ray Data, whose types do not depend on their values."""
    return pa.Table.from_pylist(summaries, _SUMMARY_SCHEMA)


def count_computed(summary: Summary) -> int:
    """Return how many rows of a unit the operators have computed."""
    return sum(batch["num_computed"] for batch in summary["batches"])
