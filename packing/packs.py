"""Open a folder of packs and read any pack by its byte range. Needs neither torch nor Ray.

The folder (local or ``s3://``) contains the shards, ``packs.json`` with the metadata,
``index.parquet`` with one row per pack, and the tokenizer's codebook, from which a trainer
initialises its visual embeddings.
"""

import gc
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields
from functools import cache, cached_property, lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.config import as_dict, build
from nextscale.infra.errors import PackError
from nextscale.infra.sequence.segments import PackSegments, Vocabulary, join_segments
from nextscale.infra.store.storage import Storage, client_errors
from nextscale.packing.members import Document, DocumentRecord, create_documents, decode_members
from nextscale.packing.shards import (
    MAX_PACK_BYTES,
    PACK_INDEX,
    SHARD_NAME,
    create_checksum,
    split_members,
)
from nextscale.packing.strategies import Strategy

METADATA, INDEX = "packs.json", "index.parquet"
CODEBOOK = "codebook.safetensors"  # missing if the tokenizer was not available when packing
MAX_SHARD_BYTES = 1 << 43  # above the maximum size of an S3 object
ATTEMPTS = 4  # per file or pack, because stores fail for seconds or return truncated responses
WAIT_S = 0.5  # before the second attempt; doubles before each further attempt
ATTEMPT_S = 60.0  # timeout of an attempt; a store that does not respond fails after 4 minutes
_ENTRY: dict[str, Any] = {"shard": "iB", "offset": "q", "length": "q", "checksum": "iB"}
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
    index: pa.Table  # schema PACK_INDEX; row i describes pack i
    codebook: str = CODEBOOK  # path in the storage; the file may be missing

    @cached_property
    def _entries(self) -> list[memoryview]:
        """The buffers, with types from `_ENTRY`, because Arrow's scalars take longer to read."""
        columns = [column.combine_chunks() for column in self.index.select([*_ENTRY]).columns]
        return [
            memoryview(buffer).cast(kind)[0 if kind == "B" else column.offset :]
            for column, kinds in zip(columns, _ENTRY.values(), strict=True)
            for buffer, kind in zip(column.buffers()[1:], kinds, strict=True)
        ]

    def __repr__(self) -> str:
        counts = (self.index[name].to_numpy().sum() for name in ("num_documents", "num_tokens"))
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
        return self.index.num_rows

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

    Reads only the metadata and the index. Raises PackError if they are missing, unreadable or
    inconsistent, and ConfigError for invalid metadata.
    """
    if not isinstance(path, str | os.PathLike) or str(path).endswith((".yaml", ".yml")):
        given = path if isinstance(path, str | os.PathLike) else f"the {type(path).__name__}"
        raise PackError(
            f"{given} is not a folder of packs: pass `nextscale.open(recipe).pack().packs`"
        )
    storage = Storage(os.fspath(path))
    folders = [""]
    try:
        try:
            stored = _read(storage, METADATA)
        except FileNotFoundError:
            parts = json.loads(_read(storage, COMPLETION))["parts"]
            folders = [f"{part['file'].rpartition('/')[0]}/" for part in parts]
            if len(folders) == 1:
                storage, folders = Storage(storage.path(folders[0].rstrip("/"))), [""]
            stored = _read(storage, f"{folders[-1]}{METADATA}")
        tree = json.loads(stored)
        index = _parse_index({folder: _read(storage, f"{folder}{INDEX}") for folder in folders})
    except FileNotFoundError:
        raise PackError(
            f"{path} does not contain packs ({METADATA} or {INDEX} is missing): create them with "
            "`nextscale pack` or `nextscale pack`"
        ) from None
    except PackError as error:
        raise PackError(f"{path}: {error}") from None
    except (OSError, ValueError, pa.ArrowException) as error:  # raised for damaged Parquet or JSON
        raise PackError(f"{path}: metadata or index is damaged: {error}") from None
    return Packs(storage, build(PackMetadata, tree, METADATA), index, f"{folders[0]}{CODEBOOK}")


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
    entry = _entry(packs._entries, i)
    while True:
        try:
            return _fetch(packs.storage, i, *entry)
        except FileNotFoundError:
            # `nextscale forget` may have written the shard again, under another name.
            missing, entry = entry, _read_entry(packs.storage, entry[0], i)
            if entry == missing:
                problem = f"the shard is missing from {packs.storage.root}"
                raise PackError(f"shard {entry[0]}, pack {i}: {problem}") from None


def _entry(entries: list[memoryview], row: int) -> tuple[str, int, int, str]:
    ends, shards, offsets, lengths, checksum_ends, checksums = entries
    shard = str(shards[ends[row] : ends[row + 1]], "utf-8")
    checksum = str(checksums[checksum_ends[row] : checksum_ends[row + 1]], "utf-8")
    return shard, offsets[row], lengths[row], checksum


def _read_entry(storage: Storage, shard: str, pack: int) -> tuple[str, int, int, str]:
    """Return the entry of a pack in the stored index, given its missing shard."""
    folder = shard[: shard.rfind("/") + 1]
    index = _read_index(storage, folder, shard)
    row = index.select([*_ENTRY]).slice(pack - index["pack"][0].as_py(), 1).to_pylist()[0]
    name, offset, length, checksum = row.values()
    return f"{folder}{name}", offset, length, checksum


@lru_cache(maxsize=4)
def _read_index(storage: Storage, folder: str, missing: str) -> pa.Table:
    """Return the stored index, which is read once for each ``missing`` shard."""
    return parse_index_file(_read(storage, f"{folder}{INDEX}")).sort_by("pack")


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
        raise PackError(f"shard {packs.index['shard'][i]}, pack {i}: {error}") from None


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


def _parse_index(files: dict[str, bytes]) -> pa.Table:
    """Return the rows of `PACK_INDEX` in pack order, from the index of each folder.

    Raises ValueError or an Arrow error.
    """
    tables = []
    for folder, data in files.items():
        table = parse_index_file(data)
        shards = [f"{folder}{shard}" for shard in table["shard"].to_pylist()] if folder else None
        if shards is not None:
            place = table.column_names.index("shard")
            table = table.set_column(place, "shard", pa.array(shards, pa.string()))
        tables.append(table)
    index = pa.concat_tables(tables).combine_chunks()
    # From buffers, because Arrow's NumPy conversion imports pandas (twice the time and memory).
    buffers = [None, pa.py_buffer(np.arange(len(index)))]
    numbers = pa.chunked_array([pa.Array.from_buffers(pa.int64(), len(index), buffers)])
    if not index["pack"].equals(numbers):  # other writers may not write packs in order
        index = index.sort_by("pack")
        if not index["pack"].equals(numbers):
            raise ValueError(f"{INDEX} must list each of the packs 0 to {len(index) - 1} once")
    return index.combine_chunks()


def parse_index_file(data: bytes) -> pa.Table:
    """Return an index with the columns of `PACK_INDEX`. Raises ValueError or an Arrow error."""
    file = pq.ParquetFile(pa.BufferReader(data))
    names = file.schema_arrow.names
    missing = [name for name in PACK_INDEX.names if names.count(name) != 1]
    if missing:
        raise ValueError(f"{INDEX} lacks the columns {', '.join(missing)}")
    schema = pa.schema([field.remove_metadata() for field in PACK_INDEX])
    index = file.read(columns=schema.names).select(schema.names).cast(schema)
    index.validate(full=True)
    with_nulls = [name for name in PACK_INDEX.names if index[name].null_count]
    if with_nulls:
        raise ValueError(f"{INDEX} has nulls in {', '.join(with_nulls)}")
    return index
