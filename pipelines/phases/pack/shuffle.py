"""Move documents from the tokens to their shards, and read each part of the tokens only once.

Tokens are sorted by id, and packs have a random order, so each shard has documents from all parts.
Shards are therefore written in groups that fit into a worker's memory:

1. Routes: each block of the plan is split by the part that contains the tokens.
2. Runs: each part is read once, and its documents are split by group, in files of `RUN_BYTES`.
3. A worker reads its group from all runs (`read_documents`).

All files have the format of `pipelines.engine.grouped_rows`. For a billion documents with 2,000
tokens (8 TB of codes), 20,000 runs and 8,000 groups give 160 million reads of 50 KB. The runs take
as much disk space as the shards. A resumed run keeps the files that exist.
"""

from collections import abc
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.schema import TOKEN_SEGMENT
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.packing.choices import CHOICE_COLUMN, choose_texts
from nextscale.packing.members import code_dtype
from nextscale.pipelines.engine.grouped_rows import read_group, write_groups
from nextscale.pipelines.engine.tasks import each

Ints = NDArray[np.int64]

FILES_PER_ROUTE = 16  # files of the plan, with about 4 million rows of 40 bytes
RUN_BYTES = 1 << 29  # documents that a worker collects in memory before it writes them
BATCH_ROWS = 256  # rows of tokens that are read at a time: 3 MB at level 256, 30 MB at level 1024
NUM_READERS = 16  # parallel reads of a worker, because they are short and stores respond slowly

_PLACE = ["pack", "position", "copy", "first_segment", "without_text"]  # columns of the plan
_DOCUMENT = ["doc_id", "task", "source"]
_CODES = ("input_codes", "target_codes")
_SEGMENT = ("kind", "role", "loss", "text_ids", "schedule", *_CODES)
_COLUMNS = [*_DOCUMENT, *(f"segments.list.element.{name}" for name in _SEGMENT), CHOICE_COLUMN]


