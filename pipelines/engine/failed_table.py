"""Keep a table whose new rows have nearly all failed from replacing the stored one.

Such failures have a common cause, such as a missing file or a server that refuses every request.
They would otherwise remove their samples from all later tables, and only a retry would undo that.
"""

from collections import Counter
from collections.abc import Collection, Sequence

import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import ConfirmationError
from nextscale.infra.tables.records import Part
from nextscale.operators.vlm.answer_watch import MIN_USABLE
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.pool import Retry, count_failed

NEARLY_ALL = 0.9
MIN_FAILED = 10  # Fewer failures may simply be bad files.
MAX_READ_PARTS = 8  # The errors of a large table are sampled.
MAX_ERRORS = 1_000  # These errors decide which reason the message names.


def refuse_failed_table(job: Job, parts: Sequence[Part], num_computed: int) -> None:
    """Raise ConfirmationError if nearly all new rows of a phase have failed.

    The failed parts are removed, so that the next run computes them again. A table that has been
    accepted with such failures may grow without a question.

    Args:
        job: The phase, with the table's previous version.
        parts: All parts of the new version.
        num_computed: The rows that this run has computed. A resumed run has fewer than are new.
    """
    old_parts = job.previous.parts if job.previous else ()
    old_rows, old_failed = _count_rows(old_parts)
    asks_server = any(operator.asks_server for operator in job.phase.operators)
    if asks_server and old_rows - old_failed >= MIN_USABLE:
        return  # A model that has worked may rightly refuse all images of a new shard.
    all_rows, all_failed = _count_rows(parts)
    num_new = max(all_rows - old_rows, num_computed)
    num_errors = all_failed - old_failed
    if not _are_nearly_all(num_errors, num_new):
        return

    # Rows that were rejected for their content have an error too, but do not count.
    old_files = {part.file for part in old_parts}
    new_parts = [part for part in parts if part.file not in old_files]
    _, old_rejected = _sample_failures(job, old_parts)
    failures, rejected_in_new_parts = _sample_failures(job, new_parts)
    if _are_nearly_all(old_failed - old_rejected, old_rows - old_rejected):
        return
    # A new part repeats the rejections of the old part that it replaces.
    files = {part.file for part in parts}
    _, rejected_before = _sample_failures(job, [old for old in old_parts if old.file not in files])
    num_rejected = max(0, rejected_in_new_parts - rejected_before)
    num_failed = num_errors - num_rejected
    if not failures or not _are_nearly_all(num_failed, num_new - num_rejected):
        return

    job.remove_unlisted(f"{job.phase.table}/{part.file}" for part in new_parts if part.num_failed)
    raise ConfirmationError(
        f"{job.phase.table} would lose {num_failed:,} of {max(num_new, num_failed):,} new rows, "
        f"mostly as {_describe_common_error(failures)}",
        "remove the cause and run the command again",
    )


def _sample_failures(job: Job, parts: Collection[Part]) -> tuple[list[dict[str, str]], int]:
    """Return the errors of some failed rows, and estimate how many rows were only rejected."""
    paths = [f"{job.phase.table}/{part.file}" for part in parts if part.num_failed]
    if not paths:
        return [], 0
    sampled = paths[:: ceil_div(len(paths), MAX_READ_PARTS)]
    rows = pa.concat_tables(job.storage.read_table(path, ["error"]) for path in sampled)
    failures = rows["error"].filter(Retry().mask(rows["error"]))
    _, num_errors = _count_rows(parts)
    num_rejected = round(num_errors * (1 - len(failures) / max(1, count_failed(rows))))
    return failures[:MAX_ERRORS].to_pylist(), num_rejected


def _count_rows(parts: Collection[Part]) -> tuple[int, int]:
    """Return the number of all rows, and the number of rows with an error."""
    return sum(part.num_rows for part in parts), sum(part.num_failed for part in parts)


def _are_nearly_all(num_failed: int, num_rows: int) -> bool:
    return num_failed >= max(MIN_FAILED, NEARLY_ALL * num_rows)


def _describe_common_error(errors: Sequence[dict[str, str]]) -> str:
    """Return the most common stage and type of some errors, with one of their messages."""
    reasons = [f"{error['stage']}:{error['type']}" for error in errors]
    [(reason, _)] = Counter(reasons).most_common(1)
    return f"{reason} ({errors[reasons.index(reason)]['message']})"
