"""The pack index, which has a row with the byte range of each pack, in one or two levels.

    up to `MAX_FLAT_PACKS`     index.parquet            all rows
    more                       shards.parquet           one row per shard
                               index/000042.parquet     the rows of shard 42

Opening packs reads only the first level, because the rows for the paper's 156 million packs would
take 20 GB. Code that must work at any size must therefore not use `Packs.index`, which loads them.
"""

import hashlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby, starmap
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from nextscale.infra.schema import column, make_schema
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import SHARD_INDEXES, SHARD_LIST_FILE
from nextscale.packing.shards import PACK_INDEX, split_shard_name

INDEX = "index.parquet"
MAX_FLAT_PACKS = 1 << 16  # This many rows take 10 MB, which every rank holds in memory.
_MAX_UNTHREADED_ROWS = 1024  # For smaller files, starting threads takes longer than reading.

SUMS = ("num_tokens", "num_loss", "num_pairs", "cost", "num_documents")
SHARD_LIST = make_schema(
    column("shard", pa.string(), "", "File name of the shard, relative to the list's folder."),
    column("pack", pa.int64(), "", "Number of the shard's first pack in the global order."),
    column("num_packs", pa.int64(), "count", "Number of packs in the shard."),
    column("size", pa.int64(), "bytes", "Size of the shard up to the end of its last pack."),
    column("identity", pa.string(), "", "Hash of the packs' checksums before any removal."),
    column("longest_pack", pa.int64(), "", "Number of the shard's pack with the most tokens."),
    column("max_tokens", pa.int64(), "tokens", "Length of the shard's longest pack."),
    column("num_tokens", pa.int64(), "", "Number of tokens in the shard."),
    column("num_loss", pa.int64(), "", "Number of tokens with a target in the shard."),
    column("num_pairs", pa.int64(), "", "Number of attended query-key pairs in the shard."),
    column("cost", pa.float64(), "", "Total cost of the shard's packs."),
    column("num_documents", pa.int64(), "", "Number of documents in the shard."),
)


class PackLocation(NamedTuple):
    """Where a pack is stored."""

    shard: str
    offset: int
    length: int
    checksum: str


@dataclass(frozen=True, eq=False)
class IndexFile:
    """The rows of `PACK_INDEX` for consecutive packs from ``first`` on, in this order."""

    rows: pa.Table
    first: int

    def entry(self, pack: int) -> PackLocation:
        """Return the shard, the byte range and the checksum of a pack."""
        shard_bounds, shards, offsets, lengths, checksum_bounds, checksums = self._buffers
        row = pack - self.first
        # As in Arrow, string i is the bytes between the offsets i and i + 1.
        shard = str(shards[shard_bounds[row] : shard_bounds[row + 1]], "utf-8")
        checksum = str(checksums[checksum_bounds[row] : checksum_bounds[row + 1]], "utf-8")
        return PackLocation(shard, offsets[row], lengths[row], checksum)

    @cached_property
    def _buffers(self) -> list[memoryview]:
        """The raw buffers of the `PackLocation` columns, which read faster than Arrow's scalars.

        A string column has two buffers, with int32 offsets and bytes. An int64 column has one.
        """
        views = []
        for name in PackLocation._fields:
            values = self.rows[name].combine_chunks()
            if pa.types.is_string(values.type):
                _validity, offsets, characters = values.buffers()
                views.append(memoryview(offsets).cast("i")[values.offset :])
                views.append(memoryview(characters).cast("B"))
            else:
                _validity, numbers = values.buffers()
                views.append(memoryview(numbers).cast("q")[values.offset :])
        return views

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the index without its cached memory views, which cannot be pickled."""
        return IndexFile, (self.rows, self.first)


@dataclass(frozen=True, eq=False)
class ShardList:
    """The rows of `SHARD_LIST` for the shards of a folder, in the order of their packs."""

    rows: pa.Table

    def find(self, pack: int) -> tuple[str, range]:
        """Return the index file that lists a pack, and all packs that it lists."""
        row = int(np.searchsorted(_as_numpy(self.rows["pack"]), pack, side="right")) - 1
        shard = self.rows["shard"][row].as_py()
        first = self.rows["pack"][row].as_py()
        count = self.rows["num_packs"][row].as_py()
        return index_file(shard), range(first, first + count)


def top_file(num_packs: int) -> str:
    """Return the name of the first-level index file for a folder with ``num_packs`` packs."""
    return INDEX if num_packs <= MAX_FLAT_PACKS else SHARD_LIST_FILE


def has_index(storage: Storage, folder: str) -> bool:
    """Return whether a folder has a pack index, which means that all its shards are written."""
    return any(storage.exists(f"{folder}/{name}") for name in (INDEX, SHARD_LIST_FILE))


def index_file(shard: str) -> str:
    """Return the path of a shard's second-level index file. Raises ValueError for a bad name."""
    number, _ = split_shard_name(shard)
    return f"{SHARD_INDEXES}/{number:06d}.parquet"


