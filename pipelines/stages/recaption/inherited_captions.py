"""Let a kept image without a caption inherit one from a copy, if the rules have accepted it.

    duplicates, decisions  ─►  inherited_captions/<dataset>  ─►  captions, documents

A *donor* is a copy that was rejected only for being a copy. Its caption has therefore passed the
same scores and rules as that of a kept image, and a missing score has failed its rule.
"""

from dataclasses import dataclass
from functools import partial

import duckdb
import pyarrow as pa

from nextscale.infra.schema import INHERITED_CAPTIONS
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.table import TableAction
from nextscale.pipelines.engine.whole_table import DriverTable, WholeTable
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.sources.parts import DatasetPart
from nextscale.pipelines.stages.context import Curated

_COPY_KINDS = ("exact", "perceptual", "cropped")  # Semantic duplicates are different images.

# Most groups need no donor, and a dataset without captions has none. They are left out first,
# because the later joins spill to the driver's disk.
_FIND_COPIES = """
    CREATE TEMP TABLE copies AS
    FROM ({members}) WHERE "group" IN (
        SELECT sample_id FROM {samples}
        WHERE trim(coalesce(caption, '')) = '' AND EXISTS (FROM {samples} WHERE caption <> '')
    )
"""
# `copies` has the members of these groups. The lowest `closeness` is that of identical files.
# The final order lets DuckDB skip the rows of other parts when it reads one part.
_FIND_DONORS = """
    CREATE TEMP TABLE inherited AS
    WITH members AS (
        SELECT sample_id, file_index AS part, occurrence, trim(coalesce(caption, '')) AS caption
        FROM {samples} SEMI JOIN copies USING (sample_id)
    ), kept AS (
        SELECT sample_id FROM {decisions} WHERE status = 'kept'
    ), rejected_as_copies AS (
        SELECT sample_id FROM {decisions}
        WHERE status = 'rejected' AND len(failed_rules) > 0
            AND list_has_all($copy_rules::VARCHAR[], failed_rules)
    )
    SELECT heir.part, heir.sample_id, donor.caption, donor.sample_id AS inherited_from
    FROM copies SEMI JOIN rejected_as_copies USING (sample_id)
    JOIN members AS donor USING (sample_id)
    JOIN members AS heir ON heir.sample_id = copies."group"
    SEMI JOIN kept ON kept.sample_id = heir.sample_id
    WHERE donor.caption <> '' AND heir.caption = ''
    QUALIFY row_number() OVER (
        PARTITION BY heir.sample_id
        ORDER BY closeness, coalesce(donor.occurrence, 0), donor.sample_id
    ) = 1
    ORDER BY heir.part
"""


@dataclass(frozen=True)
class InheritedCaptions(DriverTable):
    """The captions that images get from their copies. The table is partitioned like the dataset."""

    parts: tuple[DatasetPart, ...]
    duplicates: tuple[TableRecord, ...]
    decisions: TableRecord

    def write(self, storage: Storage) -> TableRecord:
        """Find the donors of all images, and write each part of the table."""
        writer = WholeTable(storage, self.table, self.fingerprint, INHERITED_CAPTIONS, "sample_id")
        with databases.borrow(storage, *databases.machine_limits()) as con:
            self._find_donors(con, storage)
            parts = tuple(
                writer.write(part.origin, partial(_read_part, con, part.index))
                for part in self.parts
            )
        return TableRecord(self.table, self.fingerprint, "", "sample_id", parts)

    def _find_donors(self, con: duckdb.DuckDBPyConnection, storage: Storage) -> None:
        """Create the temporary table ``inherited``, with the best donor of each image."""
        members = []
        for record in self.duplicates:
            closeness = _COPY_KINDS.index(parse_table(record.table).group)
            members.append(
                f'SELECT sample_id, "group", {closeness} AS closeness '
                f"FROM {scan(storage, record)} WHERE group_size > 1"
            )
        samples = scan_files(storage, [part.samples.path(part.part) for part in self.parts])
        con.execute(_FIND_COPIES.format(members=" UNION ALL ".join(members), samples=samples))

        query = _FIND_DONORS.format(samples=samples, decisions=scan(storage, self.decisions))
        con.execute(query, {"copy_rules": self.spec["copy_rules"]})


def _read_part(con: duckdb.DuckDBPyConnection, index: int) -> pa.Table:
    return con.sql(f"FROM inherited WHERE part = {index}").to_arrow_table()


def inherit_captions(recipe: ImageRecipe, curated: Curated, run: TableAction) -> TableRecord | None:
    """Apply ``run`` to the inherited captions, or return None if no rule rejects copies."""
    if recipe.duplicates is None or not curated.parts:
        return None
    # With a model, `keep_given_if` is no rule and has judged no donor. The model writes instead.
    if recipe.captions.keep_given_if and recipe.captions.operator.engine != "given":
        return None
    # A rule that also tests other columns may have rejected a copy for its caption.
    copy_columns = {f"{kind}_duplicate" for kind in recipe.duplicates.kinds}
    copy_rules = {}
    for rule in recipe.decide.rules:
        columns = rule.columns
        if rule.keep and columns and columns <= copy_columns:
            copy_rules[rule.name] = columns

    used_columns = set().union(*copy_rules.values())
    kinds = [kind for kind in _COPY_KINDS if f"{kind}_duplicate" in used_columns]
    if not kinds:
        return None
    all_duplicates = curated.parts[0].duplicates  # All parts refer to the same tables.
    duplicates = tuple(
        record for record in all_duplicates if parse_table(record.table).group in kinds
    )
    table = InheritedCaptions(
        table=Tables.INHERITED_CAPTIONS.of(recipe.dataset),
        spec={"copy_rules": list(copy_rules)},
        inputs=(*curated.samples, *duplicates, curated.decisions),
        parts=tuple(part.place for part in curated.parts),
        duplicates=duplicates,
        decisions=curated.decisions,
    )
    return run(recipe.storage, table)
