"""The trace of a training run: the packs that each step has read, and their documents' losses.

    traces/<hash of the run's name>/_run.json           the run, its packs and its origins
    traces/<hash>/_rank-00000.jsonl                     a rank's latest steps (its journal)
    traces/<hash>/_rank-00000-000000.parquet …          its earlier steps (its segments)

A trace is in the workspace of the packs, wherever the run's output is. Each rank writes its own
files, with one row per pack. A kill may leave a step in both the journal and a segment.

A document is stored as a short hash, which `infra.sql.training` looks up in the plan of its pack.
Its index in the pack would not identify it, because the index changes when others are removed.
"""

import hashlib
import io
import json
import re
from collections import Counter
from collections.abc import Iterable, Sequence, Set
from contextlib import suppress
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.schema import column, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import TRACES
from nextscale.infra.tables.own_files import own_files

JOURNAL_STEPS = 100  # A journal is moved into a segment after this many steps.
SEGMENT_DOCUMENTS = 1 << 20  # A segment is rewritten with further steps until it has this many.
_ROW_GROUP_PACKS = 1024
_RUN = "_run.json"
_JOURNAL = re.compile(r"_rank-([0-9]+)\.jsonl")

METRICS = [
    column("loss", pa.float32(), "nats", "Weighted mean over all targets of the step."),
    column("text_loss", pa.float32(), "nats", "Mean over the text. Null without such targets."),
    column("vision_loss", pa.float32(), "nats", "Weighted mean over the codes, or null."),
    column("gradient_norm", pa.float32(), "", "Norm of the gradient before clipping."),
    column("learning_rate", pa.float32(), "", "Learning rate of the step."),
]
"""The values of the log that a trace repeats, because the log may be outside of the workspace."""
_DOCUMENT = pa.struct(
    {
        "hash": pa.uint32(),
        "occurrence": pa.int32(),  # Counts the equal hashes in a pack, from 1.
        "without_text": pa.bool_(),
        "loss": pa.float32(),
        "loss_weight": pa.float32(),
    }
)
TRACE = pa.schema(
    {
        "step": pa.int64(),
        "epoch": pa.int32(),
        "rank": pa.int32(),
        "pack": pa.int64(),
        "documents": pa.list_(_DOCUMENT),
        # Only the first pack of the first rank has the step's metrics.
        "metrics": pa.struct([field.remove_metadata() for field in METRICS]),
    }
)
Row = dict[str, Any]
"""A row of `TRACE`."""

HASH_SQL = "('0x' || md5(doc_id || '/' || repeat)[:8])::UINTEGER"
"""`hash_document` for a row of a plan."""


def hash_document(doc_id: str, repeat: int) -> int:
    """Return 32 bits that distinguish a repeat of a document from the others in its pack."""
    md5 = hashlib.md5(f"{doc_id}/{repeat}".encode(), usedforsecurity=False)
    return int(md5.hexdigest()[:8], 16)


class TracedDocument(NamedTuple):
    """A document in a pack, as the model has received it."""

    doc_id: str
    repeat: int
    without_text: bool  # Whether its prompt was dropped in this epoch.


def describe_documents(
    documents: Iterable[TracedDocument], sums: Iterable[Sequence[float]]
) -> list[dict[str, Any]]:
    """Return the column ``documents`` of a pack, given each one's (weight, weight x loss)."""
    described = []
    # The pieces of a document have the same hash, so they are numbered in their order.
    occurrences = Counter[int]()
    for document, (weight, weighted_loss) in zip(documents, sums, strict=True):
        hash_ = hash_document(document.doc_id, document.repeat)
        occurrences[hash_] += 1
        described.append(
            {
                "hash": hash_,
                "occurrence": occurrences[hash_],
                "without_text": document.without_text,
                "loss": weighted_loss / weight if weight else None,
                "loss_weight": weight,
            }
        )
    return described


class Origin(NamedTuple):
    """An earlier training of the weights from which a run starts."""

    run_id: str
    step: int  # The last step that the weights have seen.


