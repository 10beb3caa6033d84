"""Ask for confirmation before recomputing results that cost GPU time, money or many downloads.

The reason may be a changed recipe, or an upgrade that has changed an operator.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from nextscale.infra.errors import ConfirmationError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, describe, run_of, runs_of
from nextscale.operators.vlm.endpoint import Endpoint
from nextscale.operators.web.download_images import DownloadImages
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.progress import clock
from nextscale.pipelines.engine.status import Comparison

# Work up to these limits is recomputed without asking.
MAX_GPU_S = 300.0
MAX_REQUESTS = 100
_ONLY_FOR_CHECKS = ("caption_encoder", "min_match", "language", "min_characters", "max_characters")
# New parameters for these tables may change every row of the tables downstream.
CONTENT = (Tables.CUTS, Tables.SHOTS, Tables.FRAMES, Tables.CAPTIONS, Tables.DOCUMENTS)


def protect_results(storage: Storage, outdated: Sequence[Comparison]) -> None:
    """Raise ConfirmationError if the run would repeat many requests or much GPU time.

    Args:
        storage: The workspace, which records what earlier runs have cost.
        outdated: The outdated tables in pipeline order, each with its stored record.
    """
    changed = [comparison.table.table for comparison in outdated if comparison.has_new_parameters]
    # The rows of these tables may all change, which invalidates everything computed from them.
    invalidated = {table for table in changed if parse_table(table).kind in CONTENT}
    invalidated |= {comparison.table.table for comparison in outdated if _has_new_keys(comparison)}

    gpu_s = 0.0
    repeated_work: list[str] = []
    for comparison in outdated:
        table = comparison.table
        record = comparison.record
        # `waits_for` names the table's outdated inputs.
        has_new_inputs = any(name in invalidated for name in comparison.waits_for)
        if has_new_inputs:
            invalidated.add(table.table)
        if record is None or not isinstance(table, PhaseSpec):
            continue
        if comparison.has_new_parameters or has_new_inputs:
            repeated_work += _describe_repeated_requests(
                storage, table, record, has_new_inputs=has_new_inputs
            )
            # The cost is estimated from all earlier runs with the stored table's settings.
            runs = (run for _, run in runs_of(storage, table.table))
            gpu_s += sum(run.get("gpu_s", 0) for run in runs if run["row_spec"] == record.row_spec)

    if gpu_s > MAX_GPU_S:
        repeated_work.append(f"up to {clock(gpu_s)} hours of GPU time")
    if repeated_work:
        raise ConfirmationError(
            f"the parameters or operators of {', '.join(changed)} have changed, so the run would "
            f"repeat {' and '.join(repeated_work)}"
        )


def _has_new_keys(comparison: Comparison) -> bool:
    """Return whether a source's ``key_column`` has changed, which gives all samples new ids."""
    if comparison.record is None or not isinstance(comparison.table, PhaseSpec):
        return False
    stored = comparison.record.metadata.get("key_column")
    return stored != comparison.table.metadata.get("key_column", stored)


def _describe_repeated_requests(
    storage: Storage, phase: PhaseSpec, record: TableRecord, *, has_new_inputs: bool
) -> Iterator[str]:
    """Describe the downloads and model requests that recomputing a table would repeat.

    Nothing is yielded if the stored table ``record`` has at most `MAX_REQUESTS` rows.
    """
    run = run_of(storage, record)
    if run is None or record.num_rows <= MAX_REQUESTS:
        return

    old_configs = {operator["class"]: operator for operator in run["config"]["operators"]}
    for operator in phase.operators:
        old_config = old_configs.get(type(operator).__name__)
        # Nothing is repeated if the operator is new, or did not call a model before.
        if old_config is None or old_config.get("engine") in ("given", "none"):
            continue
        if isinstance(operator, DownloadImages):
            yield f"the downloads of {record.num_rows:,} samples"
        # If neither the inputs nor this operator have changed, its stored answers are reused.
        elif isinstance(operator, Endpoint) and (
            has_new_inputs or _changes_questions(old_config, describe(operator))
        ):
            yield f"{record.num_rows:,} answers of a model"


def _changes_questions(old: Any, new: Any, name: str = "") -> bool:
    """Return whether new settings of an operator need new answers instead of the stored ones.

    ``old`` and ``new`` are results of `describe`, or their values for the parameter ``name``.
    """
    if name in _ONLY_FOR_CHECKS:
        return False
    if name == "max_tokens":  # A higher limit only repeats the answers that were truncated.
        return old is None or new is None or bool(new < old)
    if isinstance(old, dict) and isinstance(new, dict):
        return any(_changes_questions(old.get(key), new.get(key), key) for key in {*old, *new})
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return any(map(_changes_questions, old, new))
    return bool(old != new)
