"""An input that adds the stored embeddings to kept samples, so that no image is encoded twice."""

from dataclasses import dataclass
from functools import lru_cache

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.embeddings.stored_features import StoredFeatures
from nextscale.pipelines.decisions.columns import EMBEDDING
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, row_versions
from nextscale.pipelines.stages.inputs import KeptInput, ScoreColumns


@dataclass(frozen=True)
class EmbeddedInput:
    """Kept samples with an encoder's features, which are null if no embedding is stored."""

    kept: KeptInput
    embeddings: ScoreColumns
    column: str  # The name of the encoder's feature column.

    @property
    def columns(self) -> tuple[str, ...]:
        return (*self.kept.columns, self.column)

    @property
    def is_remote(self) -> bool:
        return self.kept.is_remote

    def part(self, number: int) -> InputPart:
        """Return a part's stable name, and the versions of its inputs including the embeddings."""
        origin, versions = self.kept.part(number)
        scores, score_part = self._locate(number)
        return InputPart(origin, (*versions, scores.parts[score_part].version))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """Return a part's kept samples, with versions that also change with their embeddings.

        The column ``_row`` is each sample's position in the score table.
        """
        rows = self.kept.rows(storage, part)
        scores, score_part = self._locate(part)
        ids = storage.read_table(scores.path(score_part), ["sample_id"])["sample_id"]
        positions = pc.index_in(rows["sample_id"], ids.combine_chunks())
        score_versions = row_versions(storage, scores, score_part).take(positions).fill_null(0)
        versions = pc.add(rows[FILE_VERSION], score_versions)  # The sum wraps around.
        rows = rows.drop_columns(FILE_VERSION).append_column(FILE_VERSION, versions)
        return rows.append_column("_row", positions)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Append the content and the features of samples from one part."""
        scores, score_part = self._locate(rows["_part"][0].as_py())
        version = scores.parts[score_part].version
        stored = _read_embeddings(storage, scores.path(score_part), version).take(rows["_row"])
        features = StoredFeatures(self.column)(stored)[self.column]
        return self.kept.load(storage, rows).append_column(self.column, features)

    def _locate(self, number: int) -> tuple[TableRecord, int]:
        """Return the score table with the embeddings of a part, and the part's number in it."""
        dataset_part = self.kept.parts[number]
        [scores] = self.embeddings.of(dataset_part.source)
        return scores, dataset_part.part


@lru_cache(maxsize=1)
def _read_embeddings(storage: Storage, path: str, _version: str) -> pa.Table:
    """Read a part's embeddings once for all batches. ``_version`` is only a cache key.

    Batches are in source order and scores are sorted by id, so a batch needs many row groups.
    """
    return storage.read_table(path, [EMBEDDING]).combine_chunks()
