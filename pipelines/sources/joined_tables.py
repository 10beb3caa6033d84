"""The table that stores the samples of a source with the values of its ``annotations``.

    unjoined/<source>  ─►  samples/<source>

Both tables have the same parts, rows and versions of files. Later tables therefore only compute a
row again if they read a column that a join has changed.
"""

import itertools
import json
import logging
import time
from collections import Counter
from dataclasses import asdict, dataclass, replace
from functools import cached_property, partial
from operator import itemgetter
from typing import Any

import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import SAMPLES, digest
from nextscale.infra.store.part_files import part_file, to_stored_form
from nextscale.infra.store.row_digest import digest_rows
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, records
from nextscale.infra.tables.migrations.file_versions import list_file_versions
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.engine.dataflow import GROUP_KEY, Dataflow, run_dataflow
from nextscale.pipelines.engine.pool import Retry, RunCosts, count_failed
from nextscale.pipelines.engine.row_inputs import (
    CONTENT_DIGEST,
    keeps_file_version,
    part_version,
    path_of,
    read_row_inputs,
    with_operators,
    write_row_inputs,
)
from nextscale.pipelines.engine.table import Table
from nextscale.pipelines.sources.annotations import BATCH_ROWS, read_notes, sample_key
from nextscale.pipelines.sources.formats.numpy_arrays import arrays_version
from nextscale.pipelines.sources.join import GROUP_BYTES, Join, empty_match
from nextscale.pipelines.sources.joined_values import MATCHED, Counts, add_matches
from nextscale.pipelines.sources.source import Source

logger = logging.getLogger(__name__)

MAX_LOOP_BYTES = 512 << 20
_EXPANSION = 8  # A Parquet file may need this many times its size as rows with JSON.
_KEY_BYTES = 300


