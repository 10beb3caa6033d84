"""Open a folder of packs and read any pack by its byte range. Needs neither torch nor Ray.

The folder (local or ``s3://``) contains the shards, ``packs.json`` with the metadata, the
index of `packing.index`, and the tokenizer's codebook, from which a trainer initialises its visual
embeddings.
"""

import gc
import json
import os
import sys
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, fields
from functools import cache, cached_property, lru_cache, partial
from itertools import accumulate
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.config import as_dict, build
from nextscale.infra.errors import PackError
from nextscale.infra.sequence.segments import PackSegments, Vocabulary, join_segments
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.infra.tables.names import PINS, SHARD_LIST_FILE
from nextscale.packing.index import (
    INDEX,
    IndexFile,
    PackLocation,
    ShardList,
    count_packs,
    list_shards,
    parse_index_file,
    parse_shard_list,
)
from nextscale.packing.members import Document, DocumentRecord, create_documents, decode_members
from nextscale.packing.shards import (
    MAX_PACK_BYTES,
    SHARD_NAME,
    create_checksum,
    split_members,
)
from nextscale.packing.strategies import Strategy

METADATA = "packs.json"
CODEBOOK = "codebook.safetensors"  # missing if the tokenizer was not available when packing
MAX_SHARD_BYTES = 1 << 43  # above the maximum size of an S3 object
ATTEMPTS = 4  # per file or pack, because stores fail for seconds or return truncated responses
WAIT_S = 0.5  # before the second attempt; doubles before each further attempt
ATTEMPT_S = 60.0  # timeout of an attempt; a store that does not respond fails after 4 minutes
CACHED_FILES = 32  # of the index, for each process
COMPLETION = "_table.json"  # completion record in a workspace, which names the current version


@dataclass(frozen=True)
class PackMetadata:
    """Metadata of a folder of packs, stored as ``packs.json``.

    Trainers reject codebooks and checkpoints whose identities differ. Raises ValueError for an
    invalid vocabulary size.
    """

    tokenizer_id: str  # name of the visual tokenizer, and a hash of its weights and schedules
    vocabulary_id: str  # hash of the text vocabulary
    num_codes: int
    text_vocab_size: int
    level: int
    strategy: Strategy
    token_cap: int  # maximum number of tokens in a pack
    seed: int
    budget: float | None = None  # maximum cost of a pack in `cost_unit`; None: unlimited
    cost_unit: str = "FLOP"
    bitwise: bool = False  # whether the codes consist of bits, and `num_codes` is 2 ** bits
    schedules: tuple[str, ...] = ()  # all that the tokenizer has at this level
    chat: bool = False  # whether the prompts of images are messages in ChatML

    def __post_init__(self) -> None:
        _ = self.vocabulary

    @property
    def vocabulary(self) -> Vocabulary:
        return Vocabulary(self.num_codes, self.text_vocab_size, self.bitwise)

    def to_json(self) -> bytes:
        return json.dumps(as_dict(self), indent=1, sort_keys=True, allow_nan=False).encode() + b"\n"


@dataclass(frozen=True, eq=False, repr=False)
class Pack:
    """A pack, or an error and no documents."""

    index: int  # position in the global order
    records: Sequence[DocumentRecord] = ()  # the documents without ids and codes
    segments: PackSegments = field(default_factory=partial(join_segments, ()))
    error: str | None = None

    @cached_property
    def documents(self) -> tuple[Document, ...]:
        """The documents, which are created on the first access."""
        return create_documents(self.records, self.segments)

    def __repr__(self) -> str:
        tasks = Counter(record.task for record in self.records).most_common()
        counts = ", ".join(f"{count:,} {task}" for task, count in tasks)
        return f"Pack {self.index}: {self.error or f'documents: {counts or 0}'}"


