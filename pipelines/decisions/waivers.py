"""Find the samples whose quota is waived, because packs contain them or have selected them.

The quotas move when a dataset grows, and other outputs balance other rows. Such samples stay if
they pass all rules, and their topic is not banned. They do not count towards any quota.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import duckdb
import pyarrow as pa

from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import PACKED_VERSIONS, Tables
from nextscale.infra.tables.own_files import own_parquet_files
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.decisions.columns import ScoredPart

WAIVED = "quota_waived"
"""The reason of a kept sample that resampling alone would use less often, or not at all."""
BALANCE_SPEC = "balance_spec"
"""The metadata key of decisions and packs for the hash of their settings of resampling."""
NUM_WAIVED = "num_waived"
"""The metadata key of decisions for the number of samples with the reason `WAIVED`."""
_SCHEMA = pa.schema({"sample_id": pa.string(), "min_repeats": pa.int32()})
NO_WAIVERS = _SCHEMA.empty_table()


@dataclass(frozen=True)
class Waivers:
    """The tables that list samples whose quota is waived."""

    selections: tuple[TableRecord, ...] = ()  # Their samples are kept, but get no repeat.
    packs: TableRecord | None = None  # Their samples keep their packed repeats.
    pack_repeats: int = 1  # The setting `pack.repeats`, by which the packs have multiplied them.

    def create(
        self, con: duckdb.DuckDBPyConnection, storage: Storage, parts: Sequence[ScoredPart]
    ) -> Callable[[int], pa.Table]:
        """Return a function that gives the ``sample_id`` and ``min_repeats`` for a part's number.

        The function reads a temporary table, which is created in ``con``.
        """
        queries = self._list_queries(storage)
        if not queries or not parts:
            return lambda number: NO_WAIVERS

        # The samples may have moved to other parts since the lists were written.
        samples = [part.place.samples.path(part.place.part) for part in parts]
        con.execute(f"""
            CREATE OR REPLACE TEMP TABLE all_waivers AS
            SELECT part, sample_id, max(min_repeats) AS min_repeats
            FROM (
                SELECT file_index AS part, sample_id
                FROM {scan_files(storage, samples, by_name=True)}
            ) JOIN ({" UNION ALL ".join(queries)}) USING (sample_id)
            GROUP BY ALL ORDER BY part
        """)

        def read_part(number: int) -> pa.Table:
            query = f"SELECT * EXCLUDE (part) FROM all_waivers WHERE part = {number} ORDER BY 1"
            return con.sql(query).to_arrow_table().cast(_SCHEMA)

        return read_part

    def _list_queries(self, storage: Storage) -> list[str]:
        queries = []
        selected = [path for record in self.selections for path in record.paths()]
        if selected:
            rows = scan_files(storage, selected)
            queries.append(f"SELECT sample_id, 0 AS min_repeats FROM {rows} WHERE repeats > 0")

        # Each part of a table of packs is the index of one folder.
        folders = (path.rpartition("/")[0] for path in (self.packs.paths() if self.packs else ()))
        packed = [
            path
            for folder in folders
            for path in own_parquet_files(storage, f"{folder}/{PACKED_VERSIONS}")
        ]
        if packed:
            # A repeat without a version is being removed.
            queries.append(f"""
                SELECT unnest(sample_ids) AS sample_id,
                    repeat // {self.pack_repeats} + 1 AS min_repeats
                FROM {scan_files(storage, packed, by_name=True)} WHERE version IS NOT NULL
            """)
        return queries


def find_selections(storage: Storage, dataset: str, balance_spec: str) -> tuple[TableRecord, ...]:
    """Return the stored selections from a dataset that have these settings of resampling."""
    kind = Tables.COMPONENT_DECISIONS
    records = (load_record(storage, kind.of(name)) for name in storage.names(kind))
    return tuple(
        record
        for record in filter(None, records)
        if record.metadata.get("dataset") == dataset
        and record.metadata.get(BALANCE_SPEC) == balance_spec
    )