def shuffle_documents(
    storage: Storage,
    folder: str,
    plan: abc.Sequence[str],
    tables: abc.Sequence[abc.Sequence[TableRecord]],
    group_starts: Ints,
    num_codes: int,
) -> Ints:
    """Write the documents of all packs below ``folder``; return the number of runs of each part.

    ``tables`` contains the tokens and the noise variants of each component. Group g consists of the
    packs from ``group_starts[g]`` up to ``group_starts[g + 1]``, excluding the latter. Raises
    ValueError for a code that does not exist in a tokenizer with ``num_codes`` codes.
    """
    all_tables = [table for variants in tables for table in variants]
    paths = [table.path(part) for table in all_tables for part in range(len(table.parts))]
    num_parts = np.array([len(table.parts) for table in all_tables], np.int64)
    ends = np.cumsum([len(variants) for variants in tables])
    first_parts = np.split(np.cumsum(num_parts) - num_parts, ends[:-1])
    routes = [f"{folder}/routes/{i:06d}" for i in range(-(-len(plan) // FILES_PER_ROUTE))]
    existing = set(storage.names(f"{folder}/routes"))
    for _ in each(
        _write_route,
        (
            (storage, path, plan[i * FILES_PER_ROUTE :][:FILES_PER_ROUTE], first_parts, len(paths))
            for i, path in enumerate(routes)
            if path.rpartition("/")[2] not in existing
        ),
    ):
        pass

    finished = (name.split("-") for name in storage.names(f"{folder}/finished"))
    num_runs = {int(part): int(count) for part, count in finished}
    missing = [part for part in range(len(paths)) if part not in num_runs]
    counts = each(
        _write_runs,
        ((storage, folder, part, paths[part], routes, group_starts, num_codes) for part in missing),
    )
    num_runs |= dict(zip(missing, counts, strict=True))
    return np.array([num_runs[part] for part in range(len(paths))], np.int64)


def read_documents(storage: Storage, folder: str, num_runs: Ints, group: int) -> list[pa.Table]:
    """Return the documents of a group, as one table per run, sorted by pack and position.

    They have the columns of tokens, with only the segments to pack and the prompts to drop, and
    those of `_PLACE`. ``num_runs`` is the result of `shuffle_documents`.
    """
    parts = enumerate(num_runs.tolist())
    paths = [_run_path(folder, part, run) for part, count in parts for run in range(count)]
    with ThreadPoolExecutor(NUM_READERS) as pool:
        tables = pool.map(lambda path: read_group(storage, path, group), paths)
        return [table for table in tables if table is not None]


def _write_route(
    storage: Storage,
    path: str,
    files: abc.Sequence[str],
    first_parts: abc.Sequence[Ints],
    num_parts: int,
) -> None:
    """Split the packed rows of some files of the plan by the part that contains their tokens.

    The parts of all tables are numbered consecutively. ``first_parts`` contains the number of the
    first part of each component's tables.
    """
    columns = ["component", "part", "token_row", "num_segments", *_PLACE]
    rows = pa.concat_tables([storage.read_table(file, columns) for file in files])
    rows = rows.filter(pc.field("pack").is_valid())
    component, copy = rows["component"].to_numpy(), rows["copy"].to_numpy()
    part = rows["part"].to_numpy().astype(np.int64)
    for number, first_part in enumerate(first_parts):
        is_component = component == number
        part[is_component] += first_part[copy[is_component] % len(first_part)]
    order = np.argsort(part, kind="stable")
    rows = rows.drop_columns(["component", "part"]).take(pa.array(order))
    write_groups(storage, path, _split_rows(rows, part[order]), num_parts)


def _write_runs(
    storage: Storage,
    folder: str,
    part: int,
    path: str,
    routes: abc.Sequence[str],
    group_starts: Ints,
    num_codes: int,
) -> int:
    """Read a part of the tokens once, and write its runs. Returns their number."""
    routed = [read_group(storage, route, part) for route in routes]
    rows = [table for table in routed if table is not None]
    documents: list[pa.Table] = []
    num_bytes = num_runs = 0
    for table in _read_slices(storage, path, pa.concat_tables(rows), num_codes) if rows else ():
        documents.append(table)
        num_bytes += table.nbytes
        if num_bytes >= RUN_BYTES:
            _write_run(storage, _run_path(folder, part, num_runs), documents, group_starts)
            num_bytes, num_runs = 0, num_runs + 1
    if documents:
        _write_run(storage, _run_path(folder, part, num_runs), documents, group_starts)
        num_runs += 1
    storage.write(f"{folder}/finished/{part:06d}-{num_runs}", b"")
    return num_runs


def _read_slices(
    storage: Storage, path: str, rows: pa.Table, num_codes: int
) -> abc.Iterator[pa.Table]:
    """Yield the documents that ``rows`` of a route select, at most `BATCH_ROWS` at a time."""
    rows = rows.sort_by([(name, "ascending") for name in ("token_row", "pack", "position")])
    token_rows = rows["token_row"].to_numpy()
    with storage.open(path) as file:
        parquet = pq.ParquetFile(file)
        first = 0
        for group in range(parquet.num_row_groups):
            stop = first + parquet.metadata.row_group(group).num_rows
            if np.searchsorted(token_rows, first) < np.searchsorted(token_rows, stop):
                for batch in parquet.iter_batches(BATCH_ROWS, row_groups=[group], columns=_COLUMNS):
                    start, end = np.searchsorted(token_rows, (first, first + len(batch))).tolist()
                    for i in range(start, end, BATCH_ROWS):  # more rows than the batch, with copies
                        selected = rows.slice(i, min(BATCH_ROWS, end - i))
                        yield _select_segments(batch, first, selected, num_codes)
                    first += len(batch)
            first = stop


def _select_segments(batch: pa.RecordBatch, first: int, rows: pa.Table, num_codes: int) -> pa.Table:
    """Return the documents that ``rows`` select from a batch that starts at row ``first``."""
    row, first_segment, num_segments = (
        rows[name].to_numpy().astype(np.int64)
        for name in ("token_row", "first_segment", "num_segments")
    )
    # The pack also stores the prompt before the first segment of such a document.
    has_prompt = pc.equal(batch.column("task"), "t2i").to_numpy(zero_copy_only=False)[row - first]
    num_segments += first_segment * has_prompt
    first_segment *= ~has_prompt
    segments = batch.column("segments")
    offsets = segments.offsets.to_numpy().astype(np.int64)
    start = offsets[row - first] + first_segment
    invalid = row[start + num_segments > offsets[row - first + 1]]
    if len(invalid):
        raise ValueError(f"row {invalid[0]} of a part lacks segments that the plan selects")
    new_offsets = np.cumsum([0, *num_segments])
    index = np.repeat(start - new_offsets[:-1], num_segments) + np.arange(new_offsets[-1])
    # Codes have the same type as in the shards, because they are nearly all bytes.
    code = pa.from_numpy_dtype(code_dtype(num_codes))
    types = {name: TOKEN_SEGMENT.field(name).type for name in _SEGMENT}
    types |= dict.fromkeys(_CODES, pa.list_(code))
    values = segments.values.take(pa.array(index))
    table = pa.Table.from_batches([batch.select(_DOCUMENT).take(pa.array(row - first))])
    lists = pa.ListArray.from_arrays(pa.array(new_offsets, pa.int32()), values)
    table = choose_texts(table.append_column("segments", lists), rows["copy"].to_numpy())
    packed = table["segments"].cast(pa.list_(pa.struct(list(types.items()))))
    table = table.set_column(len(_DOCUMENT), "segments", packed)
    for name in _PLACE:
        table = table.append_column(name, rows[name])
    return table.combine_chunks()


def _write_run(storage: Storage, path: str, documents: list[pa.Table], group_starts: Ints) -> None:
    """Write documents by group, pack and position, and empty the list to free its memory."""
    rows = pa.concat_tables(documents).combine_chunks()
    documents.clear()
    pack = rows["pack"].to_numpy()
    order = np.lexsort((rows["position"].to_numpy(), pack))
    group = np.searchsorted(group_starts, pack[order], side="right") - 1
    groups = _split_rows(rows.take(pa.array(order)), group)
    write_groups(storage, path, groups, len(group_starts) - 1)


def _run_path(folder: str, part: int, run: int) -> str:
    return f"{folder}/runs/{part:06d}-{run:04d}"


def _split_rows(rows: pa.Table, group: Ints) -> dict[int, pa.Table]:
    """Split rows that are sorted by ``group`` into one table per group."""
    groups, starts = np.unique(group, return_index=True)
    lengths = np.diff(starts, append=len(rows))
    slices = zip(groups.tolist(), starts.tolist(), lengths.tolist(), strict=True)
    return {number: rows.slice(start, length) for number, start, length in slices}