class TracedRun(NamedTuple):
    """A training run that has a trace."""

    name: str  # See `pins.run_name`.
    pin: str  # The path of the record of the packs that it has last read.
    run_id: str  # Its checkpoints and models also have this id, wherever they are moved.
    datasets: Sequence[str | None]  # The dataset of each component of the packs.
    origins: Sequence[Origin] = ()  # All earlier trainings on packs, oldest first.


def trace_folder(run: str) -> str:
    """Return the folder with the trace of the run that has this name."""
    return f"{TRACES}/{digest(run)[:12]}"


def save_run(storage: Storage, run: TracedRun) -> None:
    """Add a run to the views. Its first rank must have called `RankTrace.rewind`."""
    storage.write_json(f"{trace_folder(run.name)}/{_RUN}", run._asdict())


def list_runs(storage: Storage) -> list[TracedRun]:
    """Return the runs that have a trace and whose packs are not released, sorted by name."""
    return sorted(run for run in _read_runs(storage) if storage.exists(run.pin))


def _read_runs(storage: Storage) -> list[TracedRun]:
    paths = (f"{TRACES}/{name}/{_RUN}" for name in storage.names(TRACES))
    runs = (TracedRun(**storage.read_json(path)) for path in filter(storage.exists, paths))
    return [run._replace(origins=[Origin(*origin) for origin in run.origins]) for run in runs]


def set_aside(storage: Storage, run: str, run_id: str) -> None:
    """If another run has had this name, rename its trace to ``<name>@<start of its id>``.

    Its models may have been moved, so a takedown must still be able to name it.
    """
    folder = trace_folder(run)
    if not storage.exists(f"{folder}/{_RUN}"):
        return
    earlier = TracedRun(**storage.read_json(f"{folder}/{_RUN}"))
    if earlier.run_id == run_id:
        return
    name = f"{run}@{earlier.run_id[:8]}"
    for path in own_files(storage, folder):
        if not path.endswith(_RUN):
            storage.write(path.replace(folder, trace_folder(name), 1), storage.read(path))
    save_run(storage, earlier._replace(name=name))
    _remove_files(storage, run)


def remove_trace(storage: Storage, run: str) -> None:
    """Delete the traces of all runs that have had this name."""
    for traced in _read_runs(storage):
        if traced.name == f"{run}@{traced.run_id[:8]}":
            _remove_files(storage, traced.name)
    _remove_files(storage, run)


def _remove_files(storage: Storage, run: str) -> None:
    """Delete a trace, beginning with the file that adds it to the views."""
    storage.remove(f"{trace_folder(run)}/{_RUN}")
    for path in own_files(storage, trace_folder(run)):
        storage.remove(path)


def list_ranks(storage: Storage, run: str) -> list[int]:
    """Return all ranks that a run has ever had."""
    matches = map(_JOURNAL.fullmatch, storage.names(trace_folder(run)))
    return [int(match[1]) for match in matches if match]


