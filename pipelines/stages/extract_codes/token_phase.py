"""What a phase that tokenizes documents does differently from other phases."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.tables.accounting import USED
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.sizing import SizedPool
from nextscale.pipelines.stages.extract_codes.document_inputs import DocumentInput


@dataclass(frozen=True)
class TokenPhase(Phase):
    """A table of tokens or of features."""

    input: DocumentInput

    def size_pool(self, *, is_needed: bool) -> SizedPool:
        """Size the units on GPUs by the encoder's batches, because its inputs are large."""
        sized = super().size_pool(is_needed=is_needed)
        if self.pool.unit_rows is not None or not sized.pool.num_gpus:
            return sized
        # Two units fill a batch better than one, because the last unit of a part is smaller.
        unit_rows = max(self.pool.batch_rows, self.pool.device_rows // 2)
        return replace(sized, pool=replace(sized.pool, unit_rows=unit_rows))

    def needs_network(self, parts: list[int], map_parts: Callable[..., dict[int, Any]]) -> bool:
        """Return whether one of the parts has an image whose codes cannot be copied."""
        if self.pool.num_gpus == 0 or not self.input.known:
            return bool(parts)
        # In most runs, the first part already answers the question.
        groups = (parts[:1], parts[1:])
        return any(any(map_parts(_has_unknown_images, group).values()) for group in groups)

    def count_results(self, rows: pa.Table) -> None:
        if "num_tokens" in rows.column_names:  # Features have no tokens.
            USED["tokens"] += pc.sum(rows["num_tokens"]).as_py() or 0


def _has_unknown_images(job: Job, part: int) -> bool:
    assert isinstance(job.phase, TokenPhase)
    return job.phase.input.has_unknown_images(job.storage, part)
