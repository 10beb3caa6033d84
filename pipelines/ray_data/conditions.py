"""Evaluate the SQL conditions of recipes on the rows of a Ray dataset."""

from functools import lru_cache
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import convert
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.pipelines.decisions.rules import check_condition
from nextscale.pipelines.decisions.values import columns_of, value_sql
from nextscale.pipelines.ray_data.forms import errors_of, known_schema, require_columns, restore

if TYPE_CHECKING:
    from ray.data import Dataset

_check = lru_cache(maxsize=32)(check_condition)


def filter_rows(dataset: "Dataset", keep: str) -> "Dataset":
    """Drop the rows that fail an SQL condition, as a rule of a recipe does.

    Unlike with Ray's ``filter``, rows with an ``error`` stay, so that `write_packs` counts them.

    Args:
        dataset: Any dataset.
        keep: A condition over its columns, such as ``aesthetic > 3.9``. Null counts as false.

    Raises:
        ConfigError: The condition is invalid, or names a missing column.
    """
    convert(keep, str, "keep")
    schema = known_schema(dataset)
    if schema is not None:
        meets(schema.empty_table(), keep, "filter_rows")

    def filter_and_resample(batch: pa.Table) -> pa.Table:
        return batch.filter(pc.or_(meets(batch, keep, "filter_rows"), errors_of(batch).is_valid()))

    return dataset.map_batches(filter_and_resample, batch_format="pyarrow", batch_size=None)


def meets(batch: pa.Table, condition: str, place: str) -> pa.ChunkedArray:
    """Return which rows meet a condition. Raises a ConfigError that starts with ``place``."""
    by_name = {name.lower(): name for name in batch.column_names}
    try:
        names = [by_name.get(name, name) for name in sorted(columns_of(condition))]
    except KeyError, ValueError:
        names = []  # The check below explains what is wrong with the syntax.
    require_columns(place, batch.schema, names)
    rows = pa.table({name: restore(batch[name]) for name in names} or {"_": pa.nulls(len(batch))})
    _check(condition, rows.schema, place)
    with connect_in_memory() as con:
        con.register("rows", rows)
        query = f"SELECT coalesce({value_sql(condition)}, false) FROM rows"
        return con.sql(query).to_arrow_table().column(0)