def split_by_shard(index: pa.Table) -> Iterator[list[dict[str, Any]]]:
    """Yield the rows of each shard in a table of `PACK_INDEX`."""
    batches = index.sort_by([("shard", "ascending"), ("pack", "ascending")]).to_batches(10_000)
    rows = (row for batch in batches for row in batch.to_pylist())
    by_shard = groupby(rows, key=itemgetter("shard"))
    return (list(packs) for _, packs in by_shard)


def list_shards(index: pa.Table) -> pa.Table:
    """Summarise a pack index in one `SHARD_LIST` row per shard. It must cover whole shards."""
    shards = []
    for packs in split_by_shard(index):
        checksums = "".join(pack["checksum"] for pack in packs).encode()
        longest = max(packs, key=itemgetter("num_tokens"))
        shards.append(
            {
                "shard": packs[0]["shard"],
                "pack": packs[0]["pack"],
                "num_packs": len(packs),
                "size": max(pack["offset"] + pack["length"] for pack in packs),
                "identity": hashlib.blake2b(checksums, digest_size=8).hexdigest(),
                "longest_pack": longest["pack"],
                "max_tokens": longest["num_tokens"],
                **{name: sum(pack[name] for pack in packs) for name in SUMS},
            }
        )
    return pa.Table.from_pylist(
        sorted(shards, key=itemgetter("pack")), _without_metadata(SHARD_LIST)
    )


def write_second_level(storage: Storage, folder: str, num_packs: int, index: pa.Table) -> pa.Table:
    """Write an index file for each of the given shards, if the folder needs two index levels.

    Args:
        storage: The storage that contains the folder.
        folder: The folder of the shards.
        num_packs: The number of packs in the whole folder, which decides the number of levels.
        index: The `PACK_INDEX` rows of one or more whole shards.

    Returns:
        The rows that `write_first_level` needs for these shards.
    """
    # A small folder has a single index file, which takes the packs' rows as they are.
    if top_file(num_packs) == INDEX:
        return index
    for packs in split_by_shard(index):
        rows = pa.Table.from_pylist(packs, PACK_INDEX)
        storage.write_part(f"{folder}/{index_file(packs[0]['shard'])}", rows, PACK_INDEX, "pack")
    return list_shards(index)


def write_first_level(storage: Storage, folder: str, rows: pa.Table) -> None:
    """Write the index file that readers open first, which marks the folder's shards as complete.

    ``rows`` are the concatenated results of `write_second_level`: one row per pack for a small
    folder, or one row per shard for a large folder, in which each shard has its own index file.
    """
    is_shard_list = "num_packs" in rows.column_names
    if is_shard_list:
        storage.write_part(f"{folder}/{SHARD_LIST_FILE}", rows, SHARD_LIST, "pack")
    else:
        storage.write_part(f"{folder}/{INDEX}", rows, PACK_INDEX, "pack")


def identify_affected(storage: Storage, folder: str, packs: Collection[int]) -> dict[str, str]:
    """Return a hash of the present content of each shard that contains one of ``packs``."""
    files = [INDEX]
    if not storage.exists(f"{folder}/{INDEX}"):
        shard_list = parse_shard_list(storage.read(f"{folder}/{SHARD_LIST_FILE}"))
        files = sorted({shard_list.find(pack)[0] for pack in packs})
    identities = {}
    for file in files:
        index = parse_index_file(storage.read(f"{folder}/{file}")).rows
        for shard in list_shards(index).to_pylist():
            numbers = range(shard["pack"], shard["pack"] + shard["num_packs"])
            if any(number in packs for number in numbers):
                identities[shard["shard"]] = shard["identity"]
    return identities


def read_shard_index(storage: Storage, folder: str, shard: str) -> pa.Table:
    """Return the `PACK_INDEX` rows of one shard."""
    file = INDEX if storage.exists(f"{folder}/{INDEX}") else index_file(shard)
    index = parse_index_file(storage.read(f"{folder}/{file}")).rows
    return index.filter(pc.equal(index["shard"], shard))


