"""The index of a folder of packs, which has one row per pack and one or two levels.

    up to `MAX_FLAT_PACKS`     index.parquet            all rows
    more                       shards.parquet           one row per shard
                               index/000042.parquet     the rows of shard 42

Opening packs reads only the first file. All rows of the paper's 156 million packs would take 20 GB.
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
MAX_FLAT_PACKS = 1 << 16  # 10 MB of rows, which every rank holds

SUMS = ("num_tokens", "num_loss", "num_pairs", "cost", "num_documents")
SHARD_LIST = make_schema(
    column("shard", pa.string(), "", "file name of the shard, in the folder of the list"),
    column("pack", pa.int64(), "", "index of its first pack in the global order"),
    column("num_packs", pa.int64(), "count", "number of its packs"),
    column("size", pa.int64(), "bytes", "up to the end of its last pack"),
    column("identity", pa.string(), "", "hash of its packs' checksums, before any removal"),
    column("longest_pack", pa.int64(), "", "index of its pack with the most tokens"),
    column("max_tokens", pa.int64(), "positions", "T of that pack"),
    *(
        column(name, pa.float64() if name == "cost" else pa.int64(), "", "sum over its packs")
        for name in SUMS
    ),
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
        ends, shards, offsets, lengths, checksum_ends, checksums = self._buffers
        row = pack - self.first
        shard = str(shards[ends[row] : ends[row + 1]], "utf-8")
        checksum = str(checksums[checksum_ends[row] : checksum_ends[row + 1]], "utf-8")
        return PackLocation(shard, offsets[row], lengths[row], checksum)

    @cached_property
    def _buffers(self) -> list[memoryview]:
        """The columns of `PackLocation` as typed buffers, because Arrow's scalars take longer to read."""
        columns = [self.rows[name].combine_chunks() for name in PackLocation._fields]
        layouts: tuple[Any, ...] = ("iB", "q", "q", "iB")  # the codes of `struct` for each buffer
        return [
            memoryview(buffer).cast(kind)[0 if kind == "B" else values.offset :]
            for values, kinds in zip(columns, layouts, strict=True)
            for buffer, kind in zip(values.buffers()[1:], kinds, strict=True)
        ]

    def __reduce__(self) -> tuple[Any, ...]:
        return IndexFile, (self.rows, self.first)


@dataclass(frozen=True, eq=False)
class ShardList:
    """The rows of `SHARD_LIST` for the shards of a folder, in the order of their packs."""

    rows: pa.Table

    def find(self, pack: int) -> tuple[str, range]:
        """Return the index file that lists a pack, and all packs that it lists."""
        row = int(np.searchsorted(_as_numpy(self.rows["pack"]), pack, side="right")) - 1
        shard, first, count = (self.rows[name][row].as_py() for name in SHARD_LIST.names[:3])
        return index_file(shard), range(first, first + count)


def top_file(num_packs: int) -> str:
    """Return the file that a reader opens in a folder with this number of packs."""
    return INDEX if num_packs <= MAX_FLAT_PACKS else SHARD_LIST_FILE


def has_index(storage: Storage, folder: str) -> bool:
    """Return whether the packs of a folder are complete."""
    return any(storage.exists(f"{folder}/{name}") for name in (INDEX, SHARD_LIST_FILE))


def index_file(shard: str) -> str:
    """Return the file with the rows of a shard in a large folder. Raises ValueError."""
    return f"{SHARD_INDEXES}/{split_shard_name(shard)[0]:06d}.parquet"


def split_by_shard(index: pa.Table) -> Iterator[list[dict[str, Any]]]:
    """Yield the rows of each shard in a table of `PACK_INDEX`."""
    rows = index.sort_by([("shard", "ascending"), ("pack", "ascending")]).to_batches(10_000)
    by_shard = groupby((row for batch in rows for row in batch.to_pylist()), itemgetter("shard"))
    return (list(packs) for _, packs in by_shard)


def list_shards(index: pa.Table) -> pa.Table:
    """Return the rows of `SHARD_LIST` for a table of `PACK_INDEX` with all packs of its shards."""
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
    return pa.Table.from_pylist(sorted(shards, key=itemgetter("pack")), _bare(SHARD_LIST))


def write_second_level(storage: Storage, folder: str, num_packs: int, index: pa.Table) -> pa.Table:
    """Store the ``index`` of some shards in a folder of ``num_packs``, if it has two levels.

    Returns their rows for `write_first_level`.
    """
    if top_file(num_packs) == INDEX:
        return index
    for packs in split_by_shard(index):
        rows = pa.Table.from_pylist(packs, PACK_INDEX)
        storage.write_part(f"{folder}/{index_file(packs[0]['shard'])}", rows, PACK_INDEX, "pack")
    return list_shards(index)


def write_first_level(storage: Storage, folder: str, rows: pa.Table) -> None:
    """Write the results of `write_second_level` for all shards, which completes the folder."""
    is_list = "num_packs" in rows.column_names
    name, schema = (SHARD_LIST_FILE, SHARD_LIST) if is_list else (INDEX, PACK_INDEX)
    storage.write_part(f"{folder}/{name}", rows, schema, "pack")


