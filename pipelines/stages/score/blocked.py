"""Apply a recipe's `blocklist` as a score group that runs first and fails all listed samples.

    samples/<source>  ─►  scores/<source>/blocklist  ─►  the other score groups

No later phase reads a failed sample. A changed list recomputes only this table. Downloads and
previews use the same operator, so that a listed image is neither stored nor shown. Code that shows
samples must find them with `sources.look_up`, which gives listed samples their error.
"""

import shlex
from dataclasses import dataclass
from functools import cached_property

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import parquet_files
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.image.blocklist import STAGE, Blocklist
from nextscale.operators.image.prepared_lists import KINDS
from nextscale.pipelines.decisions.columns import describe_columns, score_schema
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.image_files import read_image_files
from nextscale.pipelines.sources.page_images import image_places
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.inputs import SampleInput

CONDITION = "blocked IS NOT NULL"  # This SQL selects the listed samples, as in `forget --where`.


@dataclass(frozen=True)
class ImageFilesInput(SampleInput):
    """Samples of a source with the files and URLs of all their images."""

    @property
    def columns(self) -> tuple[str, ...]:
        return (*super().columns, "image_files", "image_urls")

    @cached_property
    def _locations_version(self) -> str:
        """A string that changes whenever image paths may resolve to different files."""
        return super()._locations_version + image_places(self.source)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        return read_image_files(self.source, rows)


def blocklist_phase(blocklist: Blocklist, source: Source, samples: TableRecord) -> Phase:
    """Return the phase that checks all images of a source against the blocklist."""
    schema = score_schema([blocklist])
    return Phase(
        table=Tables.SCORES.of(source.name, STAGE),
        key="sample_id",
        schema=schema,
        input=ImageFilesInput(source, samples),
        num_parts=len(samples.parts),
        operators=(blocklist,),
        pool=Pool(batch_rows=16),  # Batches are small, because a web page may have many images.
        inputs=(samples,),
        metadata={"columns": describe_columns(schema)},
    )


def check_blocklist(recipe: Recipe) -> None:
    """Raise ConfigError if the blocklist is empty, misplaced, or unsupported for the modality."""
    if recipe.blocklist:
        recipe.require_modality("`blocklist`", "image", "pair", "web", "conversation")
        if not recipe.blocklist.paths:
            raise ConfigError(f"`blocklist` has no list: set one of {', '.join(KINDS)} to a file")

    for group in recipe.scores:
        if any(isinstance(operator, Blocklist) for operator in group.operators):
            raise ConfigError(
                f"scores.{group.name}: `blocklist` also applies to downloads and reports: move it "
                "to the top of the recipe, as in `blocklist: {md5: FILE}`"
            )
        if group.name == STAGE and recipe.blocklist:
            raise ConfigError(f"score group `{STAGE}` has the table of `blocklist`: rename it")


def require_no_blocked_data(recipe: Recipe, name: str = "") -> None:
    """Raise ConfigError if the workspace still stores data of samples that are now blocklisted.

    Call this when the decisions are up to date. A run cannot delete the data itself, because other
    runs may be reading the files. The error therefore asks the user to run a takedown.

    Args:
        recipe: The recipe with the blocklist.
        name: The recipe's file, for the command in the error message.
    """
    if recipe.blocklist is None:
        return
    storage = recipe.storage
    records = [
        load_existing(storage, Tables.SCORES.of(source.name, STAGE)) for source in recipe.sources
    ]
    # Blocklisted samples are stored as failed rows, so tables without failures can be skipped.
    blocked_sql = " UNION ALL ".join(
        f"SELECT sample_id FROM {scan(storage, record)} WHERE {CONDITION}"
        for record in records
        if record.num_failed
    )
    if not blocked_sql:
        return
    stored_sql = _stored_samples_sql(storage)
    if not stored_sql:
        return

    with databases.borrow(storage) as con:
        sql = f"SELECT count(*) FROM ({blocked_sql}) SEMI JOIN ({stored_sql}) USING (sample_id)"
        [(count,)] = con.execute(sql).fetchall()
    if count:
        command = f'nextscale forget {shlex.quote(name or "RECIPE")} --where "{CONDITION}"'
        raise ConfigError(
            f"the workspace still has data of {count:,} samples of dataset {recipe.dataset} that "
            f"are on its blocklist now: run `{command}`, and then this command again"
        )


def _stored_samples_sql(storage: Storage) -> str:
    """Return SQL for the ids of samples with downloads, scores or documents in any table version.

    The blocklist's own scores do not count. The result is empty if there are no such files.
    """
    has_file = "len(list_filter(downloads, lambda image: image.uri IS NOT NULL)) > 0"
    selects = []
    # Each entry has a kind of table, a column that its files must have, and a query for them.
    for kind, column, select in (
        (Tables.SAMPLES, "downloads", f"SELECT sample_id FROM {{}} WHERE {has_file}"),
        (Tables.SCORES, "sample_id", "SELECT sample_id FROM {}"),
        (Tables.DOCUMENTS, "sample_ids", "SELECT unnest(sample_ids) AS sample_id FROM {}"),
    ):
        files = parquet_files(storage, kind, column)
        files = [file for file in files if parse_table(file).group != STAGE]
        if files:
            selects.append(select.format(scan_files(storage, files, by_name=True)))
    return " UNION ALL ".join(selects)
