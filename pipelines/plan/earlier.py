"""Find the earlier versions of a dataset from which its losses add up.

They add up from the last run that had consent, or else from the oldest retained version. New
samples make up for a small loss in each run, so that a source can drop its oldest files for ever.
"""

from typing import NamedTuple

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord, load_replaced
from nextscale.pipelines.recipes.recipe import MAX_LOST

ALLOWED_LOSS = "max_lost"
"""The metadata key of documents for the fraction that their run was allowed to lose."""
DECIDED = "decisions_version"
"""The metadata key of documents for the version of the decisions that they were built from."""
TURNOVER = 0.05
"""In each run, new samples make up for a loss of up to this fraction of the dataset."""


class Earlier(NamedTuple):
    """A replaced version of a dataset's documents."""

    record: TableRecord
    num_runs: int  # The runs that have followed it, including the next one.


def list_earlier(storage: Storage, current: TableRecord, max_lost: float) -> list[Earlier]:
    """Return the oldest and the largest version since the last consent, except the current one."""
    versions = [current]
    replaced = load_replaced(storage, current.table)
    while versions[-1].metadata.get(ALLOWED_LOSS, 1.0) <= min(max_lost, MAX_LOST):
        record = next(replaced, None)
        if record is None:
            break
        versions.append(record)

    # One run of a mixture writes several versions, for its levels and for its growing prefixes.
    by_run: dict[str, list[TableRecord]] = {}
    for record in versions:
        by_run.setdefault(record.metadata.get(DECIDED, record.fingerprint), []).append(record)
    distinct = [max(records, key=_count_documents) for records in by_run.values()]
    earlier = [Earlier(record, number + 1) for number, record in enumerate(distinct) if number]
    if not earlier:
        return []
    largest = max(reversed(earlier), key=lambda item: _count_documents(item.record))
    return [earlier[-1]] if largest is earlier[-1] else [earlier[-1], largest]


def _count_documents(record: TableRecord) -> int:
    return record.num_rows - record.num_failed