@dataclass(frozen=True)
class JoinedTable(Table):
    """The samples of a source after its joins. It has the parts and the metadata of its index."""

    table: str
    source: Source
    joins: tuple[Join, ...]
    index: TableRecord

    @property
    def inputs(self) -> tuple[TableRecord, ...]:
        return (self.index,)

    @property
    def spec(self) -> dict[str, Any]:
        return {"annotations": self.source.annotations, "source": self.source.identity}

    @cached_property
    def row_spec(self) -> str:
        return records.row_spec(self.spec)

    @cached_property
    def fingerprint(self) -> str:
        files = [
            f"{join.step}|{table.uri}|{table.file}|{arrays_version(table.reader, table.uri)}"
            for join in self.joins
            for table in join.tables
        ]
        return digest(self.row_spec, self.index.fingerprint, self.index.version, *files)

    def reuse(self, storage: Storage, old: TableRecord) -> TableRecord:
        """Return the stored record, with the current path of its source."""
        return replace(old, metadata=old.metadata | {"path": self.index.metadata["path"]})

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        """Run the joins. Raises ConfigError for a damaged table, a repeated key, or no match."""
        started_s = time.time()
        is_large = sum(map(self._estimate_bytes, self.joins)) > MAX_LOOP_BYTES
        outcome = run_dataflow(partial(self._write_parts, storage), GROUP_BYTES, is_large=is_large)
        if isinstance(outcome, ConfigError):
            raise outcome

        results = sorted((json.loads(row["result"]) for row in outcome), key=itemgetter("number"))
        counts: Counts = Counter()
        for result in results:
            counts.update({(step, name): count for (step, name), count in result["counts"]})
        self._report(counts)
        parts = tuple(Part(**result["part"]) for result in results)
        record = TableRecord(
            self.table, self.fingerprint, self.row_spec, "sample_id", parts, self.index.metadata
        )
        return records.finish(storage, record, self.spec, self.inputs, started_s)

    def _estimate_bytes(self, join: Join) -> int:
        stored_bytes = sum(table.file.size_bytes for table in join.tables if table.file)
        return _EXPANSION * stored_bytes + _KEY_BYTES * self.index.num_rows

    def _report(self, counts: Counts) -> None:
        """Print how many samples each table has matched, and which of its values are not used."""
        for join in self.joins:
            rest = ", and the others are rejected" if join.settings.subset else ""
            logger.info(
                f"  {self.table:<28} {counts[join.step, MATCHED]:,} of {self.index.num_rows:,} "
                f"samples have a row in {join.settings.path}{rest}"
            )
        for (step, name), count in sorted(counts.items()):
            if name != MATCHED:
                logger.warning(
                    f"  {self.table:<28} {count:,} samples keep the `{name}` that they have, "
                    f"although {self.joins[step].settings.path} has another: to get both, rename "
                    "its column"
                )

    def _write_parts(self, storage: Storage, flow: Dataflow) -> list[dict[str, Any]] | ConfigError:
        """Return a row for each written part. A mistake is returned, because Ray would wrap it."""
        num_parts = len(self.index.parts)
        read_part = partial(self._read_part, storage)
        # A takedown may have removed the only samples that a table lists.
        has_tombstones = self.index.num_failed > 0 and forgotten.exist(storage)
        needs_match = self.index.num_rows > self.index.num_failed and not has_tombstones

        all_matches = flow.map_numbers(empty_match, range(num_parts))
        for join in self.joins:
            num_groups = ceil_div(self._estimate_bytes(join) + 1, GROUP_BYTES)
            try:
                matches = join.match(
                    flow, num_groups, num_parts, read_part, range(len(join.tables))
                )
            except ConfigError as error:
                return error
            if needs_match and not matches:
                return self._explain_no_match(storage, join)
            all_matches += matches
        file_versions = list_file_versions(records.load_record(storage, self.table))
        write_part = partial(self._write_part, storage, file_versions)
        return flow.collect(flow.map_groups(write_part, all_matches))

    def _explain_no_match(self, storage: Storage, join: Join) -> ConfigError:
        """Return an error with an example of the keys on both sides, and with a key that fits."""
        settings = join.settings
        batches = itertools.islice(read_notes(self.source, settings, join.tables[0]), 1)
        listed = [key for notes in batches for key in notes["key"].drop_null().to_pylist()]
        samples = self._read_part(storage, 0)
        own = (key for _, _, key, *_ in join.list_keys(samples))

        fix = "correct `by`, `column` or `id_column`, or set `remove_prefix` of the source"
        rows = [row for row in samples[:BATCH_ROWS].to_pylist() if not row["error"]]
        for by in ("stem", "name", "member", "path"):  # The most specific one wins.
            keys = {sample_key(self.source, replace(settings, by=by), row) for row in rows}
            if not keys.isdisjoint(listed):
                fix = f"set `by: {by}`"
        compared = f"`{settings.id_column}`" if settings.by == "id" else settings.by
        return ConfigError(
            f"source `{self.source.name}`: no `{settings.column}` in {settings.path}, such as "
            f"{next(iter(listed), None)!r:.100}, is the {compared} of a sample, such as "
            f"{next(own, None)!r:.100}: {fix}"
        )

    def _read_part(self, storage: Storage, number: int) -> pa.Table:
        return storage.read_table(self.index.path(number))

    def _write_part(
        self, storage: Storage, file_versions: dict[str, Part], matches: pa.Table
    ) -> pa.Table:
        """Store a part under the hash of its content, so that an unchanged part keeps its file."""
        number = matches[GROUP_KEY][0].as_py()
        samples, counts = add_matches(self.source, self._read_part(storage, number), matches)
        samples = to_stored_form(samples, SAMPLES, "sample_id")

        # With these digests, `row_versions` are those of the index, so no video looks changed.
        inputs = read_row_inputs(storage, self.index.path(number))
        versions = with_operators(inputs[CONTENT_DIGEST].to_numpy(), self.index.row_spec)
        digests = pa.array(with_operators(versions, self.row_spec))
        inputs = inputs.drop_columns(CONTENT_DIGEST).append_column(CONTENT_DIGEST, digests)

        version = part_version(digest_rows(samples), inputs)
        origin = self.index.parts[number].origin
        earlier = file_versions.get(origin)
        if earlier and keeps_file_version(storage, self.table, earlier, samples, inputs):
            version = earlier.version
        num_failed = count_failed(samples)
        part = Part(part_file(origin, version), len(samples), num_failed, origin, version, version)
        path = f"{self.table}/{part.file}"
        if not storage.exists(path_of(path)):
            storage.write_rows(path, samples)
            write_row_inputs(
                storage, path, inputs, {"version": version, "num_failed": str(num_failed)}
            )
        # With JSON, the results of all parts have the same schema.
        result = {"number": number, "part": asdict(part), "counts": list(counts.items())}
        return pa.table({"result": [json.dumps(result)]})
