"""Find the data that a workspace has stored of samples which have since entered its blocklist."""

import shlex

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import parquet_files
from nextscale.operators.image.blocklist import STAGE
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.recipe import Recipe

CONDITION = "blocked IS NOT NULL"  # This SQL selects the listed samples, as in `forget --where`.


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
