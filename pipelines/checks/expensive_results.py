"""Ask for confirmation before a run recomputes results that cost GPU time or many downloads.

The reason may be a changed recipe, or an upgrade that has changed an operator. The answers of
models are counted later, just before each phase (see `replaced_results`).
"""

import logging
from collections.abc import Iterator, Sequence
from typing import Any

from nextscale.infra.errors import ConfirmationError
from nextscale.infra.schema import digest
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import (
    TableRecord,
    describe,
    load_operators,
    load_record,
    runs_with_settings,
)
from nextscale.operators.vlm.prompt import list_bundled
from nextscale.operators.web.download_images import DownloadImages
from nextscale.pipelines.decisions.balance import VERSION, Balance, count_uses
from nextscale.pipelines.decisions.decide import BALANCE_VERSION, Decision
from nextscale.pipelines.decisions.waivers import BALANCE_SPEC
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.progress import clock
from nextscale.pipelines.engine.status import Comparison
from nextscale.pipelines.summary.funnel import packs_of

logger = logging.getLogger(__name__)

# Work up to these limits is recomputed without asking.
MAX_GPU_S = 300.0
MAX_REQUESTS = 100
# New parameters for these tables may change every row of the tables downstream.
CONTENT = (Tables.CUTS, Tables.SHOTS, Tables.FRAMES, Tables.CAPTIONS, Tables.DOCUMENTS)


def protect_results(storage: Storage, outdated: Sequence[Comparison]) -> None:
    """Raise ConfirmationError if the run would repeat many downloads or much GPU time.

    It is also raised if an upgrade selects other samples. This precedes any change of the format.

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
    problems = list(_describe_new_selections(storage, outdated))
    other_fix = "stay with your earlier version" if problems else "undo the change"
    if repeated_work:
        problems.append(
            f"the parameters or operators of {', '.join(changed)} have changed, so the run would "
            f"repeat {' and '.join(repeated_work)}"
        )
    if problems:
        raise ConfirmationError(". Also, ".join(problems), other_fix)


def _describe_new_selections(storage: Storage, outdated: Sequence[Comparison]) -> Iterator[str]:
    """Yield what it costs if an upgrade resamples a dataset that has paid answers or packs."""
    tables = [comparison.table for comparison in outdated]
    phases = (table for table in tables if isinstance(table, PhaseSpec))
    asks_model = any(operator.asks_model for phase in phases for operator in phase.operators)
    decisions = (table for table in tables if isinstance(table, Decision))
    for dataset, settings in {
        item.dataset: item.config.balance for item in decisions if item.config.balance
    }.items():
        old = load_record(storage, Tables.DECISIONS.of(dataset))
        if old is None or not _selects_otherwise(storage, old, settings):
            continue
        effects = ["pay for the captions of newly selected samples"] if asks_model else []
        effects += ["change the packs"] if packs_of(storage, dataset) else []
        if effects:
            yield (
                f"this version of nextscale resamples {dataset} differently, so the run would "
                f"{' and '.join(effects)}"
            )


def _selects_otherwise(storage: Storage, old: TableRecord, settings: Balance) -> bool:
    """Return whether decisions are from an earlier resampling, and either version has an effect."""
    # The earliest versions only show their resampling by the stored quotas.
    had_balance = BALANCE_SPEC in old.metadata or old.metadata["cuts"].get("quota")
    if not had_balance or not old.parts or old.metadata.get(BALANCE_VERSION) == VERSION:
        return False
    with databases.borrow(storage) as con:
        topics = con.execute(f"""
            SELECT topic, count(*), bool_or(repeats <> 1) FROM {scan(storage, old)}
            WHERE topic IS NOT NULL AND (status = 'kept' OR starts_with(reason, 'balance:'))
            GROUP BY topic
        """).fetchall()
    all_rows = {topic: count for topic, count, _ in topics}
    level_rows = old.metadata.get("topic_rows", all_rows)
    is_resampled = any(count_uses(settings, rows) != rows for rows in (all_rows, level_rows))
    return is_resampled or any(was_resampled for *_, was_resampled in topics)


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
