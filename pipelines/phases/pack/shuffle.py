"""Move documents from the tokens to their shards, and read each part of the tokens only once.

Tokens are sorted by id, and packs have a random order, so each shard has documents from all parts.
Shards are therefore written in groups that fit into a worker's memory:

1. The parts are divided into batches, by the bytes that the plan selects from them.
2. Routes: the rows of the plan are brought to the batch that contains their tokens.
3. Runs: each batch is read once, and its documents are brought to their groups.

Both use `pipelines.engine.exchange`. The runs take as much disk space as the shards. A resumed
run keeps the files that exist.
"""

from collections import abc
from itertools import pairwise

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
from nextscale.pipelines.engine.exchange import Section, gather_groups, group_by_size, write_run
from nextscale.pipelines.engine.tasks import parallel_map

Ints = NDArray[np.int64]

FILES_PER_ROUTE = 16  # files of the plan, with about 4 million rows of 40 bytes
RUN_BYTES = 1 << 28  # documents of a batch; a worker writes several runs if it has twice as many
MAX_BATCH_PARTS = 256  # so that tasks stay short if few documents of each part are packed
DOCUMENT_BYTES = 256  # of a document in a run, without its codes and ids
BATCH_ROWS = 256  # rows of tokens that are read at a time: 3 MB at level 256, 30 MB at level 1024

_PLACE = ["pack", "position", "repeat", "first_segment", "without_text"]  # columns of the plan
_DOCUMENT = ["doc_id", "task", "source"]
_CODES = ("input_codes", "target_codes")
_SEGMENT = ("kind", "role", "loss", "text_ids", "schedule", *_CODES)
_COLUMNS = [*_DOCUMENT, *(f"segments.list.element.{name}" for name in _SEGMENT), CHOICE_COLUMN]


def shuffle_documents(
    storage: Storage,
    folder: str,
    plan: abc.Sequence[str],
    tables: abc.Sequence[abc.Sequence[TableRecord]],
    group_packs: range,
    num_codes: int,
) -> list[Section]:
    """Write the documents of all packs below ``folder``, and return those of each group.

    They have the columns of tokens, with only the segments to pack and the prompts to drop, and
    those of `_PLACE`. ``tables`` contains the tokens and the noise variants of each component.
    ``group_packs`` has the first pack of each group. Raises ValueError for a code that does not
    exist in a tokenizer with ``num_codes`` codes.
    """
    all_tables = [table for variants in tables for table in variants]
    paths = [table.path(part) for table in all_tables for part in range(len(table.parts))]
    num_parts = np.array([len(table.parts) for table in all_tables], np.int64)
    ends = np.cumsum([len(variants) for variants in tables])
    first_parts = np.split(np.cumsum(num_parts) - num_parts, ends[:-1])
    blocks = [plan[i : i + FILES_PER_ROUTE] for i in range(0, len(plan), FILES_PER_ROUTE)]
    part_bytes = np.zeros(len(paths), np.int64)
    for sizes in parallel_map(
        _count_bytes, ((storage, files, first_parts, num_codes) for files in blocks)
    ):
        part_bytes[: len(sizes)] += sizes
    batches = batch_parts(part_bytes)

    routes = [f"{folder}/routes/{number:06d}" for number in range(len(blocks))]
    existing = {f"{folder}/routes/{name}" for name in storage.names(f"{folder}/routes")}
    starts = np.array([batch.start for batch in batches])
    missing = (pair for pair in zip(routes, blocks, strict=True) if pair[0] not in existing)
    for _ in parallel_map(
        _write_route, ((storage, *pair, first_parts, starts) for pair in missing)
    ):
        pass
    routed = gather_groups(storage, f"{folder}/split-routes", routes, len(batches))

    finished = (name.split("-") for name in storage.names(f"{folder}/finished"))
    num_runs = {int(batch): int(count) for batch, count in finished}
    unfinished = [number for number in range(len(batches)) if number not in num_runs]
    tasks = (
        (storage, folder, n, {i: paths[i] for i in batches[n]}, routed[n], group_packs, num_codes)
        for n in unfinished
    )
    num_runs |= dict(zip(unfinished, parallel_map(_write_runs, tasks), strict=True))
    runs = [_run_path(folder, n, run) for n in range(len(batches)) for run in range(num_runs[n])]
    groups = gather_groups(storage, f"{folder}/split-runs", runs, len(group_packs))
    if groups[0].runs != tuple(runs):  # a further pass has copied them
        storage.remove(f"{folder}/runs")
    return groups


