"""Remove documents from the traces of training runs, and name the checkpoints that have seen them.

Both need the plans of the packs, so they come before `purge_packs`.
"""

import os
import re
from collections.abc import Iterator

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
    """Yield lines with the runs and the checkpoints that were trained on one of the documents."""
    if not traces.list_runs(storage):
        return
    query = (
        "SELECT training_run, count(*), min(step) FROM training_documents "
        "WHERE doc_id IN (SELECT unnest(?::VARCHAR[])) GROUP BY ALL ORDER BY ALL"
    )
    with catalog.connect(storage, query=query) as con:
        runs = con.execute(query, [sorted(documents)]).fetchall()

    for run, num_rows, first_step in runs:
        yield f"  {run:<30} {num_rows:,} rows of training_documents"
        yield f"    its models from step {first_step} on have seen the samples, and are not changed"
        output = run if is_url(run) or os.path.isabs(run) else storage.path(run)
        for checkpoint in _list_checkpoints(output, first_step):
            yield f"    {checkpoint}"
        if traces.RankTrace(storage, run, rank=0).is_unfinished():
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