@dataclass(frozen=True, eq=False, repr=False)
class Packs:
    """An opened folder of packs. Can be pickled.

    This is also a map-style dataset for PyTorch: ``packs[i]`` is pack i.
    """

    storage: Storage
    metadata: PackMetadata
    folders: dict[str, IndexFile | ShardList]  # by their prefix, such as "" or "v-…/", in order
    codebook: str = CODEBOOK  # path in the storage; the file may be missing

    @cached_property
    def shards(self) -> pa.Table:
        """One row per shard, with the schema `packing.index.SHARD_LIST`."""
        return pa.concat_tables(
            _with_folder(folder, top.rows if isinstance(top, ShardList) else list_shards(top.rows))
            for folder, top in self.folders.items()
        )

    @cached_property
    def index(self) -> pa.Table:
        """One row per pack, with the schema `PACK_INDEX`. This reads and holds the whole index."""
        return pa.concat_tables(self.read_index())

    def read_index(self) -> Iterator[pa.Table]:
        """Yield the rows of `index` file by file. Raises PackError."""
        pack = 0
        while pack < self.num_packs:
            folder, file = self._find(pack)
            yield _with_folder(folder, file.rows)
            pack += len(file.rows)

    def describe(self, i: int) -> dict[str, Any]:
        """Return the row of pack ``i`` in `index`. Raises PackError."""
        folder, file = self._find(i)
        return dict(_with_folder(folder, file.rows.slice(i - file.first, 1)).to_pylist()[0])

    def total(self, name: str) -> Any:
        """Return the sum of a column of `index` over all packs, such as ``num_tokens``."""
        return sum(pc.sum(top.rows[name], min_count=0).as_py() for top in self.folders.values())

    def longest(self) -> tuple[int, int]:
        """Return the number of the first pack with the most tokens, and its tokens."""
        tokens = self.shards["max_tokens"]
        row = pc.index(tokens, pc.max(tokens)).as_py()
        return self.shards["longest_pack"][row].as_py(), tokens[row].as_py()

    def _find(self, i: int, missing: str = "") -> tuple[str, IndexFile]:
        """Return the folder and the index of a pack. A ``missing`` shard reads it again."""
        number = bisect_right(self._starts, i) - 1
        folder, top = self._numbered_folders[number]
        if isinstance(top, IndexFile) and not missing:
            return folder, top
        name, packs = INDEX, range(*self._starts[number : number + 2])
        try:
            name, packs = top.find(i) if isinstance(top, ShardList) else (name, packs)
            return folder, self._read_file(f"{folder}{name}", packs, missing)
        except (PackError, OSError, ValueError, pa.ArrowException) as error:
            raise PackError(f"pack {i}: cannot read {folder}{name}: {error}") from None

    @cached_property
    def _starts(self) -> list[int]:
        return [0, *accumulate(map(count_packs, self.folders.values()))]

    @cached_property
    def _numbered_folders(self) -> list[tuple[str, IndexFile | ShardList]]:
        return list(self.folders.items())

    @cached_property
    def _read_file(self) -> Callable[[str, range, str], IndexFile]:
        return lru_cache(CACHED_FILES)(partial(_read_index_file, self.storage))

    def __repr__(self) -> str:
        counts = map(self.total, ("num_documents", "num_tokens"))
        metadata = self.metadata
        return (
            f"Packs in {self.storage.root}\n"
            + "  {:,} packs, {:,} documents, {:,} tokens\n".format(len(self), *counts)
            + f"  level {metadata.level}, up to {metadata.token_cap:,} tokens per pack, "
            f"tokenizer {metadata.tokenizer_id}"
        )

    def __getstate__(self) -> dict[str, Any]:
        return {field.name: getattr(self, field.name) for field in fields(self)}

    @property
    def num_packs(self) -> int:
        return self._starts[-1]

    def __len__(self) -> int:
        return self.num_packs

    def __getitem__(self, i: int) -> Pack:
        """Read pack ``i``. Raises the errors of `read_pack`."""
        protect_loader_worker()
        return read_pack(self, i)


def protect_loader_worker() -> None:
    """In a worker of a DataLoader, let the garbage collector ignore all inherited objects.

    A forked worker inherits the garbage of its parent, but not its threads. It hangs or crashes if
    it frees an object with threads, such as the process group of an earlier training run.
    """
    loaders = sys.modules.get("torch.utils.data")
    if loaders and loaders.get_worker_info():
        _freeze_once(os.getpid())


@cache
def _freeze_once(process: int) -> None:
    gc.freeze()


def open_packs(path: str | Path) -> Packs:
    """Open a folder of packs, or the current version of a pack table in a workspace.

    The path of a file in the table's folder ``_pins`` opens the version that a run was trained on.
    Reads only the metadata and the first level of the index. Raises PackError if they are missing,
    unreadable or inconsistent, and ConfigError for invalid metadata.
    """
    if not isinstance(path, str | os.PathLike) or str(path).endswith((".yaml", ".yml")):
        given = path if isinstance(path, str | os.PathLike) else f"the {type(path).__name__}"
        raise PackError(
            f"{given} is not a folder of packs: pass `nextscale.open(recipe).pack().packs`"
        )
    storage = Storage(os.fspath(path))
    record = COMPLETION
    table, has_pin, pin = storage.root.rpartition(f"/{PINS}/")
    if has_pin and pin.endswith(".json"):
        storage = Storage(table)
        record = f"{PINS}/{pin}"
    folders = [""]
    try:
        try:
            stored = _read(storage, METADATA)
        except FileNotFoundError:
            parts = json.loads(_read(storage, record))["parts"]
            folders = [f"{part['file'].rpartition('/')[0]}/" for part in parts]
            if len(folders) == 1:
                storage, folders = Storage(storage.path(folders[0].rstrip("/"))), [""]
            stored = _read(storage, f"{folders[-1]}{METADATA}")
        tree = json.loads(stored)
        tops = _read_folders(storage, folders)
    except FileNotFoundError:
        raise PackError(
            f"{path} does not contain packs ({METADATA} or {INDEX} is missing): create them with "
            "`nextscale pack`"
        ) from None
    except PackError as error:
        raise PackError(f"{path}: {error}") from None
    except (OSError, ValueError, pa.ArrowException) as error:  # raised for damaged Parquet or JSON
        raise PackError(f"{path}: metadata or index is damaged: {error}") from None
    return Packs(storage, build(PackMetadata, tree, METADATA), tops, f"{folders[0]}{CODEBOOK}")


