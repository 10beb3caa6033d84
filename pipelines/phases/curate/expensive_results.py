"""Stop before a run computes results again that have cost GPU time, money or many downloads.

The reason may be a changed recipe, or an upgrade that has changed an operator.
"""

from collections.abc import Iterator, Sequence

from nextscale.infra.errors import ConfirmationError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, describe, run_of, runs_of
from nextscale.operators.vlm.chat_completions import Endpoint
from nextscale.operators.web.download_images import DownloadImages
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.progress import clock
from nextscale.pipelines.engine.status import Comparison

# Less is computed again without a question.
MAX_GPU_S = 300.0
MAX_REQUESTS = 100
# If their parameters change, all rows of the tables that are computed from them may change.
CONTENT = (Tables.SHOTS, Tables.FRAMES, Tables.CAPTIONS, Tables.DOCUMENTS)


def protect_results(storage: Storage, outdated: Sequence[Comparison]) -> None:
    """Raise ConfirmationError if updating these tables repeats expensive work."""
    changed = [comparison.table.table for comparison in outdated if comparison.has_new_parameters]
    new_content = {table for table in changed if parse_table(table).kind in CONTENT}
    new_content |= {comparison.table.table for comparison in outdated if _has_new_keys(comparison)}
    gpu_s, losses = 0.0, list[str]()
    for comparison in outdated:
        table, record = comparison.table, comparison.record
        has_new_inputs = not new_content.isdisjoint(comparison.waits_for)
        if has_new_inputs:
            new_content.add(table.table)
        if record is None or not isinstance(table, PhaseSpec):
            continue
        if comparison.has_new_parameters or has_new_inputs:
            losses += _requests(storage, table, record, has_new_inputs)
            runs = (run for _, run in runs_of(storage, table.table))
            gpu_s += sum(run["gpu_s"] for run in runs if run["row_spec"] == record.row_spec)
    if gpu_s > MAX_GPU_S:
        losses.append(f"up to {clock(gpu_s)} hours of GPU time")
    if losses:
        raise ConfirmationError(
            f"the parameters or operators of {', '.join(changed)} have changed, so the run would "
            f"repeat {' and '.join(losses)}"
        )


def _has_new_keys(comparison: Comparison) -> bool:
    """Return whether a source has another ``key_column``, which gives all samples new ids."""
    if comparison.record is None or not isinstance(comparison.table, PhaseSpec):
        return False
    stored = comparison.record.metadata.get("key_column")
    return stored != comparison.table.metadata.get("key_column", stored)


def _requests(
    storage: Storage, phase: PhaseSpec, record: TableRecord, has_new_inputs: bool
) -> Iterator[str]:
    """Yield the requests that a changed phase sends again, if they are many."""
    run = run_of(storage, record)
    if run is None or record.num_rows <= MAX_REQUESTS:
        return
    earlier = {operator["class"]: operator for operator in run["config"]["operators"]}
    for operator in phase.operators:
        old = earlier.get(type(operator).__name__)
        if old is None or old.get("engine") in ("given", "none"):
            continue
        if isinstance(operator, DownloadImages):
            yield f"the downloads of {record.num_rows:,} samples"
        # Otherwise, the answers are stored.
        elif isinstance(operator, Endpoint) and (has_new_inputs or old != describe(operator)):
            yield f"{record.num_rows:,} answers of a model"
