"""Keep a table in which nearly all rows have failed from replacing the stored one.

Such failures have a common cause, such as a missing file or a server that refuses every request.
They would otherwise remove their samples from all later tables, and only a retry would undo that.
"""

from collections import Counter
from collections.abc import Sequence

import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import ConfirmationError
from nextscale.infra.tables.records import Part
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.pool import Retry

NEARLY_ALL = 0.9
MIN_FAILED = 10  # Fewer failures may simply be bad files.
MAX_READ_PARTS = 8  # The errors of a large table are sampled.
MAX_ERRORS = 1_000


def refuse_failed_table(job: Job, parts: Sequence[Part]) -> None:
    """Raise ConfirmationError if nearly all rows of a phase's new ``parts`` have failed.

    The failed parts are removed, so that the next run computes them again. A table that has been
    accepted with such failures may grow without a question.
    """
    errors = _sample_common_errors(job, parts)
    if not errors or (job.previous and _sample_common_errors(job, job.previous.parts)):
        return
    job.remove_unlisted(f"{job.phase.table}/{part.file}" for part in parts if part.num_failed)

    reasons = Counter(f"{error['stage']}:{error['type']}" for error in errors)
    [(reason, _)] = reasons.most_common(1)
    example = next(item for item in errors if f"{item['stage']}:{item['type']}" == reason)
    num_failed = sum(part.num_failed for part in parts)
    num_rows = sum(part.num_rows for part in parts)
    raise ConfirmationError(
        f"{job.phase.table} would lose {num_failed:,} of its {num_rows:,} rows, mostly as "
        f"{reason} ({example['message']})",
        "remove the cause and run the command again",
    )


def _sample_common_errors(job: Job, parts: Sequence[Part]) -> list[dict[str, str]]:
    """Return some errors of a table if nearly all of its rows have failed, and otherwise none."""
    num_failed = sum(part.num_failed for part in parts)
    if num_failed < max(MIN_FAILED, NEARLY_ALL * sum(part.num_rows for part in parts)):
        return []

    # `num_failed` includes the rows that were rejected for their content, which do not count.
    filled = [part for part in parts if part.num_rows]
    sampled = filled[:: ceil_div(len(filled), MAX_READ_PARTS)]
    paths = (f"{job.phase.table}/{part.file}" for part in sampled)
    errors = pa.concat_tables(job.storage.read_table(path, ["error"]) for path in paths)["error"]
    failures = errors.filter(Retry().mask(errors))
    is_common = len(failures) >= NEARLY_ALL * (len(failures) + errors.null_count)
    is_large = len(failures) * len(filled) / len(sampled) >= MIN_FAILED
    return failures[:MAX_ERRORS].to_pylist() if is_common and is_large else []