def replace_shards(
    storage: Storage,
    folder: str,
    packs: Collection[int],
    replace: Callable[[pa.Table], pa.Table],
    parallel_map: Callable[..., Iterator[pa.Table]] = starmap,
) -> list[str]:
    """Replace the index rows of every shard that contains one of ``packs``.

    Only the first level and the index files of the affected shards are rewritten. Calling this
    again completes an interrupted call.

    Args:
        storage: The storage that contains the folder.
        folder: The folder of the shards.
        packs: The numbers of the packs that change.
        replace: Receives the `PACK_INDEX` rows of one shard, and returns its new rows.
        parallel_map: Calls a function like `itertools.starmap`, possibly in other processes.

    Returns:
        The file names of the affected shards.
    """

    def replace_in(
        file: str, parallel_map: Callable[..., Iterator[pa.Table]] = starmap
    ) -> pa.Table:
        """Rewrite one index file, and return the `SHARD_LIST` rows of its affected shards."""
        index = parse_index_file(storage.read(f"{folder}/{file}")).rows
        is_affected = pc.is_in(index["pack"], pa.array(sorted(packs), pa.int64()))
        shards = pc.unique(index["shard"].filter(is_affected))
        tasks = ((index.filter(pc.equal(index["shard"], shard)),) for shard in shards)
        replaced = pa.concat_tables(
            rows.cast(index.schema) for rows in parallel_map(replace, tasks)
        )
        unchanged = index.filter(pc.invert(pc.is_in(index["shard"], shards)))
        storage.write_part(
            f"{folder}/{file}", pa.concat_tables([unchanged, replaced]), PACK_INDEX, "pack"
        )
        return list_shards(replaced)

    # A small folder has one index file. A large one has a file per shard, and a list of shards.
    if storage.exists(f"{folder}/{INDEX}"):
        return list(replace_in(INDEX, parallel_map)["shard"].to_pylist())

    shard_list = parse_shard_list(storage.read(f"{folder}/{SHARD_LIST_FILE}"))
    files = sorted({shard_list.find(pack)[0] for pack in packs})
    replaced = pa.concat_tables(parallel_map(replace_in, [(file,) for file in files]))

    # Keep the old `identity` (a hash of pack checksums), so checkpoints recognise their packs.
    identities = shard_list.rows["identity"].take(
        pc.index_in(replaced["pack"], shard_list.rows["pack"])
    )
    replaced = replaced.set_column(SHARD_LIST.names.index("identity"), "identity", identities)
    unchanged = shard_list.rows.filter(
        pc.invert(pc.is_in(shard_list.rows["pack"], replaced["pack"]))
    )
    write_first_level(storage, folder, pa.concat_tables([unchanged, replaced]))
    return list(replaced["shard"].to_pylist())


def parse_index_file(data: bytes, first: int | None = None) -> IndexFile:
    """Parse and validate a Parquet file with `PACK_INDEX` rows.

    Args:
        data: The bytes of the file.
        first: The pack number with which the file must begin. None accepts any number.

    Raises:
        ValueError: The file lacks columns, or does not list consecutive packs.
        pa.ArrowException: The file is damaged.
    """
    rows = _parse(data, PACK_INDEX, "the index")
    packs = _as_numpy(rows["pack"])
    if first is None:
        first = int(packs.min()) if len(packs) else 0

    expected = np.arange(first, first + len(packs))
    if not np.array_equal(packs, expected):  # Other programs may write the rows in any order.
        if not np.array_equal(np.sort(packs), expected):
            raise ValueError(
                f"the index must list each of the packs {first} to {expected[-1]} once"
            )
        rows = rows.sort_by("pack").combine_chunks()
    return IndexFile(rows, first)


def parse_shard_list(data: bytes, first: int | None = None) -> ShardList:
    """Parse and validate a Parquet file with `SHARD_LIST` rows.

    Args:
        data: The bytes of the file.
        first: The pack number with which the first shard must begin. None accepts any number.

    Raises:
        ValueError: The file lacks columns, or its shards do not cover consecutive packs.
        pa.ArrowException: The file is damaged.
    """
    rows = _parse(data, SHARD_LIST, SHARD_LIST_FILE)
    starts = _as_numpy(rows["pack"])
    counts = _as_numpy(rows["num_packs"])
    if first is None:
        first = int(starts[0]) if len(starts) else 0

    expected_starts = first + counts.cumsum() - counts
    if not len(rows) or (counts < 1).any() or not np.array_equal(starts, expected_starts):
        raise ValueError(
            f"{SHARD_LIST_FILE} must list the packs from {first} on, each of them once"
        )
    return ShardList(rows)


def count_packs(index: IndexFile | ShardList) -> int:
    """Return the number of packs that an index file or a shard list covers."""
    if isinstance(index, IndexFile):
        return len(index.rows)
    return int(_as_numpy(index.rows["num_packs"]).sum())


def _parse(data: bytes, schema: pa.Schema, name: str) -> pa.Table:
    """Read the columns of ``schema`` from Parquet bytes. ``name`` describes the file in errors."""
    file = pq.ParquetFile(pa.BufferReader(data))
    names = file.schema_arrow.names
    missing = [field for field in schema.names if names.count(field) != 1]
    if missing:
        raise ValueError(f"{name} lacks the columns {', '.join(missing)}")

    is_large = file.metadata.num_rows > _MAX_UNTHREADED_ROWS
    rows = file.read(schema.names, use_threads=is_large)
    rows = rows.select(schema.names).cast(_without_metadata(schema))
    rows.validate(full=True)
    with_nulls = [field for field in schema.names if rows[field].null_count]
    if with_nulls:
        raise ValueError(f"{name} has nulls in {', '.join(with_nulls)}")
    return rows.combine_chunks()


def _without_metadata(schema: pa.Schema) -> pa.Schema:
    return pa.schema([field.remove_metadata() for field in schema])


def _as_numpy(values: pa.ChunkedArray) -> NDArray[np.int64]:
    """Return a NumPy view of an int64 column that has a single chunk.

    Arrow's own conversion imports pandas, which doubles the time and memory for opening packs.
    """
    if not len(values):
        return np.zeros(0, np.int64)
    [array] = values.chunks
    _validity, numbers = array.buffers()
    return np.frombuffer(numbers, np.int64, count=len(array), offset=8 * array.offset)