def batch_parts(part_bytes: Ints) -> list[range]:
    """Return the parts that each task reads, given the bytes that are packed from each part."""
    sizes = np.where(part_bytes > 0, np.maximum(part_bytes, RUN_BYTES // MAX_BATCH_PARTS), 0)
    return group_by_size(sizes.tolist(), RUN_BYTES)


def token_bytes(num_codes: int) -> int:
    """Return the most bytes of a token in a run: an input and a target code, or a text id."""
    return max(2 * code_dtype(num_codes).itemsize, 4)


def _read_plan(
    storage: Storage, files: abc.Sequence[str], columns: list[str], first_parts: abc.Sequence[Ints]
) -> tuple[pa.Table, Ints]:
    """Return the packed rows of some files of the plan, and the part that contains their tokens.

    The parts of all tables are numbered consecutively. ``first_parts`` contains the number of the
    first part of each component's tables. ``columns`` must include pack and repeat.
    """
    rows = pa.concat_tables([storage.read_table(f, ["component", "part", *columns]) for f in files])
    rows = rows.filter(pc.field("pack").is_valid())
    component, repeat = rows["component"].to_numpy(), rows["repeat"].to_numpy()
    part = rows["part"].to_numpy().astype(np.int64)
    for number, first_part in enumerate(first_parts):
        is_component = component == number
        part[is_component] += first_part[repeat[is_component] % len(first_part)]
    return rows.select(columns), part


def _count_bytes(
    storage: Storage, files: abc.Sequence[str], first_parts: abc.Sequence[Ints], num_codes: int
) -> Ints:
    """Return about how many bytes these files of the plan select from each part."""
    rows, part = _read_plan(storage, files, ["pack", "repeat", "num_tokens"], first_parts)
    sizes = rows["num_tokens"].to_numpy() * token_bytes(num_codes) + DOCUMENT_BYTES
    return np.bincount(part, sizes).astype(np.int64)


def _write_route(
    storage: Storage,
    path: str,
    files: abc.Sequence[str],
    first_parts: abc.Sequence[Ints],
    batch_starts: Ints,
) -> None:
    """Split some files of the plan by the batch that contains their tokens."""
    rows, part = _read_plan(storage, files, ["token_row", "num_segments", *_PLACE], first_parts)
    batch = np.searchsorted(batch_starts, part, side="right") - 1
    write_run(storage, path, rows.append_column("part", pa.array(part)), batch, len(batch_starts))


def _write_runs(
    storage: Storage,
    folder: str,
    batch: int,
    paths: abc.Mapping[int, str],
    routed: Section,
    group_packs: range,
    num_codes: int,
) -> int:
    """Read the parts of a batch once, and write their runs. Returns the number of runs."""
    documents: list[pa.Table] = []
    num_bytes = num_runs = 0
    for part, rows in _split_by_part(routed.read(storage)):
        for table in _read_slices(storage, paths[part], rows, num_codes):
            documents.append(table)
            num_bytes += table.nbytes
            if num_bytes >= 2 * RUN_BYTES:
                _write_run(storage, _run_path(folder, batch, num_runs), documents, group_packs)
                num_bytes, num_runs = 0, num_runs + 1
    if documents:
        _write_run(storage, _run_path(folder, batch, num_runs), documents, group_packs)
        num_runs += 1
    storage.write(f"{folder}/finished/{batch:06d}-{num_runs}", b"")
    return num_runs


def _split_by_part(rows: pa.Table | None) -> abc.Iterator[tuple[int, pa.Table]]:
    """Yield each part of routed rows, and its rows in the order of the tokens."""
    if rows is not None:
        order = ("part", "token_row", "pack", "position")
        rows = rows.sort_by([(name, "ascending") for name in order])
        parts, starts = np.unique(rows["part"].to_numpy(), return_index=True)
        for part, (start, end) in zip(parts, pairwise([*starts, len(rows)]), strict=True):
            yield int(part), rows.slice(start, end - start)


def _read_slices(
    storage: Storage, path: str, rows: pa.Table, num_codes: int
) -> abc.Iterator[pa.Table]:
    """Yield the documents that ``rows`` of a route select, at most `BATCH_ROWS` at a time."""
    token_rows = rows["token_row"].to_numpy()
    with storage.open(path) as file:
        parquet = pq.ParquetFile(file)
        first = 0
        for group in range(parquet.num_row_groups):
            stop = first + parquet.metadata.row_group(group).num_rows
            if np.searchsorted(token_rows, first) < np.searchsorted(token_rows, stop):
                for batch in parquet.iter_batches(BATCH_ROWS, row_groups=[group], columns=_COLUMNS):
                    start, end = np.searchsorted(token_rows, (first, first + len(batch))).tolist()
                    for i in range(
                        start, end, BATCH_ROWS
                    ):  # more rows than the batch, with repeats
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
    table = choose_texts(table.append_column("segments", lists), rows["repeat"].to_numpy())
    packed = table["segments"].cast(pa.list_(pa.struct(list(types.items()))))
    table = table.set_column(len(_DOCUMENT), "segments", packed)
    for name in _PLACE:
        table = table.append_column(name, rows[name])
    return table.combine_chunks()


def _write_run(storage: Storage, path: str, documents: list[pa.Table], group_packs: range) -> None:
    """Write documents by group, and empty the list to free its memory."""
    rows = pa.concat_tables(documents).combine_chunks()
    documents.clear()
    group = (rows["pack"].to_numpy() - group_packs.start) // group_packs.step
    write_run(storage, path, rows, group, len(group_packs))


def _run_path(folder: str, batch: int, run: int) -> str:
    return f"{folder}/runs/{batch:06d}-{run:04d}"
