"""Move documents from the tokens to their shards, and read each part of the tokens only once.

Tokens are sorted by id, and packs have a random order, so each shard has documents from all parts.
Shards are therefore written in groups that fit into a worker's memory:

1. The parts are divided into *batches*, by the bytes that the plan selects from them.
2. The plan's rows are partitioned by the batch that has their tokens. These files are the *routes*.
3. Each batch is read once, and its documents are partitioned by group. These files are the *runs*.

Steps 2 and 3 use `pipelines.engine.exchange`. The runs take as much disk space as the shards. After
an interruption, existing files are reused.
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
from nextscale.packing.members import TEXT_DTYPE, code_dtype, is_text_piece
from nextscale.pipelines.engine.exchange import Section, gather_groups, group_by_size, write_run
from nextscale.pipelines.engine.tasks import parallel_map

Ints = NDArray[np.int64]

FILES_PER_ROUTE = 16  # This many plan files have about 4 million rows of 40 bytes.
RUN_BYTES = 1 << 28  # Target size of a batch. At twice this size, a worker starts another run.
MAX_BATCH_PARTS = 256  # This keeps tasks short if few documents from each part are packed.
DOCUMENT_BYTES = 256  # Estimated size of a document in a run, without its codes and text ids.
BATCH_ROWS = 256  # Documents that are read at a time: 3 MB at level 256, and 30 MB at level 1024.
MAX_COPIED_IDS = 1 << 24  # Each piece of a text starts as a copy of the whole text.

# These columns of the plan stay with each document until it is in its pack.
_PLACE = ["pack", "position", "repeat", "first_segment", "without_text"]
_DOCUMENT = ["doc_id", "task", "source"]
_CODES = ("input_xor", "target_codes")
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
    """Copy all planned documents to temporary files, partitioned by their group of shards.

    One task reads a *batch* of token parts. It gets its rows of the plan from files called
    *routes*, and writes its documents to files called *runs*. Finished files survive an
    interruption.

    Args:
        storage: The workspace.
        folder: The folder for the temporary files.
        plan: The files of the plan.
        tables: For each component, its tokens table followed by its noise variants.
        group_packs: The first pack of each group.
        num_codes: The size of the tokenizer's codebook, which determines the dtype of the codes.

    Returns:
        The location of each group's documents. They have doc_id, task, source, the columns in
        `_PLACE`, and the segments to pack, still including any prompt to drop.

    Raises:
        ValueError: A code is too large, or a document lacks segments that the plan selects.
    """
    # Number the parts (files) of all token tables consecutively. `first_parts[c][v]` is the number
    # of the first part in noise variant v of component c.
    all_tables = [table for variants in tables for table in variants]
    paths = [table.path(part) for table in all_tables for part in range(len(table.parts))]
    num_parts = np.array([len(table.parts) for table in all_tables], np.int64)
    table_starts = np.cumsum(num_parts) - num_parts
    component_ends = np.cumsum([len(variants) for variants in tables])
    first_parts = np.split(table_starts, component_ends[:-1])

    # Divide the parts into batches.
    plan_chunks = [plan[i : i + FILES_PER_ROUTE] for i in range(0, len(plan), FILES_PER_ROUTE)]
    part_bytes = np.zeros(len(paths), np.int64)
    count_tasks = ((storage, files, first_parts, num_codes) for files in plan_chunks)
    for sizes in parallel_map(_count_bytes, count_tasks):
        part_bytes[: len(sizes)] += sizes
    batches = batch_parts(part_bytes)

    # Partition the plan by batch.
    routes = [f"{folder}/routes/{number:06d}" for number in range(len(plan_chunks))]
    existing = {f"{folder}/routes/{name}" for name in storage.names(f"{folder}/routes")}
    batch_starts = np.array([batch.start for batch in batches])
    route_tasks = (
        (storage, route, files, first_parts, batch_starts)
        for route, files in zip(routes, plan_chunks, strict=True)
        if route not in existing
    )
    for _ in parallel_map(_write_route, route_tasks):
        pass
    plan_by_batch = gather_groups(storage, f"{folder}/split-routes", routes, len(batches))

    def paths_of(batch: int) -> dict[int, str]:
        return {part: paths[part] for part in batches[batch]}

    # Partition the documents by group. A finished batch has a marker `<batch>-<number of runs>`.
    markers = (name.split("-") for name in storage.names(f"{folder}/finished"))
    num_runs = {int(batch): int(count) for batch, count in markers}
    unfinished = [batch for batch in range(len(batches)) if batch not in num_runs]
    run_tasks = (
        (storage, folder, batch, paths_of(batch), plan_by_batch[batch], group_packs, num_codes)
        for batch in unfinished
    )
    num_runs |= dict(zip(unfinished, parallel_map(_write_runs, run_tasks), strict=True))

    runs: list[str] = []
    for batch in range(len(batches)):
        runs += [_run_path(folder, batch, run) for run in range(num_runs[batch])]
    groups = gather_groups(storage, f"{folder}/split-runs", runs, len(group_packs))
    # With many groups, `gather_groups` copies the rows to new files, which makes the runs obsolete.
    if groups[0].runs != tuple(runs):
        storage.remove(f"{folder}/runs")
    return groups


def batch_parts(part_bytes: Ints) -> list[range]:
    """Return the parts that each task reads, given the bytes that are packed from each part."""
    min_part_bytes = RUN_BYTES // MAX_BATCH_PARTS  # This limits the number of parts per task.
    sizes = np.where(part_bytes > 0, np.maximum(part_bytes, min_part_bytes), 0)
    return group_by_size(sizes.tolist(), RUN_BYTES)


def token_bytes(num_codes: int) -> int:
    """Return the maximum size of a stored token: an input and a target code, or a text id."""
    return max(2 * code_dtype(num_codes).itemsize, TEXT_DTYPE.itemsize)


def _read_plan(
    storage: Storage, files: abc.Sequence[str], columns: list[str], first_parts: abc.Sequence[Ints]
) -> tuple[pa.Table, Ints]:
    """Read the packed rows from plan files, and find the part that contains each row's tokens.

    The parts of all tables are numbered consecutively. ``first_parts[c][v]`` is the number of the
    first part in noise variant v of component c. ``columns`` must include pack and repeat.
    """
    rows = pa.concat_tables(
        [storage.read_table(path, ["component", "part", *columns]) for path in files]
    )
    rows = rows.filter(pc.field("pack").is_valid())

    component = rows["component"].to_numpy()
    repeat = rows["repeat"].to_numpy()
    part = rows["part"].to_numpy().astype(np.int64)
    for number, variant_starts in enumerate(first_parts):
        is_component = component == number
        variant = repeat[is_component] % len(variant_starts)
        part[is_component] += variant_starts[variant]
    return rows.select(columns), part


def _count_bytes(
    storage: Storage, files: abc.Sequence[str], first_parts: abc.Sequence[Ints], num_codes: int
) -> Ints:
    """Estimate how many bytes the plan ``files`` select from each part of the tokens.

    The result is indexed by part number across all token tables. ``first_parts`` has the number of
    each table's first part.
    """
    rows, part = _read_plan(storage, files, ["pack", "repeat", "num_tokens"], first_parts)
    sizes = rows["num_tokens"].to_numpy() * token_bytes(num_codes) + DOCUMENT_BYTES
    return np.bincount(part, weights=sizes).astype(np.int64)


def _write_route(
    storage: Storage,
    path: str,
    files: abc.Sequence[str],
    first_parts: abc.Sequence[Ints],
    batch_starts: Ints,
) -> None:
    """Copy the rows of plan ``files`` to ``path``, partitioned by the batch that has their tokens.

    A batch is a range of token parts that one task reads. Parts are numbered across all tables.
    ``first_parts`` has the first number of each table, and ``batch_starts`` of each batch.
    """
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
    """Copy the planned documents from one batch of token parts into files, grouped by shards.

    ``paths`` has the file of each part, and ``routed`` has the plan's rows for the batch. A new
    file (a run) starts whenever the documents take too much memory. Returns the number of runs.
    """
    documents: list[pa.Table] = []
    num_bytes = num_runs = 0
    for part, rows in _split_by_part(routed.read(storage)):
        for table in _read_slices(storage, paths[part], rows, num_codes):
            documents.append(table)
            num_bytes += table.nbytes
            if num_bytes >= 2 * RUN_BYTES:
                _flush_run(storage, _run_path(folder, batch, num_runs), documents, group_packs)
                num_bytes = 0
                num_runs += 1
    if documents:
        _flush_run(storage, _run_path(folder, batch, num_runs), documents, group_packs)
        num_runs += 1

    # This marker lets a resumed command skip the batch.
    storage.write(f"{folder}/finished/{batch:06d}-{num_runs}", b"")
    return num_runs


def _split_by_part(rows: pa.Table | None) -> abc.Iterator[tuple[int, pa.Table]]:
    """Group plan rows by their part of the tokens, and yield each part's rows in reading order."""
    if rows is None:
        return
    order = ("part", "token_row", "pack", "position")
    rows = rows.sort_by([(name, "ascending") for name in order])
    parts, starts = np.unique(rows["part"].to_numpy(), return_index=True)
    bounds = pairwise([*starts, len(rows)])
    for part, (start, end) in zip(parts, bounds, strict=True):
        yield int(part), rows.slice(start, end - start)


