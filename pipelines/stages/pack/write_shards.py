"""Write the shards of a plan and their index, with one task per group of consecutive shards.

The bytes of a shard depend only on the plan and the tokens, not on groups or workers.
"""

import io
import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.packing.cost import Coefficients
from nextscale.packing.index import has_index, write_first_level, write_second_level
from nextscale.packing.members import Document, documents_from_tokens
from nextscale.packing.shards import PACKS_PER_SHARD, shard_name, write_shard
from nextscale.pipelines.engine.exchange import Section, count_requests
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.stages.pack import shuffle
from nextscale.pipelines.stages.pack.plan import PLAN_PART_ROWS
from nextscale.pipelines.stages.pack.shuffle import shuffle_documents, token_bytes

GROUP_BYTES = 1 << 29  # Maximum size of a group's codes and ids. A single shard may exceed it.
MIN_GROUPS = 512  # Groups shrink to reach this number if possible, so that all workers are busy.
PARQUET_REQUESTS = 4  # Requests to read a Parquet file: its size, its footer and column ranges.


@dataclass(frozen=True)
class ShardJob:
    """The shards to write."""

    folder: str  # The folder for the shards and the index.
    plan: tuple[str, ...]  # The files with the rows of `packing.plan.PLAN`.
    tables: tuple[tuple[TableRecord, ...], ...]  # The tokens and noise variants of each component.
    num_packs: int
    token_cap: int  # Maximum number of tokens in a pack.
    coefficients: Coefficients
    num_codes: int  # Size of the tokenizer's codebook.
    first_pack: int = 0  # Number of the first pack, which is above 0 when appending.
    first_shard: int = 0  # Number of the first shard.


def write_shards(storage: Storage, job: ShardJob) -> None:
    """Write the shards that are missing, then the index, then remove all temporary files.

    Each task writes a group of consecutive shards, and then stores their index rows in ``_units``.
    A resumed run skips the groups that have such a file.

    Uses the Ray session, if there is one. Raises ValueError if the plan does not match the tokens.
    """
    units = f"{job.folder}/_units"
    shuffled = f"{job.folder}/_shuffle"
    if not has_index(storage, job.folder):
        packs_per_group = _packs_per_group(job.num_packs, job.token_cap, job.num_codes)
        end_pack = job.first_pack + job.num_packs
        starts = range(job.first_pack, end_pack, packs_per_group)
        folder = f"{shuffled}/by-{packs_per_group}"  # A resumed run may use another group size.
        sections = shuffle_documents(storage, folder, job.plan, job.tables, starts, job.num_codes)
        groups = [
            _Group(
                documents=sections[number],
                start=start,
                stop=stop,
                first_shard=job.first_shard + (start - job.first_pack) // PACKS_PER_SHARD,
                index=f"{units}/{start:09d}-{stop:09d}.parquet",
            )
            for number, (start, stop) in enumerate(itertools.pairwise([*starts, end_pack]))
        ]

        existing = set(storage.names(units))
        progress = Progress(job.folder.rpartition("/")[0], job.num_packs, "packs")
        # The plan and the tables may be large, and the tasks do not need them.
        settings = replace(job, plan=(), tables=())
        missing = (group for group in groups if group.index.rpartition("/")[2] not in existing)
        tasks = ((storage, settings, group, PACKS_PER_SHARD) for group in missing)
        for num_packs in parallel_map(_write_group, tasks):
            progress.add(num_packs)
        progress.close()

        rows = pa.concat_tables(storage.read_table(group.index) for group in groups)
        write_first_level(storage, job.folder, rows)

    storage.remove(shuffled)
    storage.remove(units)
    storage.remove_unfinished(job.folder)


