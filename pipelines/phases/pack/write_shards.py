"""Write the shards of a plan and their index, with one Ray task per group of shards.

The bytes of a shard depend only on the plan and the tokens, not on groups or workers.
"""

import io
import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.packing.cost import Coefficients
from nextscale.packing.index import has_index, write_first_level, write_second_level
from nextscale.packing.members import Document, documents_from_tokens
from nextscale.packing.shards import PACKS_PER_SHARD, shard_name, write_shard
from nextscale.pipelines.engine.exchange import Section, count_requests
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.phases.pack import shuffle
from nextscale.pipelines.phases.pack.plan import PLAN_PART_ROWS
from nextscale.pipelines.phases.pack.shuffle import shuffle_documents, token_bytes

GROUP_BYTES = 1 << 29  # maximum size of a group's codes and ids; a single shard may exceed it
MIN_GROUPS = 512  # smaller groups if there are fewer, so that all workers are busy
PARQUET_REQUESTS = 4  # to read a Parquet file: its size, its footer, and ranges of columns


@dataclass(frozen=True)
class ShardJob:
    """The shards to write."""

    folder: str  # of the shards and the index
    plan: tuple[str, ...]  # files with rows of `packing.plan.PLAN`
    tables: tuple[tuple[TableRecord, ...], ...]  # tokens and noise variants of each component
    num_packs: int
    token_cap: int  # maximum number of tokens in a pack
    coefficients: Coefficients
    num_codes: int  # size of the tokenizer's codebook
    first_pack: int = 0  # number of the first pack
    first_shard: int = 0  # number of the first shard


def write_shards(storage: Storage, job: ShardJob) -> None:
    """Write the shards that are missing, then the index, then remove all temporary files.

    Uses the Ray session, if there is one. Raises ValueError if the plan does not match the tokens.
    """
    units, shuffled = f"{job.folder}/_units", f"{job.folder}/_shuffle"
    if not has_index(storage, job.folder):
        packs_per_group = _packs_per_group(job.num_packs, job.token_cap, job.num_codes)
        last = job.first_pack + job.num_packs
        starts = range(job.first_pack, last, packs_per_group)
        folder = f"{shuffled}/by-{packs_per_group}"  # a resumed run may have other groups
        sections = shuffle_documents(storage, folder, job.plan, job.tables, starts, job.num_codes)
        groups = [
            _Group(
                sections[number],
                start,
                stop,
                job.first_shard + (start - job.first_pack) // PACKS_PER_SHARD,
                f"{units}/{start:09d}-{stop:09d}.parquet",
            )
            for number, (start, stop) in enumerate(itertools.pairwise([*starts, last]))
        ]
        existing = set(storage.names(units))
        progress = Progress(job.folder.rpartition("/")[0], job.num_packs, "packs")
        settings = replace(job, plan=(), tables=())  # tasks do not need them, and they may be large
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
    """Return about how many requests to an object store `write_shards` needs.

    ``num_documents`` counts all packed repeats, which are spread evenly over ``num_parts`` parts of
    tokens. Packs are assumed to be full.
    """
    num_bytes = num_packs * token_cap * token_bytes(num_codes)
    num_bytes += num_documents * shuffle.DOCUMENT_BYTES
    num_batches = len(shuffle.batch_parts(np.full(num_parts, num_bytes // num_parts)))
    num_runs = max(num_batches, num_bytes // (2 * shuffle.RUN_BYTES))
    num_groups = -(-num_packs // _packs_per_group(num_packs, token_cap, num_codes))
    num_plan_files = -(-num_documents // PLAN_PART_ROWS)
    return (
        PARQUET_REQUESTS * (2 * num_plan_files + num_parts + num_groups)
        + count_requests(-(-num_plan_files // shuffle.FILES_PER_ROUTE), num_batches)
        + num_batches  # the files that mark them as finished
        + count_requests(num_runs, num_groups)
        + -(-num_packs // PACKS_PER_SHARD)
    )


def _packs_per_group(num_packs: int, token_cap: int, num_codes: int) -> int:
    shard_bytes = PACKS_PER_SHARD * token_cap * token_bytes(num_codes)
    num_shards = -(-num_packs // PACKS_PER_SHARD)
    return PACKS_PER_SHARD * max(1, min(GROUP_BYTES // shard_bytes, num_shards // MIN_GROUPS))


@dataclass(frozen=True)
class _Group:
    """Consecutive shards that one task writes, with the packs from ``start`` to ``stop`` - 1."""

    documents: Section
    start: int
    stop: int
    first_shard: int
    index: str  # file for the rows of the index, which is written last


def _write_group(storage: Storage, job: ShardJob, group: _Group, packs_per_shard: int) -> int:
    """Write the shards of a group and their rows of the index. Returns the number of packs."""
    all_packs = _collect_packs(group.documents.read(storage), group.start, group.stop)
    index = []
    num_shards = -(-(group.stop - group.start) // packs_per_shard)
    for shard in range(group.first_shard, group.first_shard + num_shards):
        packs = itertools.islice(all_packs, packs_per_shard)
        name, buffer = shard_name(shard), io.BytesIO()
        index.append(write_shard(buffer, name, packs, job.coefficients, job.num_codes))
        storage.write(f"{job.folder}/{name}", buffer.getvalue())
    rows = write_second_level(storage, job.folder, job.num_packs, pa.concat_tables(index))
    storage.write_rows(group.index, rows)
    return group.stop - group.start


def _collect_packs(
    rows: pa.Table | None, start: int, stop: int
) -> Iterator[tuple[int, list[Document]]]:
    """Yield the packs from ``start`` to ``stop`` - 1, given their documents in any order."""
    problem = f"the plan lacks a pack or a position in the packs {start} to {stop - 1}"
    if rows is None:
        raise ValueError(problem)
    order = np.lexsort((rows["position"].to_numpy(), rows["pack"].to_numpy()))
    pack, position = rows["pack"].to_numpy()[order], rows["position"].to_numpy()[order]
    bounds = np.searchsorted(pack, np.arange(start, stop + 1))
    expected = np.arange(len(rows)) - bounds[pack - start]
    if (np.diff(bounds) == 0).any() or not np.array_equal(position, expected):
        raise ValueError(problem)
    for number, (first, end) in enumerate(itertools.pairwise(bounds), start):
        documents = rows.take(pa.array(order[first:end]))  # a slice would keep the whole group
        members = documents_from_tokens(documents, documents["repeat"].to_pylist())
        planned = (documents[name].to_pylist() for name in ("first_segment", "without_text"))
        yield number, list(map(_drop_prompt, members, *planned))


def _drop_prompt(document: Document, first_segment: int, without_text: bool) -> Document:
    """Return a document of `shuffle_documents` as it is planned."""
    start = first_segment if document.task == "t2i" else 0
    sliced = document.slice(start, len(document.segments), without_text)
    return replace(sliced, first_segment=first_segment)