def replace_shards(
    storage: Storage,
    folder: str,
    packs: Collection[int],
    replace: Callable[[pa.Table], pa.Table],
    parallel_map: Callable[..., Iterator[pa.Table]] = starmap,
) -> list[str]:
    """Replace the rows of each shard with any of ``packs``, and return the shards' new names.

    ``replace`` receives the rows of `PACK_INDEX` for one shard. Only their files are written again,
    and the first level. Calling this again completes an interrupted call. ``parallel_map`` calls a
    function for each shard like `itertools.starmap`, but may do so in other processes.
    """

    def replace_in(
        file: str, parallel_map: Callable[..., Iterator[pa.Table]] = starmap
    ) -> pa.Table:
        index = parse_index_file(storage.read(f"{folder}/{file}")).rows
        is_affected = pc.is_in(index["pack"], pa.array(sorted(packs), pa.int64()))
        shards = pc.unique(index["shard"].filter(is_affected))
        old = ((index.filter(pc.equal(index["shard"], shard)),) for shard in shards)
        new = pa.concat_tables(rows.cast(index.schema) for rows in parallel_map(replace, old))
        others = index.filter(pc.invert(pc.is_in(index["shard"], shards)))
        storage.write_part(f"{folder}/{file}", pa.concat_tables([others, new]), PACK_INDEX, "pack")
        return list_shards(new)

    if storage.exists(f"{folder}/{INDEX}"):
        return list(replace_in(INDEX, parallel_map)["shard"].to_pylist())
    listed = parse_shard_list(storage.read(f"{folder}/{SHARD_LIST_FILE}"))
    new = pa.concat_tables(
        parallel_map(replace_in, sorted({(listed.find(pack)[0],) for pack in packs}))
    )
    identities = listed.rows["identity"].take(pc.index_in(new["pack"], listed.rows["pack"]))
    new = new.set_column(SHARD_LIST.names.index("identity"), "identity", identities)
    others = listed.rows.filter(pc.invert(pc.is_in(listed.rows["pack"], new["pack"])))
    write_first_level(storage, folder, pa.concat_tables([others, new]))
    return list(new["shard"].to_pylist())


def parse_index_file(data: bytes, first: int | None = None) -> IndexFile:
    """Return an index that begins with ``first``, or any. Raises ValueError or an Arrow error."""
    rows = _parse(data, PACK_INDEX, "the index")
    packs = _as_numpy(rows["pack"])
    first = (int(packs.min()) if len(packs) else 0) if first is None else first
    expected = np.arange(first, first + len(packs))
    if not np.array_equal(packs, expected):  # other writers may not write packs in order
        if not np.array_equal(np.sort(packs), expected):
            raise ValueError(
                f"the index must list each of the packs {first} to {expected[-1]} once"
            )
        rows = rows.sort_by("pack").combine_chunks()
    return IndexFile(rows, first)


def parse_shard_list(data: bytes, first: int | None = None) -> ShardList:
    """Return a list whose first pack is ``first``, or any. Raises ValueError or an Arrow error."""
    rows = _parse(data, SHARD_LIST, SHARD_LIST_FILE)
    starts, counts = _as_numpy(rows["pack"]), _as_numpy(rows["num_packs"])
    first = int(starts[:1].sum()) if first is None else first
    if (
        not len(rows)
        or (counts < 1).any()
        or not np.array_equal(starts, first + counts.cumsum() - counts)
    ):
        raise ValueError(
            f"{SHARD_LIST_FILE} must list the packs from {first} on, each of them once"
        )
    return ShardList(rows)


def count_packs(index: IndexFile | ShardList) -> int:
    if isinstance(index, IndexFile):
        return len(index.rows)
    return int(_as_numpy(index.rows["num_packs"]).sum())


def _parse(data: bytes, schema: pa.Schema, name: str) -> pa.Table:
    file = pq.ParquetFile(pa.BufferReader(data))
    names = file.schema_arrow.names
    if missing := [field for field in schema.names if names.count(field) != 1]:
        raise ValueError(f"{name} lacks the columns {', '.join(missing)}")
    is_large = file.metadata.num_rows > 1024  # else, starting threads takes longer
    rows = file.read(schema.names, use_threads=is_large).select(schema.names).cast(_bare(schema))
    rows.validate(full=True)
    if with_nulls := [field for field in schema.names if rows[field].null_count]:
        raise ValueError(f"{name} has nulls in {', '.join(with_nulls)}")
    return rows.combine_chunks()


def _bare(schema: pa.Schema) -> pa.Schema:
    return pa.schema([field.remove_metadata() for field in schema])


def _as_numpy(values: pa.ChunkedArray) -> NDArray[np.int64]:
    """Return a view of one chunk. Arrow's conversion imports pandas (twice the time and memory)."""
    if not len(values):
        return np.zeros(0, np.int64)
    [array] = values.chunks
    return np.frombuffer(array.buffers()[1], np.int64, len(array), 8 * array.offset)
