"""The report's section on training: losses by source and topic, and the hardest samples.

A raw loss mostly shows the document's task, and how early it was read. Its *relative loss* is
divided by the mean loss of similar documents in nearby steps, so 1 is typical.
"""

from typing import NamedTuple

import duckdb

from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import literal
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import traces
from nextscale.tools.reports.contact_sheets import Choice, Preview
from nextscale.tools.reports.sections import Show

MAX_RUNS = 3
MAX_PACKS = 50_000  # Of a longer run, only the last steps with this many packs are read.
MAX_GROUPS = 20  # Number of sources, and of topics, for each task.
MAX_PREVIEWS = 18  # Number of samples for each task.

# The window grows with the step, because the loss changes fastest at the start. A test compares
# the result with the query in docs/guides/trace-training.md.
_LOSSES = """
CREATE OR REPLACE TEMP TABLE losses AS
SELECT doc_id, task, d.source, sample_ids, step, loss, loss_weight,
  loss / nullif(avg(loss) OVER nearby, 0) AS ratio
FROM training_documents JOIN documents AS d USING (dataset, doc_id)
WHERE training_run = {run} AND dataset = {dataset} AND step >= {first_step} AND isfinite(loss)
WINDOW nearby AS (
  PARTITION BY task, without_text
  ORDER BY step RANGE BETWEEN step // 20 PRECEDING AND step // 20 FOLLOWING)
"""


class GroupLoss(NamedTuple):
    """The losses of one source or topic."""

    name: str
    num_documents: int
    loss: float  # The weighted mean, in nats.
    relative_loss: float


class TaskLosses(NamedTuple):
    """The losses of one task in one run. Each list starts with the highest relative loss."""

    run: str
    task: str
    first_step: int
    last_step: int
    sources: list[GroupLoss]
    topics: list[GroupLoss]
    previews: list[Preview]
    sample_ids: list[str]  # The ids of `previews`, for overrides.


def training_sections(
    storage: Storage, dataset: str, show: Show, *, exact: bool = False
) -> list[TaskLosses]:
    """Return the losses of the dataset's current documents, for each training run and task.

    Args:
        storage: The workspace.
        dataset: The dataset, which runs may also have read as a part of a mixture.
        show: Creates the previews of samples.
        exact: Whether to read all runs and steps, instead of `MAX_RUNS` and `MAX_PACKS`.
    """
    if not traces.list_runs(storage):
        return []  # The report of a large dataset then only reads its summary.

    views = "training_packs training_documents documents decisions"
    with catalog.connect(storage, query=views, dataset=dataset) as con:
        existing = con.execute("SELECT view_name FROM duckdb_views()").fetchall()
        if not {name for (name,) in existing}.issuperset(views.split()):
            return []

        sections: list[TaskLosses] = []
        for run, first_step in _list_runs(con):
            first_step = 1 if exact else first_step
            con.execute(
                _LOSSES.format(run=literal(run), dataset=literal(dataset), first_step=first_step)
            )
            tasks = con.execute("SELECT DISTINCT task FROM losses WHERE ratio >= 0").fetchall()
            sections += [_task_losses(con, dataset, run, task, show) for (task,) in sorted(tasks)]
            if not exact and len({section.run for section in sections}) == MAX_RUNS:
                break
        return sections


def _list_runs(con: duckdb.DuckDBPyConnection) -> list[tuple[str, int]]:
    """Return each run with the first step of its last `MAX_PACKS` packs, longest run first."""
    return con.execute(
        f"SELECT training_run, list_min(max(step, {MAX_PACKS})) FROM training_packs "
        "GROUP BY ALL ORDER BY max(step) DESC, training_run"
    ).fetchall()


def _task_losses(
    con: duckdb.DuckDBPyConnection, dataset: str, run: str, task: str, show: Show
) -> TaskLosses:
    """Summarize one task in the temporary table ``losses``."""
    rows = f"(FROM losses WHERE task = {literal(task)} AND ratio IS NOT NULL)"
    topics = f"(SELECT sample_id, topic FROM decisions WHERE dataset = {literal(dataset)})"
    [(first_step, last_step)] = con.execute(f"SELECT min(step), max(step) FROM {rows}").fetchall()
    hardest = con.execute(
        f"SELECT sample_id, avg(ratio) AS relative_loss "
        f"FROM {rows}, unnest(sample_ids) AS ids(sample_id) "
        f"GROUP BY ALL ORDER BY relative_loss DESC, sample_id LIMIT {MAX_PREVIEWS}"
    ).fetchall()
    return TaskLosses(
        run=run,
        task=task,
        first_step=first_step,
        last_step=last_step,
        sources=_group_losses(con, rows, "source"),
        topics=_group_losses(con, f"{rows} JOIN {topics} ON sample_id = sample_ids[1]", "topic"),
        previews=show([Choice(sample_id, f"{ratio:.2f}") for sample_id, ratio in hardest]),
        sample_ids=[sample_id for sample_id, _ in hardest],
    )


def _group_losses(con: duckdb.DuckDBPyConnection, rows: str, column: str) -> list[GroupLoss]:
    """Return the values of ``column`` that have the highest relative losses in ``rows``."""
    groups = con.execute(
        f"SELECT {column}, count(DISTINCT doc_id), weighted_avg(loss, loss_weight), "
        f"avg(ratio) AS relative_loss FROM {rows} WHERE {column} IS NOT NULL "
        f"GROUP BY ALL ORDER BY relative_loss DESC, {column} LIMIT {MAX_GROUPS}"
    ).fetchall()
    return [GroupLoss(*group) for group in groups]
