"""Remove documents from the traces of training runs, and name the checkpoints that have seen them.

Both need the plans of the packs, so they come before `erase_documents`.
"""

import os
import re
from collections.abc import Iterator
from math import inf

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.folders import is_url
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables import traces
from nextscale.infra.tables.pins import list_pinned_files
from nextscale.pipelines.engine.id_search import Ids, read_matches


def purge_traces(storage: Storage, documents: frozenset[str]) -> None:
    """Delete the hashes and losses of the documents with these ids from all traces."""
    for run in traces.list_runs(storage):
        plan = list_pinned_files(storage, run.pin, "plan")
        rows = read_matches(storage, plan, {"doc_id": Ids(documents)}, ["pack", "doc_id", "repeat"])
        removed = {
            (row["pack"], traces.hash_document(row["doc_id"], row["repeat"]))
            for row in rows
            if row["pack"] is not None
        }
        if removed:
            for rank in traces.list_ranks(storage, run.name):
                traces.RankTrace(storage, run.name, rank).remove_documents(removed)


def describe_trained_runs(storage: Storage, documents: frozenset[str]) -> Iterator[str]:
    """Yield lines with the runs and the checkpoints whose weights have seen the documents."""
    runs = traces.list_runs(storage)
    if not runs:
        return
    query = (
        "SELECT training_run, count(*), min(step) FROM training_documents "
        "WHERE doc_id IN (SELECT unnest(?::VARCHAR[])) GROUP BY ALL"
    )
    with catalog.connect(storage, query=query) as con:
        rows = con.execute(query, [sorted(documents)]).fetchall()
    num_rows = {name: count for name, count, _ in rows}

    # A run that was moved and then resumed has two names, but one id.
    run_ids = {run.name: run.run_id for run in runs}
    first_steps: dict[str, int] = {}
    for name, _, step in rows:
        first_steps[run_ids[name]] = min(step, first_steps.get(run_ids[name], step))

    for run in runs:
        origins = [
            origin for origin in run.origins if origin.step >= first_steps.get(origin.run_id, inf)
        ]
        if origins or run.run_id in first_steps:
            yield f"  {run.name:<30} {num_rows.get(run.name, 0):,} rows of training_documents"
            first_step = 0 if origins else first_steps[run.run_id]
            yield from _describe_models(storage, run, first_step, origins)
        elif not {origin.run_id for origin in run.origins}.issubset(run_ids.values()):
            yield f"  {run.name:<30} may have seen the samples: an earlier stage has no trace here"


def _describe_models(
    storage: Storage, run: traces.TracedRun, first_step: int, origins: list[traces.Origin]
) -> Iterator[str]:
    """Yield lines with a run's models that have seen the samples, or whose ``origins`` have."""
    if origins:
        yield f"    an earlier stage (run id {origins[0].run_id}) has seen the samples"
        yield f"    all its models are affected, and are not changed (run id {run.run_id})"
    else:
        yield (
            f"    its models from step {first_step} on have seen the samples, and are not changed "
            f"(run id {run.run_id})"
        )
    output = run.name if is_url(run.name) or os.path.isabs(run.name) else storage.path(run.name)
    for checkpoint in _list_checkpoints(output, first_step):
        yield f"    {checkpoint}"
    if traces.RankTrace(storage, run.name, rank=0).is_unfinished():
        yield (
            "    note: this run is still training, or was killed. Stop a training before "
            f"`forget`, or its trace may lose {traces.JOURNAL_STEPS} steps, or keep the "
            "samples' losses under short hashes that no view resolves"
        )


def _list_checkpoints(output: str, first_step: int) -> Iterator[str]:
    """Yield the paths of a run's checkpoints from ``first_step`` on, without importing PyTorch."""
    folder = Storage(f"{output}/checkpoints")
    errors: tuple[type[BaseException], ...] = (ConfigError, *client_errors(output))
    try:
        names = folder.names()
    except errors:  # Another store must not prevent a takedown.
        return
    for name in names:
        step = re.match(r"step-([0-9]+)", name)  # This includes copies such as step-00000100-best.
        if step and int(step[1]) >= first_step:
            yield folder.path(name)