def read_pack(packs: Packs, i: int) -> Pack:
    """Read and verify pack ``i``. Raises the errors of `fetch_pack` and `decode_pack`."""
    return decode_pack(packs, i, fetch_pack(packs, i))


def fetch_pack(packs: Packs, i: int) -> bytes:
    """Return the bytes of pack ``i``, verified by its checksum.

    Retries if the store fails, does not respond or returns wrong data. Raises IndexError if the
    pack does not exist, and PackError if it is missing or remains unreadable.
    """
    if not 0 <= i < packs.num_packs:
        raise IndexError(f"pack {i} does not exist: there are {packs.num_packs} packs")
    entry = _find_entry(packs, i)
    while True:
        try:
            return _fetch(packs.storage, i, *entry)
        except FileNotFoundError:
            # `nextscale forget` may have written the shard again, under another name.
            missing, entry = entry, _find_entry(packs, i, entry.shard)
            if entry == missing:
                problem = f"the shard is missing from {packs.storage.root}"
                raise PackError(f"shard {entry.shard}, pack {i}: {problem}") from None


def _find_entry(packs: Packs, i: int, missing: str = "") -> PackLocation:
    folder, file = packs._find(i, missing)
    entry = file.entry(i)
    return entry._replace(shard=f"{folder}{entry.shard}") if folder else entry


def _read_index_file(storage: Storage, path: str, packs: range, missing: str) -> IndexFile:
    """Read the index of these packs. ``missing`` only makes a cache read the file again."""
    file = parse_index_file(_read(storage, path), packs.start)
    if len(file.rows) != len(packs):
        raise ValueError(f"it lists {len(file.rows)} packs instead of {len(packs)}")
    return file


def _read_folders(storage: Storage, folders: Sequence[str]) -> dict[str, IndexFile | ShardList]:
    """Read the first level of each folder's index. Raises as `_read` and `parse_index_file`."""
    tops: dict[str, IndexFile | ShardList] = {}
    first = 0
    for folder in folders:
        try:
            tops[folder] = parse_index_file(_read(storage, f"{folder}{INDEX}"), first)
        except FileNotFoundError:
            tops[folder] = parse_shard_list(_read(storage, f"{folder}{SHARD_LIST_FILE}"), first)
        first += count_packs(tops[folder])
    return tops


def _with_folder(folder: str, rows: pa.Table) -> pa.Table:
    """Return rows whose shards are paths in the storage of the packs."""
    if not folder:
        return rows
    shards = pc.binary_join_element_wise(folder, rows["shard"], "")
    return rows.set_column(rows.column_names.index("shard"), "shard", shards)


def _fetch(storage: Storage, i: int, shard: str, offset: int, length: int, checksum: str) -> bytes:
    """Return the bytes of pack ``i``. Raises FileNotFoundError and PackError."""
    is_possible = 0 <= offset <= MAX_SHARD_BYTES and 0 < length <= MAX_PACK_BYTES
    if not SHARD_NAME.fullmatch(shard) or not is_possible:
        raise PackError(
            f"shard {shard}, pack {i}: invalid index entry with {length} bytes at offset {offset}"
        )

    def find_problem(data: bytes) -> str:
        if len(data) != length:
            return f"only {len(data)} of {length} bytes: the shard is truncated"
        if create_checksum(data) != checksum:
            return "the checksum differs: the shard or its index is damaged"
        return ""

    try:
        return _read(storage, shard, offset, length, find_problem)
    except PackError as error:
        raise PackError(f"shard {shard}, pack {i}: {error}") from None


def decode_pack(packs: Packs, i: int, data: bytes) -> Pack:
    """Decode pack ``i`` from its bytes. Raises PackError if they are inconsistent."""
    try:
        return Pack(i, *decode_members(split_members(data, i)))
    except ValueError as error:
        raise PackError(f"shard {packs.describe(i)['shard']}, pack {i}: {error}") from None


def _read(
    storage: Storage,
    name: str,
    offset: int = 0,
    length: int = 0,
    find_problem: Callable[[bytes], str] = lambda _: "",
) -> bytes:
    """Read bytes, with retries. Raises FileNotFoundError and PackError."""
    problem = ""
    for attempt in range(ATTEMPTS):
        if attempt:
            time.sleep(WAIT_S * 2 ** (attempt - 1))
        try:
            data = storage.read(name, offset, length, timeout_s=ATTEMPT_S)
        except FileNotFoundError:
            raise
        except NotADirectoryError as error:  # the parent is a file
            raise FileNotFoundError(*error.args) from None
        except client_errors(storage.root) as error:
            reason = " ".join(str(error).split()) or f"no complete response in {ATTEMPT_S:g} s"
            problem = f"the store failed ({type(error).__name__}: {reason})"
            continue
        problem = find_problem(data)
        if not problem:
            return data
        if storage.is_local:
            break
    raise PackError(problem)
