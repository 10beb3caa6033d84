"""Recompute failed rows, and update the tables that depend on them.

    nextscale workspace retry web.yaml --stage load --type missing

A retry runs the recipe, and every table also recomputes its failed rows. All other rows are
reused, and parts without a failed row keep their files. An interrupted retry leaves each table
either unchanged or complete, and the same command resumes it. Captions and transitions whose
answers fail a check count as failed rows of the type ``bad_answer`` (see `bad_answers`).
"""

import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeGuard

import pyarrow as pa

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.schema import ERROR_TYPE
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.leases import hold
from nextscale.infra.tables.names import TOKENIZING, Tables, parse_table
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.operators.operator import Operator
from nextscale.operators.vlm.request import RequestParameters
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.table import Table, load_input, stored
from nextscale.pipelines.mixtures.needed import select_needed
from nextscale.pipelines.plan.guard import Guard
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import (
    check,
    compare_recipe,
    log_kept_samples,
    open_dataset_run,
    require_pools,
    run_dag,
)
from nextscale.pipelines.stages.context import Run, Step
from nextscale.tools.workspace.bad_answers import (
    BAD_ANSWER,
    count_bad_rows,
    discard_bad_answers,
    has_bad_answers,
)

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class RetryCounts:
    """How many failed rows of a table were recomputed, and how many of them succeeded."""

    table: str
    num_tried: int
    num_recovered: int

    def __str__(self) -> str:
        failing = self.num_tried - self.num_recovered
        return f"{self.table:<28} {self.num_recovered:,} recovered, {failing:,} still failing"


def retry_failed(
    recipe: Recipe,
    choice: Retry,
    ray_address: str | None = None,
    num_cpus: int | None = None,
    name: str = "",
) -> list[RetryCounts]:
    """Recompute failed rows, and return the counts for each table that had any.

    Args:
        recipe: The dataset's recipe.
        choice: Selects the failed rows by the stage and the type of their error.
        ray_address: The address of a Ray cluster to run on. By default, this machine is used.
        num_cpus: The number of CPUs to use on this machine.
        name: The recipe's file or name, as for `run`.

    Raises:
        ConfigError: A table is missing or has new parameters, or no failed row matches ``choice``.
            This is checked before any work.
    """
    checked = check(recipe)
    check_choice(recipe, choice)
    with open_dataset_run(recipe, name, ray_address, num_cpus):
        require_pools(recipe, checked.outdated)
        outcomes = retry(recipe, choice)
    log_kept_samples(recipe)
    return outcomes


def retry(recipe: Recipe, choice: Retry) -> list[RetryCounts]:
    """Recompute the chosen failed rows, and update the existing tables that depend on them.

    Returns the numbers of retried and recovered rows for each table with retries. The caller must
    first validate the request with `check_choice`.
    """
    outcomes: list[RetryCounts] = []

    def run(storage: Storage, table: Table) -> TableRecord:
        """Update one table, and append its counts to ``outcomes``."""
        if _may_ask_again(table, choice):
            with hold(storage, table.table, table.row_spec, lambda lease: None):
                old = stored(storage, table)
                if old is not None:
                    discard_bad_answers(storage, table, old)

        if isinstance(table, Phase):
            table = replace(table, operators=tuple(map(_without_early_stop, table.operators)))
        # A row that fails a check again has no error, and must still not count as recovered.
        has_answers = _has_generated_texts(table)
        before = stored(storage, table) if has_answers else None
        num_bad = count_bad_rows(storage, before) if before else 0
        costs = RunCosts()
        record = guard(storage, table, choice, costs)
        tried = int(costs.amounts["rows_retried"])
        recovered = int(costs.amounts["rows_recovered"])
        if tried and has_answers:
            recovered -= min(recovered, max(0, count_bad_rows(storage, record) - num_bad))
        if tried:
            outcomes.append(RetryCounts(table.table, tried, recovered))
            logger.info(f"  {outcomes[-1]}")
        return record

    # The DAG only continues to the tables that exist.
    steps: list[Step] = ["curate"]
    documents = load_record(recipe.storage, Tables.DOCUMENTS.of(recipe.dataset))
    tokens = _stored(recipe, Tables.TOKENS)
    if tokens is not None and documents is not None:
        documents = load_input(recipe.storage, tokens, documents.table)
    # If only mixtures have needed documents, the others are still not built.
    is_partial = documents is not None and documents.row_filter.only_needed
    if tokens is not None:
        steps.append("tokenize")
        if _stored(recipe, Tables.PACKS) is not None and recipe.pack is not None and not is_partial:
            steps.append("pack")
    select = partial(select_needed, recipe, components=()) if is_partial else None
    guard = Guard(recipe, yes=False, with_packs="pack" in steps)
    try:
        run_dag(Run(recipe, run, steps=steps, select_documents=select))
    except ConfirmationError as error:
        raise ConfigError(
            f"{error.problem}. Run `nextscale run --until {steps[-1]}` first"
        ) from None
    return outcomes


