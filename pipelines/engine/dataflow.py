"""Map and group Arrow tables: in a plain loop, or with Ray Data's ``groupby``.

Both classes have the same methods, so an algorithm is written once. Each method runs to its end,
and returns opaque `Rows`. Rows can be concatenated with ``+``, and are false if there are none.
A function must be idempotent, and must not depend on the order of the rows that it receives.
"""

import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.store.fence import Fence, call_fenced, current_fences
from nextscale.pipelines.engine.session import start_ray, uses_ray
from nextscale.pipelines.engine.tasks import parallel_map

if TYPE_CHECKING:
    from nextscale.pipelines.engine.paged import Paged

GROUP_KEY = "group_key"
"""The integer column by which `map_groups` brings rows together."""
MAX_RETRIES = 10  # Ray would otherwise retry a task that lacks memory forever.
LOOP_TASKS = 8  # A loop may hold as many rows at once as this many tasks.
TASKS_PER_CPU = 32  # A shuffle of this many tasks per CPU spills 2 GB per CPU at most, by default.
PARTITIONS_PER_CPU = 4  # Ray hashes groups to partitions, so these are of unequal size.
# The driver keeps an object for each pair of tasks on both sides of a shuffle.
MAX_SHUFFLE_TASKS = 1024

Rows = list[Any]
TableFunction = Callable[[pa.Table], pa.Table]
# A function that only reads may yield several tables, so that a task never holds all its rows.
NumberFunction = Callable[[int], pa.Table | Iterator[pa.Table]]


@dataclass(frozen=True)
class Loop:
    """Runs all functions in this process. Its rows are Arrow tables."""

    task_bytes: int  # The size of the rows that one task may receive.

    @property
    def shuffle_bytes(self) -> int:
        """The size of the rows that one call of `map_groups` should receive at most."""
        return LOOP_TASKS * self.task_bytes

    def map_numbers(self, function: NumberFunction, numbers: Sequence[int]) -> Rows:
        """Return the rows of ``function(number)`` for all numbers."""
        return _with_rows(map(function, numbers))

    def run_each(self, work: Callable[[int], None], numbers: Sequence[int]) -> Iterator[None]:
        """Call ``work(number)`` for all numbers, and yield once for each finished call."""
        return map(work, numbers)

    def map_tables(self, function: TableFunction, rows: Rows) -> Rows:
        """Return the rows of ``function(table)``, for tables that divide the rows in any way."""
        return _with_rows(map(function, rows))

    def map_groups(self, function: TableFunction, rows: Rows) -> Rows:
        """Return the rows of ``function(table)``, with one table for each value of `GROUP_KEY`."""
        if not rows:
            return []
        table = pa.concat_tables(rows).combine_chunks()
        keys = table[GROUP_KEY].to_numpy()
        order = np.argsort(keys, kind="stable")
        starts = np.flatnonzero(np.diff(keys[order])) + 1
        return _with_rows(function(table.take(group)) for group in np.split(order, starts))

    def count(self, rows: Rows) -> int:
        return sum(map(len, rows))

    def collect(self, rows: Rows) -> list[dict[str, Any]]:
        """Return a few rows to the caller, in any order."""
        return [row for table in rows for row in table.to_pylist()]

    def collect_tables(self, rows: Rows) -> list[pa.Table]:
        """Return the rows to the caller as Arrow tables, in any order."""
        return rows


