"""Topic resampling of a Ray dataset, with the quotas of `decisions.balance`."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import convert
from nextscale.infra.errors import ConfigError
from nextscale.infra.sql.queries import connect_in_memory
from nextscale.operators.image.level_image import LevelImage
from nextscale.pipelines.decisions.balance import (
    UNUSABLE,
    Balance,
    absent_topics,
    prepare_quota,
    repeats_sql,
)
from nextscale.pipelines.ray_data.forms import (
    check_columns,
    errors_of,
    known_schema,
    restore,
    schema_of,
)
from nextscale.pipelines.ray_data.steps import worker_errors
from nextscale.pipelines.stages.inputs import passes_gate

if TYPE_CHECKING:
    from ray.data import Dataset

logger = logging.getLogger(__name__)

_TOPICS = pa.schema({"topic": pa.string(), "sample_id": pa.string()})


def resample(
    dataset: "Dataset",
    settings: Balance | Mapping[str, Any] | None = None,
    *,
    materialize: bool = True,
    **keys: Any,
) -> "Dataset":
    """Drop rows of frequent topics, as a recipe does with the same ids (paper, 5.2 and 5.4).

    This call runs the dataset, because it has to count the topics. Rows with an error, and rows
    without a topic, all stay.

    Args:
        dataset: A dataset with ``sample_id``, and with ``topic`` from the operator `topics`.
        settings: The whole section ``decide.balance`` of a recipe.
        materialize: Whether to keep all rows in Ray's object store, so that they are computed only
            once. For large data, write the scored rows to Parquet, read them again, and pass False.
        keys: Keys of that section, such as ``share=0.9``. ``by`` must be the name of a column. With
            ``level``, only the images that are large enough for this resolution are counted.

    Raises:
        ConfigError: The settings are invalid or repeat rows, or a column is missing.
    """
    section = asdict(settings) if isinstance(settings, Balance) else settings or {}
    balance = convert({**section, **keys}, Balance, "balance")
    if balance.max_repeats > 1:
        raise ConfigError(
            f"resample: max_repeats is {balance.max_repeats}, but only recipes repeat rows: use 1"
        )
    schema = known_schema(dataset)
    if schema is not None:
        check_columns(
            "resample", schema_of(pa.Table.from_batches([], schema)), ["sample_id", balance.by]
        )

    if materialize:
        with worker_errors(dataset):
            dataset = dataset.materialize()
    quota = _compute_quota(dataset, balance)

    def filter_and_resample(batch: pa.Table) -> pa.Table:
        rows = _topics_of(batch, balance).append_column("row", pa.arange(0, len(batch)))
        with duckdb.connect(config={"threads": 1}) as con:
            con.register("rows", rows)
            con.register("quota", quota)
            kept = con.sql(
                "SELECT row FROM rows LEFT JOIN quota USING (topic) "
                f"WHERE {repeats_sql(balance)} > 0 ORDER BY row"
            ).to_arrow_table()
        return batch.take(kept["row"])

    return dataset.map_batches(filter_and_resample, batch_format="pyarrow", batch_size=None)


def _compute_quota(dataset: "Dataset", balance: Balance) -> pa.Table:
    """Return the table ``quota`` of `prepare_quota`, which has one row for each topic."""

    def list_topics(batch: pa.Table) -> pa.Table:
        rows = _topics_of(batch, balance)
        if balance.level is None or not balance.depends_on_counts:
            return rows
        check_columns("resample", batch.schema, ["width", "height"])
        prefixes = pc.if_else(passes_gate(LevelImage(balance.level).fits_sql, batch), "", UNUSABLE)
        return rows.set_column(0, "topic", pc.binary_join_element_wise(prefixes, rows["topic"], ""))

    def scan(query: str, tables: Mapping[str, pa.Table]) -> Iterator[pa.Table]:
        ranked = f"SELECT *, {balance.u} AS value FROM topics WHERE topic IS NOT NULL"

        def sample_topics(batch: pa.Table) -> pa.Table:
            with connect_in_memory() as con:
                for name, rows in {"topics": batch, **tables}.items():
                    con.register(name, rows)
                return con.sql(f"WITH ranked AS ({ranked}) {query}").to_arrow_table()

        yield sample_topics(_TOPICS.empty_table())  # A dataset may have no batch at all.
        samples = topics.map_batches(sample_topics, batch_format="pyarrow", batch_size=None)
        yield from filter(len, samples.iter_batches(batch_size=None, batch_format="pyarrow"))

    topics = dataset.map_batches(list_topics, batch_format="pyarrow", batch_size=None)
    with worker_errors(topics):
        topics = topics.materialize()
    with connect_in_memory() as con:
        prepare_quota(con, scan, topics.count(), balance)
        quota = con.sql("FROM quota").to_arrow_table()
        for topic in absent_topics(con, balance):
            logger.warning(f"  warning: resample names the topic `{topic}`, which no row has")
        return quota


def _topics_of(batch: pa.Table, balance: Balance) -> pa.Table:
    """Return each row's topic and id. The topic is null for rows that cannot be resampled."""
    check_columns("resample", schema_of(batch), ["sample_id", balance.by])
    ids = batch["sample_id"].cast(pa.string())
    is_usable = pc.and_(errors_of(batch).is_null(), ids.is_valid())
    topics = pc.if_else(is_usable, restore(batch[balance.by], pa.string()), None)
    return pa.table([topics, ids], _TOPICS)