def _without_early_stop(operator: Operator) -> Operator:
    """Let a local model fail all rows. A retry only asks it about those that have failed before."""
    if isinstance(operator, RequestParameters) and operator.runs_model:
        return replace(operator, max_failed=1.0)
    return operator


def _may_ask_again(table: Table, choice: Retry) -> TypeGuard[Phase]:
    """Return whether a table has texts of a model, and ``choice`` selects their bad answers."""
    is_chosen = choice.mask(pa.chunked_array([[BAD_ANSWER]], ERROR_TYPE))[0].as_py()
    return bool(is_chosen) and _has_generated_texts(table)


def _has_generated_texts(table: Table) -> bool:
    """Return whether a table has captions or transitions that a model writes."""
    if not isinstance(table, Phase) or not Tables.CAPTIONS.includes(table.table):
        return False
    return any(operator.asks_model for operator in table.operators)


def check_choice(recipe: Recipe, choice: Retry) -> None:
    """Raise ConfigError unless all tables are complete and some failed row matches ``choice``.

    A retry computes failed rows only. `nextscale curate` computes missing and outdated tables.
    """
    tables: list[TableRecord] = []
    captions: list[Phase] = []
    has_tokens = _stored(recipe, Tables.TOKENS) is not None
    for comparison in compare_recipe(recipe, with_tokens=has_tokens):
        table = comparison.table
        record = comparison.record
        is_tokenizing = parse_table(table.table).kind in TOKENIZING
        command = "run --until tokenize" if is_tokenizing else "curate"
        if record is None:
            path = recipe.storage.path(table.table)
            raise ConfigError(f"{path} does not exist: run `nextscale {command}` first")
        if comparison.has_new_parameters:
            raise ConfigError(
                f"the parameters of {table.table} have changed, so that all of its rows would be "
                f"computed: run `nextscale {command}` instead"
            )
        if isinstance(table, PhaseSpec):
            tables.append(record)
        if _may_ask_again(table, choice):
            captions.append(table)

    failed = failed_rows(recipe.storage, tables)
    for stage, error_type in failed:
        if choice.stage in (None, stage) and choice.type in (None, error_type):
            return
    # No row matches, but an interrupted retry may have fixed the rows without updating the later
    # tables. A retry may therefore run if it has no filters, or if it has run before.
    if choice == Retry() or _was_tried(recipe.storage, choice):
        return
    if any(has_bad_answers(recipe.storage, phase) for phase in captions):
        return

    failures = [
        f"{stage}:{error_type} ({count:,})" for (stage, error_type), count in sorted(failed.items())
    ]
    existing = ", ".join(failures) or "none"
    raise ConfigError(f"no failed row matches {choice} (stage:type). Failed rows: {existing}")


def failed_rows(storage: Storage, tables: Sequence[TableRecord]) -> Counter[tuple[str, str]]:
    """Count failed rows by stage and type of their error.

    A failed row also fails in later tables and in other noise variants, but is counted once.
    Rejections (`infra.schema.REJECTIONS`) are not failures.
    """
    counts_by_step: dict[tuple[str, str], Counter[tuple[str, str]]] = {}
    for record in tables:
        kind, name, group = parse_table(record.table)
        # A step is one kind of table, one score group or one tokens table. Its tables belong to
        # different sources and have different rows, so their counts add up.
        step = (kind, name if kind == Tables.TOKENS else group)
        counts = counts_by_step.setdefault(step, Counter())
        for number, part in enumerate(record.parts):
            if part.num_failed:
                errors = storage.read_table(record.path(number), ["error"])["error"]
                is_retryable = Retry().mask(errors)
                for error in errors.filter(is_retryable).to_pylist():
                    counts[error["stage"], error["type"]] += 1

    # Later steps and noise variants repeat the same rows, so take the maximum across steps.
    largest: Counter[tuple[str, str]] = Counter()
    for counts in counts_by_step.values():
        largest |= counts
    return largest


def _stored(recipe: Recipe, kind: Tables) -> TableRecord | None:
    """Return the record of a recipe's tokens or packs, or None if it has no such table."""
    if recipe.tokenize is None:
        return None
    return load_record(recipe.storage, kind.of(recipe.tokens_name))


def _was_tried(storage: Storage, choice: Retry) -> bool:
    """Return whether the log of runs contains an earlier retry of the same errors."""
    names = reversed(storage.names("runs"))
    return any(storage.read_json(f"runs/{name}").get("retry") == str(choice) for name in names)