class RankTrace:
    """The files of one rank in a trace. Errors of the store are not caught."""

    def __init__(self, storage: Storage, run: str, rank: int) -> None:
        self._storage = storage
        self._prefix = f"{trace_folder(run)}/_rank-{rank:05d}"
        self._journal = f"{self._prefix}.jsonl"
        self._last_segment = 0
        while storage.exists(self._segment(self._last_segment + 1)):
            self._last_segment += 1

    def rewind(self, step: int) -> None:
        """Create the files, or remove their rows after ``step``. Call this before `append`."""
        if not self._storage.exists(self._segment(0)):
            self.write_segment(0, TRACE.empty_table())
        if not self._storage.exists(self._journal):
            self._storage.write(self._journal, b"")
        self.compact()

        while True:
            path = self._segment(self._last_segment)
            rows = self._storage.read_table(path)
            kept = rows.filter(pc.less_equal(rows["step"], step))
            if len(kept) or not self._last_segment:
                break
            self._storage.remove(path)
            self._last_segment -= 1
        if len(kept) < len(rows):
            self.write_segment(self._last_segment, kept)

    def append(self, rows: Sequence[Row]) -> None:
        """Store the packs of one step."""
        # Compacting first leaves a row in the journal, which `is_unfinished` relies on.
        if rows[0]["step"] % JOURNAL_STEPS == 0:
            self.compact()
        if self._storage.is_local:
            with open(self._storage.path(self._journal), "ab") as file:
                file.write(_encode_lines(rows))
        else:  # An object store cannot append.
            earlier = self._storage.read(self._journal)
            self._storage.write(self._journal, earlier + _encode_lines(rows))

    def compact(self) -> None:
        """Move the rows of the journal into the last segment, or into a new one if that is full."""
        journal = _decode_lines(self._storage.read(self._journal))
        if journal:
            stored = self._storage.read_table(self._segment(self._last_segment))
            last_step = pc.max(stored["step"]).as_py() or 0
            new_rows = [row for row in journal if row["step"] > last_step]
            if new_rows and len(pc.list_flatten(stored["documents"])) >= SEGMENT_DOCUMENTS:
                self._last_segment += 1
                stored = TRACE.empty_table()
            rows = pa.concat_tables([stored, pa.Table.from_pylist(new_rows, TRACE)])
            self.write_segment(self._last_segment, rows)
        self._storage.write(self._journal, b"")

    def remove_documents(self, removed: Set[tuple[int, int]]) -> None:
        """Delete the hashes and losses of documents, which are given as (pack, hash)."""
        packs = {pack for pack, _ in removed}

        def clear(row: Row) -> Row:
            kept = [doc for doc in row["documents"] if (row["pack"], doc["hash"]) not in removed]
            return row | {"documents": kept}

        journal = self._storage.read(self._journal)
        # This also drops a line that a kill has cut off, which may contain one of the documents.
        lines = _encode_lines(map(clear, _decode_lines(journal)))
        if lines != journal:
            self._storage.write(self._journal, lines)

        for number in range(self._last_segment + 1):
            path = self._segment(number)
            if packs.isdisjoint(self._storage.read_table(path, ["pack"])["pack"].to_pylist()):
                continue
            rows = self._storage.read_table(path)
            is_affected = pc.field("pack").isin(packs)
            cleared = [clear(row) for row in rows.filter(is_affected).to_pylist()]
            tables = [rows.filter(~is_affected), pa.Table.from_pylist(cleared, TRACE)]
            self.write_segment(number, pa.concat_tables(tables).sort_by("step"))

    def is_unfinished(self) -> bool:
        """Return whether the journal has rows, as it has during a run or after a kill."""
        return bool(self._storage.read(self._journal))

    def _segment(self, number: int) -> str:
        return f"{self._prefix}-{number:06d}.parquet"

    def write_segment(self, number: int, rows: pa.Table) -> None:
        """Create or replace a segment. The rows must be sorted by step."""
        self._storage.write(self._segment(number), _encode_segment(rows))


def _encode_segment(rows: pa.Table) -> bytes:
    """Return rows of `TRACE` as a Parquet file in which a query for a step skips most rows."""
    buffer = io.BytesIO()
    pq.write_table(
        rows,
        buffer,
        row_group_size=_ROW_GROUP_PACKS,
        compression="zstd",
        use_dictionary=False,  # Hashes and losses rarely repeat.
        column_encoding=dict.fromkeys(("step", "pack"), "DELTA_BINARY_PACKED"),
        write_statistics=["step", "epoch", "rank", "pack"],
        store_schema=False,
    )
    return buffer.getvalue()


def _decode_lines(journal: bytes) -> list[Row]:
    """Return the rows of a journal, without a last line that a kill has cut off."""
    rows = []
    for line in journal.splitlines():
        with suppress(ValueError):
            rows.append(json.loads(line))
    return rows


def _encode_lines(rows: Iterable[Row]) -> bytes:
    return "".join(f"{json.dumps(row)}\n" for row in rows).encode()
