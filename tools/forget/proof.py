"""Search all bytes of a workspace for removed samples (``forget --verify``).

Tasks read the files in pieces. The search does not depend on what `forget` knows about them.
"""

import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

import pyarrow as pa
import pyarrow.parquet as pq

from nextscale.infra.store.part_files import PARQUET_SUFFIXES, PARTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.own_files import parquet_files
from nextscale.pipelines.engine.id_search import FILES_PER_TASK, Ids
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.tools.forget.removal import Removal

PIECE_BYTES = 16 << 20
TASK_BYTES = 1 << 30
_MARGIN_BYTES = 16 << 10  # Pieces overlap by this margin, which exceeds the longest key.
_FEW_NAMES = 100  # A substring search is about this many times faster than a regular expression.
_BATCH_ROWS = 16_384
_HEX = re.compile(rb"[0-9a-f]{32,64}")
# Hidden folders belong to other tools.
_SKIPPED = (f"{leases.FOLDER}/", ".")
_NAMED = ("samples", "videos", "links", "archives")  # These kinds of tables contain keys.


@dataclass(frozen=True)
class _Search:
    """A search for the ids and keys of removed samples.

    ``other_names`` are names of remaining samples. A key within such a name is not a match.
    """

    ids: frozenset[str]
    keys: frozenset[str]
    other_names: frozenset[str] = frozenset()

    @cached_property
    def values(self) -> Ids:
        """The values to look for in the text columns of Parquet files."""
        return Ids(self.ids | (self.keys - self.other_names))

    @cached_property
    def _names(self) -> list[bytes]:
        """All ids and keys as byte strings, for a quick substring test."""
        return _forms(self.ids | self.keys)

    @cached_property
    def _keys(self) -> re.Pattern[bytes]:
        """A pattern that captures removed keys. Other names match first, and are not captured."""
        others = _make_pattern(self.other_names) + b"|" if self.other_names else b""
        return re.compile(others + b"(?P<key>" + _make_pattern(self.keys) + b")")

    def starts_in(self, data: bytes) -> Iterator[int]:
        """Yield the byte offsets at which a removed id or key starts."""
        # With few names, a substring test is the quickest way to rule out a match.
        if len(self._names) <= _FEW_NAMES and not any(name in data for name in self._names):
            return
        for match in _HEX.finditer(data):
            if match[0].decode() in self.ids:
                yield match.start()
        for match in self._keys.finditer(data):
            if match["key"]:
                yield match.start()


def find_remains(
    storage: Storage, removal: Removal, is_input: Callable[[str], bool] = lambda path: False
) -> list[str]:
    """Return the workspace's files that still contain an id, key or hash of the removed samples.

    ``is_input`` receives a full path, and returns True for the user's inputs, which are skipped.
    """
    sizes = {
        path: size_bytes
        for path, size_bytes, _ in storage.find()
        if size_bytes and not _is_skipped(storage, path) and not is_input(storage.path(path))
    }
    search = _Search(removal.samples | removal.documents | removal.hashes, removal.keys)
    matches = _search_files(storage, sizes, search)
    if not matches or not search.keys:
        return matches

    # A key may have matched within another sample's name. Ruling that out reads all keys of the
    # workspace, so it is only done after a match.
    key_files = []
    for kind in _NAMED:
        key_files += parquet_files(storage, kind, "key")
    other_names: set[str] = set()
    for names in parallel_map(_other_names, ((storage, path, removal) for path in key_files)):
        other_names |= names
    if not other_names:
        return matches

    search = replace(search, other_names=frozenset(other_names))
    return _search_files(storage, {path: sizes[path] for path in matches}, search)


def _is_skipped(storage: Storage, path: str) -> bool:
    """Return whether takedown verification ignores a file, such as the pending request itself.

    A link to a table's part is skipped because its target is searched anyway.
    """
    full_path = storage.path(path)
    is_link_to_part = os.path.islink(full_path) and os.readlink(full_path).startswith(f"{PARTS}/")
    return path == forgotten.PENDING or path.startswith(_SKIPPED) or is_link_to_part


