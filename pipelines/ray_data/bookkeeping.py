"""Operators that do for a Ray dataset what a recipe's inputs and rules do."""

from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import doc_id
from nextscale.operators.columns import append_results, append_rows, compute_rows
from nextscale.operators.operator import Operator


@dataclass(frozen=True)
class DocumentIds(Operator):
    """Write the task and the id of each sample's document, as a recipe of ``dataset`` does."""

    reads: ClassVar[tuple[str, ...]] = ("sample_id", "error")
    writes: ClassVar[pa.Schema] = pa.schema([("doc_id", pa.string()), ("task", pa.string())])

    dataset: str
    task: str
    inversion: float = 0.0  # This fraction of the documents has the task `i2t` instead.
    inversion_seed: int = 0

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        rows = compute_rows(errors, "documents", batch["sample_id"].to_pylist(), self._identify)
        return append_rows(batch, self.writes, rows, errors)

    def _identify(self, id_: str | None) -> dict[str, str]:
        if id_ is None:
            raise DecodeError("no_id", "`sample_id` is null")
        is_inverted = uniform(Purpose.INVERSION, id_, self.inversion_seed) < self.inversion
        task = "i2t" if is_inverted else self.task
        return {"doc_id": doc_id(self.dataset, task, [id_]), "task": task}


@dataclass(frozen=True)
class FailBadCaptions(Operator):
    """Fail the rows whose texts have failed a check, which the starters' rules reject too."""

    reads: ClassVar[tuple[str, ...]] = ("checks", "error")
    writes: ClassVar[pa.Schema] = pa.schema([])

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        compute_rows(errors, "caption", batch["checks"].to_pylist(), _require_no_checks)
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