def _read_slices(
    storage: Storage, path: str, rows: pa.Table, num_codes: int
) -> abc.Iterator[pa.Table]:
    """Read the documents that plan ``rows`` select from a tokens file, `BATCH_ROWS` at a time.

    ``rows`` must be sorted by ``token_row``. Row groups without a selected document are skipped.
    """
    token_rows = rows["token_row"].to_numpy()
    slice_ends = rows["first_segment"].to_numpy() + rows["num_segments"].to_numpy()
    with storage.open(path) as file:
        parquet = pq.ParquetFile(file)
        file_row = 0
        for group in range(parquet.num_row_groups):
            group_end = file_row + parquet.metadata.row_group(group).num_rows
            num_before_group = np.searchsorted(token_rows, file_row)
            is_needed = num_before_group < np.searchsorted(token_rows, group_end)
            if is_needed:
                for batch in parquet.iter_batches(BATCH_ROWS, row_groups=[group], columns=_COLUMNS):
                    batch_bounds = (file_row, file_row + len(batch))
                    plan_start, plan_end = np.searchsorted(token_rows, batch_bounds).tolist()
                    # With repeats, the plan may select more rows than the batch has.
                    longest_text = int(slice_ends[plan_start:plan_end].max(initial=1))
                    step = min(BATCH_ROWS, max(1, MAX_COPIED_IDS // longest_text))
                    for i in range(plan_start, plan_end, step):
                        selected = rows.slice(i, min(step, plan_end - i))
                        yield _select_segments(batch, file_row, selected, num_codes)
                    file_row += len(batch)
            file_row = group_end


def _select_segments(batch: pa.RecordBatch, first: int, rows: pa.Table, num_codes: int) -> pa.Table:
    """Return a document for each of the plan's ``rows``, with only its planned segments.

    Args:
        batch: Consecutive rows of a tokens file.
        first: The row number in the file at which ``batch`` starts.
        rows: Plan rows whose ``token_row`` is in the batch.
        num_codes: The size of the tokenizer's codebook, which determines the dtype of the codes.
    """
    token_row = rows["token_row"].to_numpy().astype(np.int64)
    first_segment = rows["first_segment"].to_numpy().astype(np.int64)
    num_segments = rows["num_segments"].to_numpy().astype(np.int64)
    batch_row = token_row - first

    # The plan drops a text-to-image prompt by starting after it. Packs also store dropped prompts,
    # so extend the selection back to segment 0.
    tasks = batch.column("task").to_numpy(zero_copy_only=False)[batch_row]
    is_t2i = tasks == "t2i"
    num_segments[is_t2i] += first_segment[is_t2i]
    first_segment[is_t2i] = 0

    segments = batch.column("segments")
    offsets = segments.offsets.to_numpy().astype(np.int64)
    # A piece of a plain text selects the text's only segment, whose ids are cut below.
    is_piece = is_text_piece(tasks, np.diff(offsets)[batch_row], num_segments)
    first_segment[is_piece] = 0
    num_segments[is_piece] = 1

    start = offsets[batch_row] + first_segment
    invalid = token_row[start + num_segments > offsets[batch_row + 1]]
    if len(invalid):
        raise ValueError(f"row {invalid[0]} of a part lacks segments of the pack order")

    # Gather the selected segments into new lists, and choose each repeat's caption.
    new_offsets = np.cumsum([0, *num_segments])
    index = np.repeat(start - new_offsets[:-1], num_segments) + np.arange(new_offsets[-1])
    values = segments.values.take(pa.array(index))
    lists = pa.ListArray.from_arrays(pa.array(new_offsets, pa.int32()), values)
    table = pa.Table.from_batches([batch.select(_DOCUMENT).take(pa.array(batch_row))])
    table = choose_texts(table.append_column("segments", lists), rows["repeat"].to_numpy())

    # Codes take nearly all the space, so they get the same narrow type as in the shards.
    code_type = pa.from_numpy_dtype(code_dtype(num_codes))
    types = {name: TOKEN_SEGMENT.field(name).type for name in _SEGMENT}
    types |= dict.fromkeys(_CODES, pa.list_(code_type))
    narrowed = table["segments"].cast(pa.list_(pa.struct(list(types.items()))))
    if is_piece.any():
        narrowed = _cut_texts(narrowed.combine_chunks(), rows, is_piece)
    table = table.set_column(len(_DOCUMENT), "segments", narrowed)

    for name in _PLACE:
        table = table.append_column(name, rows[name])
    return table.combine_chunks()


def _cut_texts(segments: pa.ListArray, rows: pa.Table, is_piece: NDArray[np.bool_]) -> pa.ListArray:
    """Reduce the documents that ``is_piece`` selects to the tokens that their plan rows name."""
    fields = dict(zip(segments.values.type.names, segments.values.flatten(), strict=True))
    text_ids = fields["text_ids"]
    pieces = []
    for row in rows.select(["first_segment", "num_segments"]).filter(is_piece).to_pylist():
        pieces.append(slice(row["first_segment"], row["first_segment"] + row["num_segments"]))
    cut_segments = segments.offsets.to_numpy()[:-1][is_piece]
    cut_ids = [
        text_ids[segment].values.to_numpy()[piece]
        for segment, piece in zip(cut_segments.tolist(), pieces, strict=True)
    ]

    index = np.arange(len(text_ids))
    index[cut_segments] = len(text_ids) + np.arange(len(cut_ids))
    fields["text_ids"] = pa.concat_arrays([text_ids, pa.array(cut_ids, text_ids.type)]).take(index)
    values = pa.StructArray.from_arrays(list(fields.values()), list(fields))
    return pa.ListArray.from_arrays(segments.offsets, values)


def _flush_run(storage: Storage, path: str, documents: list[pa.Table], group_packs: range) -> None:
    """Write documents partitioned by their group of shards, and empty the list to free memory.

    ``group_packs`` has the first pack of each group, so its step is the number of packs per group.
    """
    rows = pa.concat_tables(documents).combine_chunks()
    documents.clear()
    group = (rows["pack"].to_numpy() - group_packs.start) // group_packs.step
    write_run(storage, path, rows, group, len(group_packs))


def _run_path(folder: str, batch: int, run: int) -> str:
    """Return the path of one temporary file with documents from a batch of token parts."""
    return f"{folder}/runs/{batch:06d}-{run:04d}"
