"""What a phase that tokenizes documents does differently from other phases."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import USED
from nextscale.infra.tables.image_keys import IMAGE_KEYS, compute_keys
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.reuse import split_part
from nextscale.pipelines.engine.sizing import SizedPool
from nextscale.pipelines.stages.extract_codes.document_inputs import DocumentInput
from nextscale.pipelines.stages.extract_codes.known_codes import read_keys


@dataclass(frozen=True)
class TokenPhase(Phase):
    """A table of tokens or of features."""

    input: DocumentInput
    has_images: bool = True
    reads_features: bool = False  # Whether a table of features spares it the encoder.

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

    def list_image_keys(
        self, storage: Storage, part: int, rows: pa.Table, reused: Mapping[str, pa.Table]
    ) -> pa.Array | None:
        """Take the keys of reused rows along, and compute the others from their documents."""
        if not self.has_images:
            return None
        schema = pa.schema([("doc_id", pa.string()), IMAGE_KEYS])
        tables = [schema.empty_table()]
        for path, old in reused.items():
            keys = read_keys(storage, path).take(old["row"])
            tables.append(pa.table([old["doc_id"], keys], schema).drop_null())
        known = pa.concat_tables(tables)

        new = rows.select(["doc_id", "error"])
        new = new.filter(pc.invert(pc.is_in(new["doc_id"], known["doc_id"].combine_chunks())))
        keys = compute_keys(storage, self.input.documents.path(part), self.table, new)
        known = pa.concat_tables([known, pa.table([new["doc_id"], keys], schema)])
        positions = pc.index_in(rows["doc_id"], known["doc_id"].combine_chunks())
        return known[IMAGE_KEYS.name].take(positions).combine_chunks()

    def count_results(self, rows: pa.Table) -> None:
        if "num_tokens" in rows.column_names:  # Features have no tokens.
            USED["tokens"] += pc.sum(rows["num_tokens"]).as_py() or 0


def _has_unknown_images(job: Job, part: int) -> bool:
    assert isinstance(job.phase, TokenPhase)
    ids = split_part(job, part).rows["doc_id"].combine_chunks()
    counts = job.phase.input.count_unknown_images(job.storage, job.phase.table, part, ids)
    return any(counts.values())