def _search_files(storage: Storage, sizes: dict[str, int], search: _Search) -> list[str]:
    """Search files in parallel, given their sizes by path, and return the paths with a match."""
    tasks = list(_divide(sizes))
    matches = []
    progress = Progress("search of all files", len(tasks), "chunks")
    for paths in parallel_map(_find_in, ((storage, files, search) for files in tasks)):
        matches += paths
        progress.add(1)
    progress.close()
    return matches


def _divide(sizes: dict[str, int]) -> Iterator[list[tuple[str, int]]]:
    """Group files into tasks with a limited size and file count, as lists of (path, bytes)."""
    files = []
    total_bytes = 0
    for path, size_bytes in sizes.items():
        files.append((path, size_bytes))
        total_bytes += size_bytes
        if total_bytes >= TASK_BYTES or len(files) == FILES_PER_TASK:
            yield files
            files = []
            total_bytes = 0
    yield files


def _find_in(storage: Storage, files: Sequence[tuple[str, int]], search: _Search) -> list[str]:
    """Return the paths among one task's files that contain a removed id or key."""
    return [path for path, size_bytes in files if _contains(storage, path, size_bytes, search)]


def _contains(storage: Storage, path: str, size_bytes: int, search: _Search) -> bool:
    """Return whether a file contains a removed id or key.

    Parquet files are compressed, so their text columns are decoded. Others are searched as bytes.
    """
    if path.endswith(PARQUET_SUFFIXES):
        with suppress(pa.ArrowInvalid):  # A damaged file is searched as bytes below.
            return any(len(search.values.rows_in(texts)) for texts in _read_texts(storage, path))

    for start in range(0, size_bytes, PIECE_BYTES):
        # The margins complete names that cross the border, and show whether they are whole words.
        left_margin = min(start, _MARGIN_BYTES)
        data = storage.read(path, start - left_margin, left_margin + PIECE_BYTES + _MARGIN_BYTES)
        if any(
            left_margin <= offset < left_margin + PIECE_BYTES for offset in search.starts_in(data)
        ):
            return True
    return False


def _other_names(storage: Storage, path: str, removal: Removal) -> set[str]:
    """Return the keys and URIs of remaining samples that contain a removed key as a substring."""
    removed_keys = re.compile(_make_pattern(removal.keys))
    names = set()
    for row in storage.read_table(path, ["sample_id", "key", "uri"]).to_pylist():
        if row["sample_id"] in removal.samples:
            continue
        for name in (row["key"], row.get("uri")):
            if name and removed_keys.search(name.encode()):
                names.add(name)
    return names


def _forms(names: Iterable[str]) -> list[bytes]:
    """Return each name as bytes, both plain and JSON-escaped.

    The order puts a name before its prefixes, so that a regular expression prefers the longer one.
    """
    forms = set()
    for name in names:
        escaped = json.dumps(name)[1:-1]  # The slice drops the quotes.
        forms.add(name.encode())
        forms.add(escaped.encode())
    return sorted(forms, reverse=True)


def _make_pattern(keys: frozenset[str]) -> bytes:
    """Return a regular expression that matches any of the keys, but not within a longer word."""
    matches_nothing = b"(?!)"
    alternatives = b"|".join(re.escape(form) for form in _forms(keys)) or matches_nothing
    return rb"(?<![\w.#-])(?:" + alternatives + rb")(?!\.?[\w/#-])"


def _read_texts(storage: Storage, path: str) -> Iterator[pa.Array]:
    """Yield the values of all text columns of a Parquet file, also of nested ones, in batches."""
    with storage.open(path) as opened:
        file = pq.ParquetFile(opened)
        names = [leaf.path for leaf in file.schema if leaf.logical_type.type == "STRING"]
        if not names:
            return
        for batch in file.iter_batches(_BATCH_ROWS, columns=names):
            for column in batch.columns:
                yield from _leaves(column)


def _leaves(array: pa.Array) -> Iterator[pa.Array]:
    """Flatten nested structs, maps and lists, and yield their leaves as string arrays."""
    if pa.types.is_struct(array.type):
        for child in array.flatten():
            yield from _leaves(child)
    elif pa.types.is_map(array.type):
        yield from _leaves(array.values)
    elif pa.types.is_list(array.type) or pa.types.is_large_list(array.type):
        yield from _leaves(array.flatten())
    else:
        yield array.cast(pa.string())