def estimate_requests(
    num_documents: int, num_parts: int, num_packs: int, token_cap: int, num_codes: int
) -> int:
    """Estimate the number of requests that `write_shards` sends to an object store.

    The plan is first partitioned by batch of token parts, into files called routes. The documents
    are then partitioned by group of shards, into files called runs.

    Args:
        num_documents: The number of packed documents, counting every repeat.
        num_parts: The number of token parts, over which the documents are spread evenly.
        num_packs: The number of packs, which are assumed to be full.
        token_cap: The maximum number of tokens in a pack.
        num_codes: The size of the tokenizer's codebook.
    """
    num_bytes = num_packs * token_cap * token_bytes(num_codes)
    num_bytes += num_documents * shuffle.DOCUMENT_BYTES
    num_batches = len(shuffle.batch_parts(np.full(num_parts, num_bytes // num_parts)))
    num_runs = max(num_batches, num_bytes // (2 * shuffle.RUN_BYTES))
    num_groups = ceil_div(num_packs, _packs_per_group(num_packs, token_cap, num_codes))
    num_plan_files = ceil_div(num_documents, PLAN_PART_ROWS)
    num_routes = ceil_div(num_plan_files, shuffle.FILES_PER_ROUTE)
    num_shards = ceil_div(num_packs, PACKS_PER_SHARD)

    parquet_reads = 2 * num_plan_files + num_parts + num_groups  # The plan is read twice.
    return (
        PARQUET_REQUESTS * parquet_reads
        + count_requests(num_routes, num_batches)
        + num_batches  # Each finished batch writes a marker file.
        + count_requests(num_runs, num_groups)
        + num_shards
    )


def _packs_per_group(num_packs: int, token_cap: int, num_codes: int) -> int:
    """Return how many packs one task writes, which is a whole number of shards."""
    shard_bytes = PACKS_PER_SHARD * token_cap * token_bytes(num_codes)
    limit_for_memory = GROUP_BYTES // shard_bytes
    limit_for_parallelism = ceil_div(num_packs, PACKS_PER_SHARD) // MIN_GROUPS
    shards_per_group = max(1, min(limit_for_memory, limit_for_parallelism))
    return PACKS_PER_SHARD * shards_per_group


@dataclass(frozen=True)
class _Group:
    """Consecutive shards that one task writes, with the packs from ``start`` to ``stop`` - 1."""

    documents: Section
    start: int
    stop: int
    first_shard: int
    index: str  # The file for the group's index rows. It is written last, as a completion marker.


def _write_group(storage: Storage, job: ShardJob, group: _Group, packs_per_shard: int) -> int:
    """Write a group's shards and their index rows, and return the number of packs."""
    all_packs = _collect_packs(group.documents.read(storage), group.start, group.stop)
    index = []
    num_shards = ceil_div(group.stop - group.start, packs_per_shard)
    for shard in range(group.first_shard, group.first_shard + num_shards):
        packs = itertools.islice(all_packs, packs_per_shard)
        name = shard_name(shard)
        buffer = io.BytesIO()
        index.append(write_shard(buffer, name, packs, job.coefficients, job.num_codes))
        storage.write(f"{job.folder}/{name}", buffer.getvalue())

    rows = write_second_level(storage, job.folder, job.num_packs, pa.concat_tables(index))
    storage.write_rows(group.index, rows)
    return group.stop - group.start


def _collect_packs(
    rows: pa.Table | None, start: int, stop: int
) -> Iterator[tuple[int, list[Document]]]:
    """Sort documents into the packs [start, stop), and yield each pack's number and documents.

    Raises ValueError if a pack is empty, or its positions have a gap.
    """
    problem = f"the pack order lacks a pack or a position in the packs {start} to {stop - 1}"
    if rows is None:
        raise ValueError(problem)

    order = np.lexsort((rows["position"].to_numpy(), rows["pack"].to_numpy()))
    pack = rows["pack"].to_numpy()[order]
    position = rows["position"].to_numpy()[order]
    bounds = np.searchsorted(pack, np.arange(start, stop + 1))
    # The positions within each pack must be 0, 1, 2 and so on.
    expected = np.arange(len(rows)) - bounds[pack - start]
    if (np.diff(bounds) == 0).any() or not np.array_equal(position, expected):
        raise ValueError(problem)

    for number, (first, end) in enumerate(itertools.pairwise(bounds), start):
        # Unlike `slice`, `take` does not keep the buffers of the whole group alive.
        pack_rows = rows.take(pa.array(order[first:end]))
        documents = documents_from_tokens(pack_rows, pack_rows["repeat"].to_pylist())
        first_segments = pack_rows["first_segment"].to_pylist()
        without_text = pack_rows["without_text"].to_pylist()
        planned = [
            _drop_prompt(document, first_segments[index], without_text=without_text[index])
            for index, document in enumerate(documents)
        ]
        yield number, planned


def _drop_prompt(document: Document, first_segment: int, *, without_text: bool) -> Document:
    """Drop a document's prompt or instructions, if the plan says so.

    `shuffle_documents` has already removed the segments before ``first_segment``, except in
    text-to-image documents, where these segments are the prompt.
    """
    start = first_segment if document.task == "t2i" else 0
    sliced = document.slice(start, len(document.segments), without_text=without_text)
    return replace(sliced, first_segment=first_segment)