@dataclass(frozen=True)
class RayData:
    """Runs all functions on Ray Data, as `Loop` describes. Its rows are materialized datasets."""

    task_bytes: int
    # The fences stop writes once the driver has lost its lease.
    fences: tuple[Fence, ...] = field(default_factory=current_fences)

    @property
    def shuffle_bytes(self) -> int:
        return min(TASKS_PER_CPU * _count_cpus(), MAX_SHUFFLE_TASKS) * self.task_bytes

    def map_numbers(self, function: NumberFunction, numbers: Sequence[int]) -> Rows:
        import ray

        if not numbers:
            return []
        num_tasks = min(len(numbers), TASKS_PER_CPU * _count_cpus())
        dataset = ray.data.from_items(list(numbers), override_num_blocks=num_tasks)
        work = self._as_task(lambda table: function(table["item"][0].as_py()), function)
        return _materialize(self._configure([dataset]).map_batches, work, batch_size=1)

    def run_each(self, work: Callable[[int], None], numbers: Sequence[int]) -> Iterator[None]:
        """Use plain tasks. Ray Data would keep the driver polling during a step of many hours."""
        import ray

        from nextscale.pipelines.engine.paged import Paged

        shared = ray.put(Paged(work))
        return parallel_map(_call_paged, ((shared, number) for number in numbers))

    def map_tables(self, function: TableFunction, rows: Rows) -> Rows:
        if not rows:
            return []
        work = self._as_task(function, function)
        return _materialize(self._configure(rows).map_batches, work, batch_size=None)

    def map_groups(self, function: TableFunction, rows: Rows) -> Rows:
        if not rows:
            return []
        num_bytes = sum(dataset.size_bytes() for dataset in rows)
        # Few bytes may still stand for much work, so all CPUs get some groups.
        min_partitions = min(PARTITIONS_PER_CPU * _count_cpus(), MAX_SHUFFLE_TASKS)
        num_partitions = max(ceil_div(num_bytes, self.task_bytes), min_partitions)
        groups = self._configure(rows).groupby(GROUP_KEY, num_partitions)
        return _materialize(groups.map_groups, self._as_task(function, function))

    def count(self, rows: Rows) -> int:
        return sum(dataset.count() for dataset in rows)

    def collect(self, rows: Rows) -> list[dict[str, Any]]:
        return [row for table in self.collect_tables(rows) for row in table.to_pylist()]

    def collect_tables(self, rows: Rows) -> list[pa.Table]:
        import ray

        return ray.get([reference for dataset in rows for reference in dataset.to_arrow_refs()])

    def _configure(self, datasets: Rows) -> Any:
        """Return one dataset with all rows, whose blocks and shuffle inputs fit into a task."""
        first, *others = datasets
        dataset = first.union(*others) if others else first
        dataset.context.target_max_block_size = self.task_bytes
        dataset.context.shuffle_input_batch_bytes = 2 * self.task_bytes
        return dataset

    def _as_task(self, function: Any, named: Any) -> Callable[..., Iterator[pa.Table]]:
        """Return a fenced function for Ray Data, whose dashboard shows the name of ``named``."""
        from nextscale.pipelines.engine.paged import Paged

        paged = Paged(function)  # Its arguments may list all parts of a table.

        def task(table: pa.Table) -> Iterator[pa.Table]:
            yield from _iterate_tables([call_fenced(self.fences, paged.load(), table)])

        task.__name__ = getattr(named, "func", named).__name__
        return task


Dataflow = Loop | RayData


def run_dataflow[T](algorithm: Callable[[Dataflow], T], task_bytes: int, *, is_large: bool) -> T:
    """Run an algorithm on Ray Data if its data are large and Ray may start, or else in a loop."""
    if is_large:
        start_ray()
    if is_large and uses_ray():
        return algorithm(RayData(task_bytes))
    # On a cluster, this single task runs in a worker instead of the driver.
    [result] = parallel_map(algorithm, [(Loop(task_bytes),)])
    return result


def _call_paged(work: "Paged[Callable[[int], None]]", number: int) -> None:
    work.load()(number)


def _with_rows(results: Iterable[pa.Table | Iterator[pa.Table]]) -> Rows:
    return list(_iterate_tables(results))


def _iterate_tables(results: Iterable[pa.Table | Iterator[pa.Table]]) -> Iterator[pa.Table]:
    """Yield the tables that have rows. The others may lack the columns."""
    for result in results:
        yield from filter(len, [result] if isinstance(result, pa.Table) else result)


def _count_cpus() -> int:
    from nextscale.infra.nodes import count_cpus

    return max(1, count_cpus())


def _materialize(transform: Callable[..., Any], task: Callable[..., Any], **options: Any) -> Rows:
    """Run a method of Ray Data such as ``map_groups`` with a function for Arrow tables."""
    with without_deprecation():
        lazy = transform(task, batch_format="pyarrow", max_retries=MAX_RETRIES, **options)
    return _without_empty_blocks(lazy.materialize())


def _without_empty_blocks(dataset: Any) -> Rows:
    """Return the rows of a materialized dataset, in which every block has all columns.

    A task without output leaves a block without columns, on which Ray 2.61's shuffle may fail.
    """
    import ray

    blocks: list[tuple[Any, Any]] = []
    for bundle in dataset.iter_internal_ref_bundles():
        blocks += zip(bundle.block_refs, bundle.metadata, strict=True)
    references = [reference for reference, metadata in blocks if metadata.num_rows]
    if not references:
        return []
    return [dataset if len(references) == len(blocks) else ray.data.from_arrow_refs(references)]


@contextmanager
def without_deprecation() -> Iterator[None]:
    """Hide Ray's deprecation warning about the retry options of ``map_batches``."""
    with warnings.catch_warnings():
        # `max_retries` and `max_task_retries` have no replacement, so pyproject.toml excludes the
        # versions of Ray without them.
        warnings.filterwarnings("ignore", "`ray_remote_args` is deprecated .* in Ray 2.64")
        yield
