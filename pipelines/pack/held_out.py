"""Hold samples out of the training packs, and pack them for validation.

A hash of its id decides whether a sample is held out, so that it stays so when rules change or the
dataset grows. Samples in one group of duplicates with it are in neither kind of packs.
"""

import time
from dataclasses import dataclass, replace

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import HELD_OUT, uniform_sql
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan, scan_without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.engine.whole_table import WholeTable
from nextscale.pipelines.pack.write_packs import PackTable
from nextscale.pipelines.recipes.recipe import Recipe

_SEED = 6_271  # unlike the seeds of balancing and inversion, whose choices must be independent


@dataclass(frozen=True)
class HeldOutTable:
    """The table ``held_out/<dataset>``."""

    table: str
    share: float
    documents: TableRecord
    duplicates: tuple[TableRecord, ...]

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        return (self.documents, *self.duplicates)

    @property
    def row_spec(self) -> str:
        return records.row_spec({"share": self.share})

    @property
    def fingerprint(self) -> str:
        return records.fingerprint(self.row_spec, self.inputs)

    def materialize(
        self, storage: Storage, retry: Retry | None = None, costs: RunCosts | None = None
    ) -> TableRecord:
        """Write the table if it is outdated. Raises ConfigError if no sample is held out."""
        old, started = records.load_record(storage, self.table), time.time()
        if old is not None and old.fingerprint == self.fingerprint:
            return old
        with catalog.connect(storage, views=False) as con:
            rows = con.sql(self._query(storage)).to_arrow_table()
        if not len(rows):
            raise ConfigError(
                f"hold_out is {self.share}, which selects none of the "
                f"{self.documents.num_rows:,} documents: raise it"
            )
        writer = WholeTable(storage, self.table, self.fingerprint, HELD_OUT, "sample_id")
        parts = (writer.write("all", lambda: rows),)
        record = TableRecord(self.table, self.fingerprint, self.row_spec, "sample_id", parts)
        return records.finish(storage, record, {"share": self.share}, self.inputs, started)

    def _query(self, storage: Storage) -> str:
        groups = " UNION ALL ".join(
            f'SELECT {kind} AS kind, "group", sample_id FROM {scan(storage, record)}'
            for kind, record in enumerate(self.duplicates)
        )
        # The first sample decides for its document, so that conversations stay complete.
        return f"""
            WITH validation AS (
                SELECT DISTINCT unnest(sample_ids) AS sample_id
                FROM {scan_without_media(storage, self.documents)}
                WHERE error IS NULL AND {is_held_out_sql("sample_ids[1]", self.share)}
            ),
            members AS ({groups}),
            affected AS (FROM members SEMI JOIN validation USING (sample_id))
            SELECT sample_id, 'validation' AS role FROM validation
            UNION
            SELECT sample_id, 'duplicate' FROM members
            SEMI JOIN affected USING (kind, "group") ANTI JOIN validation USING (sample_id)
        """


def is_held_out_sql(id_column: str, share: float) -> str:
    """Return the SQL condition that a sample is held out if it becomes a document."""
    return f"{uniform_sql(id_column, _SEED)} < {share}"


def held_out_table(recipe: Recipe, documents: TableRecord) -> HeldOutTable:
    """Return the held-out samples of a recipe whose documents are up to date."""
    assert recipe.duplicates is not None  # the recipe was checked
    names = (f"duplicates/{recipe.dataset}/{kind}" for kind in recipe.duplicates.kinds)
    duplicates = tuple(load_existing(recipe.storage, name) for name in names)
    return HeldOutTable(f"held_out/{recipe.dataset}", recipe.hold_out, documents, duplicates)


def validation_packs(recipe: Recipe, training: PackTable) -> PackTable:
    """Return the packs with each held-out document once, always with its prompt."""
    [component] = training.components
    component = replace(component, noise_variants=(), decisions=(), copies=1, is_validation=True)
    slicing = replace(training.slicing, drop_captions=0.0)
    name = recipe.validation_name
    return replace(training, name=name, components=(component,), slicing=slicing, append=False)
