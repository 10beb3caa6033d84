"""The tables that store the samples of a source after each of its joins (see `sources.join`).

    joined/<source>/0  ─►  joined/<source>/1  ─►  ...  ─►  samples/<source>

The first table is the index of the source, and each later one adds one entry of ``annotations``.
"""

import logging
import time
from dataclasses import asdict, dataclass, replace
from functools import cached_property, partial
from typing import Any

import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SAMPLES, digest
from nextscale.infra.store.part_files import encode_part, part_file
from nextscale.infra.store.storage import Storage, content_digest
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.engine.dataflow import Dataflow, Loop, RayData
from nextscale.pipelines.engine.pool import Retry, RunCosts
from nextscale.pipelines.engine.row_inputs import (
    part_version,
    path_of,
    read_row_inputs,
    write_row_inputs,
)
from nextscale.pipelines.engine.session import start_ray, uses_ray
from nextscale.pipelines.engine.table import Table, TableAction
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.formats.numpy_arrays import arrays_version
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.join import GROUP_BYTES, Join, list_joins
from nextscale.pipelines.sources.source import Source, SourceEntry

logger = logging.getLogger(__name__)

MAX_LOOP_BYTES = 512 << 20
_EXPANSION = 8  # A Parquet file may need this many times its size as rows with JSON.
_KEY_BYTES = 200


@dataclass(frozen=True)
class JoinedTable(Table):
    """The samples of a source after one `Join`. It has the parts and the metadata of its input."""

    table: str
    join: Join
    samples: TableRecord

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        return (self.samples,)

    @property
    def spec(self) -> dict[str, Any]:
        return {"annotations": self.join.settings, "source": self.join.source.identity}

    @cached_property
    def row_spec(self) -> str:
        return records.row_spec(self.spec)

    @cached_property
    def fingerprint(self) -> str:
        files = [
            f"{table.uri}|{table.file}|{arrays_version(table.reader, table.uri)}"
            for table in self.join.tables
        ]
        samples = self.samples
        return digest(self.row_spec, samples.fingerprint, samples.version, *files)

    def reuse(self, storage: Storage, old: TableRecord) -> TableRecord:
        """Return the stored record, with the current path of its source."""
        return replace(old, metadata=old.metadata | {"path": self.samples.metadata["path"]})

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        """Run the join. Raises ConfigError if a name is ambiguous, or if nothing matches."""
        started_s = time.time()
        stored_bytes = sum(table.file.size_bytes for table in self.join.tables if table.file)
        num_bytes = _EXPANSION * stored_bytes + _KEY_BYTES * self.samples.num_rows
        num_groups = ceil_div(num_bytes + 1, GROUP_BYTES)
        if num_bytes > MAX_LOOP_BYTES:
            start_ray()
        if num_bytes > MAX_LOOP_BYTES and uses_ray():
            outcome = self._write_parts(storage, RayData(GROUP_BYTES), num_groups)
        else:  # On a cluster, this single task runs in a worker instead of the driver.
            [outcome] = parallel_map(self._write_parts, [(storage, Loop(GROUP_BYTES), num_groups)])
        if isinstance(outcome, ConfigError):
            raise outcome

        num_matched = sum(row["num_matched"] for row in outcome)
        self._report(num_matched)
        parts = tuple(Part(**row["part"]) for row in sorted(outcome, key=lambda row: row["number"]))
        record = TableRecord(
            self.table, self.fingerprint, self.row_spec, "sample_id", parts, self.samples.metadata
        )
        work = {"rows_matched": num_matched}
        return records.finish(storage, record, self.spec, self.inputs, started_s, work)

    def _report(self, num_matched: int) -> None:
        """Print the number of matched samples. Raises ConfigError if it is 0."""
        settings = self.join.settings
        num_samples = self.samples.num_rows
        if not num_matched and num_samples > self.samples.num_failed:
            compared = f"`{settings.id_column}`" if settings.by == "id" else settings.by
            raise ConfigError(
                f"source `{self.join.source.name}`: no `{settings.column}` in {settings.path} is "
                f"the {compared} of a sample: correct `by`, `column` or `id_column`"
            )
        rest = ", and the others are left out" if settings.subset else ""
        logger.info(
            f"  {self.table:<28} {num_matched:,} of {num_samples:,} samples have a row in "
            f"{settings.path}{rest}"
        )

    def _write_parts(
        self, storage: Storage, flow: Dataflow, num_groups: int
    ) -> list[dict[str, Any]] | ConfigError:
        """Return a row for each written part. A mistake is returned, because Ray would wrap it."""
        parts = range(len(self.samples.parts))
        read_part = partial(self._read_part, storage)
        write_part = partial(self._write_part, storage)
        try:
            return flow.collect(self.join.run(flow, num_groups, parts, read_part, write_part))
        except ConfigError as error:
            return error

    def _read_part(self, storage: Storage, number: int) -> pa.Table:
        return storage.read_table(self.samples.path(number))

    def _write_part(
        self, storage: Storage, number: int, samples: pa.Table, is_matched: list[bool]
    ) -> pa.Table:
        """Store a part under the hash of its content, so that an unchanged part keeps its file."""
        stays = self.join.select(samples, is_matched)
        samples = samples.filter(stays)
        # Later tables know by these digests whether the media of a row may have changed.
        inputs = read_row_inputs(storage, self.samples.path(number)).filter(stays)
        data = encode_part(samples, SAMPLES, "sample_id")
        version = part_version(content_digest(data), inputs)
        origin = self.samples.parts[number].origin
        num_failed = len(samples) - samples["error"].null_count
        part = Part(part_file(origin, version), len(samples), num_failed, origin, version, version)

        path = f"{self.table}/{part.file}"
        if not storage.exists(path_of(path)):
            storage.write(path, data)
            write_row_inputs(
                storage, path, inputs, {"version": version, "num_failed": str(num_failed)}
            )
        row = {"number": number, "part": asdict(part), "num_matched": sum(is_matched)}
        return pa.Table.from_pylist([row])


def index_and_join(
    storage: Storage,
    source: Source,
    entries: list[SourceEntry],
    run: TableAction,
    table: str,
    archives: TableRecord | None = None,
) -> TableRecord:
    """Index a source, join its annotations, and return the record of the last table.

    Args:
        storage: The workspace.
        source: The source.
        entries: The source's files, from `list_source`.
        run: The action to apply to each table, normally `materialize`.
        table: The table that gets the result (see `index_phase`).
        archives: The index of the archived images to which the samples may refer.
    """
    steps = range(len(source.annotations))
    first, *later = [*(Tables.JOINED.of(source.name, str(step)) for step in steps), table]
    record = run(storage, index_phase(storage, source, entries, first, archives, grouped_as=table))
    for name, join in zip(later, list_joins(source, entries), strict=True):
        record = run(storage, JoinedTable(name, join, record))
    return record
