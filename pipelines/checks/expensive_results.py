"""Ask for confirmation before a run recomputes results that cost GPU time or many downloads.

The reason may be a changed recipe, or an upgrade that has changed an operator. The answers of
models are counted later, just before each phase (see `replaced_results`).
"""

import logging
from collections.abc import Iterator, Sequence
from typing import Any

from nextscale.infra.errors import ConfirmationError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, describe, load_operators, runs_with_settings
from nextscale.operators.vlm.prompt import list_bundled
from nextscale.operators.web.download_images import DownloadImages
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.progress import clock
from nextscale.pipelines.engine.status import Comparison

logger = logging.getLogger(__name__)

# Work up to these limits is recomputed without asking.
MAX_GPU_S = 300.0
MAX_REQUESTS = 100
# New parameters for these tables may change every row of the tables downstream.
CONTENT = (Tables.CUTS, Tables.SHOTS, Tables.FRAMES, Tables.CAPTIONS, Tables.DOCUMENTS)


def protect_results(storage: Storage, outdated: Sequence[Comparison]) -> None:
    """Raise ConfirmationError if the run would repeat many downloads or much GPU time.

    Args:
        storage: The workspace, which records what earlier runs have cost.
        outdated: The outdated tables in pipeline order, each with its stored record.
    """
    changed = [comparison.table.table for comparison in outdated if comparison.has_new_parameters]
    # The rows of these tables may all change, which invalidates everything computed from them.
    invalidated = {table for table in changed if parse_table(table).kind in CONTENT}
    invalidated |= {comparison.table.table for comparison in outdated if _has_new_keys(comparison)}

    gpu_s = 0.0
    num_answers = 0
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
            gpu_s += count_gpu_s(storage, record)
            if record.num_rows > MAX_REQUESTS and _downloads_again(storage, table, record):
                repeated_work.append(f"the downloads of {record.num_rows:,} samples")
            if any(operator.asks_model for operator in table.operators):
                num_answers += record.num_rows

    if gpu_s > MAX_GPU_S:
        repeated_work.append(f"up to {clock(gpu_s)} hours of GPU time")
    if repeated_work and num_answers:  # A confirmation also covers the later questions.
        repeated_work.append(f"perhaps the answers of a model for up to {num_answers:,} samples")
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


def _downloads_again(storage: Storage, phase: PhaseSpec, record: TableRecord) -> bool:
    """Return whether both a phase and its stored table download images."""
    has_downloads = any(isinstance(operator, DownloadImages) for operator in phase.operators)
    classes = (operator["class"] for operator in load_operators(storage, record))
    return has_downloads and DownloadImages.__name__ in classes


def count_gpu_s(storage: Storage, record: TableRecord) -> float:
    """Return the GPU seconds of all runs with a table's settings, unless they went into answers."""
    engines = {operator.get("engine") for operator in load_operators(storage, record)}
    if engines & {"vllm", "transformers"}:
        return 0.0
    return sum(run.get("gpu_s", 0.0) for run in runs_with_settings(storage, record))


def log_upgrades(storage: Storage, outdated: Sequence[Comparison]) -> None:
    """Log a line for each table that is only outdated because nextscale has changed."""
    for comparison in outdated:
        table = comparison.table
        if isinstance(table, PhaseSpec):
            reason = describe_upgrade(storage, table, comparison.record)
            if reason:
                logger.info(f"  {table.table:<28} is computed again, because {reason}")


def describe_upgrade(storage: Storage, phase: PhaseSpec, record: TableRecord | None) -> str:
    """Return how nextscale has changed a phase since its table was stored, or "" if it has not."""
    if record is None or record.row_spec == phase.row_spec:
        return ""
    earlier_operators = {
        operator["class"]: operator for operator in load_operators(storage, record)
    }
    run = next(runs_with_settings(storage, record), {})
    bundled = list_bundled()
    has_new_prompts = run.get("bundled_prompts") != digest(*bundled)
    for operator in describe({"operators": phase.operators, **phase.spec})["operators"]:
        name = operator["class"]
        earlier = earlier_operators.get(name)
        is_custom = ":" in name
        if earlier is None or is_custom:
            continue
        if earlier.get("version") != operator.get("version"):
            return f"this version of nextscale has changed the operator {name}"

        # A text that is no longer among our prompts has made way for one that is.
        prompts = dict(_list_prompts(operator))
        for place, earlier_prompt in _list_prompts(earlier) if has_new_prompts else ():
            if earlier_prompt not in bundled and prompts.get(place) in bundled:
                return f"this version of nextscale has changed the prompt {bundled[prompts[place]]}"
    return ""


def _list_prompts(described: Any, place: str = "") -> Iterator[tuple[str, str]]:
    """Yield each prompt in a result of `describe`, with the names and indices that lead to it."""
    if isinstance(described, dict | list):
        items = described.items() if isinstance(described, dict) else enumerate(described)
        for name, value in items:
            yield from _list_prompts(value, f"{place}.{name}")
    elif place.endswith("prompt") and described:
        yield place, described
