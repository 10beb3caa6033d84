"""Operators that do for a Ray dataset what a recipe's inputs and rules do."""

from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.image.pixels import DecodeError
from nextscale.operators.columns import append_results, compute_rows
from nextscale.operators.operator import Operator
from nextscale.pipelines.stages.inputs import DocumentTasks


@dataclass(frozen=True)
class DocumentIds(Operator):
    """Write the task and the id of each sample's document."""

    reads: ClassVar[tuple[str, ...]] = ("sample_id", "error")
    writes: ClassVar[pa.Schema] = pa.schema([("doc_id", pa.string()), ("task", pa.string())])
    not_in_output: ClassVar[tuple[str, ...]] = ("tasks",)  # No table has its fingerprint.

    tasks: DocumentTasks

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        compute_rows(errors, "documents", batch["sample_id"].to_pylist(), _require_id)
        return self.tasks.append_to(append_results(batch, pa.schema([]), {}, errors))


def _require_id(id_: str | None) -> None:
    if id_ is None:
        raise DecodeError("no_id", "`sample_id` is null")


@dataclass(frozen=True)
class FailBadCaptions(Operator):
    """Fail the rows whose texts have failed a check, which the starters' rules reject too."""

    reads: ClassVar[tuple[str, ...]] = ("text", "checks", "error")
    writes: ClassVar[pa.Schema] = pa.schema([])

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        # An optional caption that has failed is null already.
        checks = pc.if_else(batch["text"].is_null(), None, batch["checks"])
        compute_rows(errors, "caption", checks.to_pylist(), _require_no_checks)
        return append_results(batch, self.writes, {}, errors)


def _require_no_checks(failed_checks: list[str] | None) -> None:
    if failed_checks:
        raise DecodeError("bad_caption", f"the text fails the checks {', '.join(failed_checks)}")


@dataclass(frozen=True)
class CodesId(Operator):
    """Write a hash of the settings of the codes, so that `write_packs` cannot mislabel them."""

    reads: ClassVar[tuple[str, ...]] = ("error",)
    writes: ClassVar[pa.Schema] = pa.schema([("codes_id", pa.string())])

    value: str

    def __call__(self, batch: pa.Table) -> pa.Table:
        return batch.append_column("codes_id", pa.repeat(self.value, len(batch)))
