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

from nextscale.infra.store.part_files import PARTS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import parquet_files
from nextscale.pipelines.engine.id_search import FILES_PER_TASK, Ids
from nextscale.pipelines.engine.progress import Progress
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.workspace.forget.removal import Removal

PIECE_BYTES = 16 << 20
TASK_BYTES = 1 << 30
_MARGIN_BYTES = 16 << 10  # around a piece; more than the longest key
_FEW_NAMES = 100  # `bytes.find` is about as many times faster than a regular expression
_HEX = re.compile(rb"[0-9a-f]{32,64}")
# A blocklist in `reference_images` must still find the image. Hidden folders are those of tools.
_SKIPPED = (f"{leases.FOLDER}/", f"{Tables.REFERENCE_IMAGES}/", f"{Tables.REFERENCE_TEXTS}/", ".")
_NAMED = ("samples", "videos", "links", "archives")  # tables with keys


@dataclass(frozen=True)
class _Search:
    """Finds ids, and keys that are not part of one of the ``other_names``."""

    ids: frozenset[str]
    keys: frozenset[str]
    other_names: frozenset[str] = frozenset()

    @cached_property
    def values(self) -> Ids:
        return Ids(self.ids | (self.keys - self.other_names))

    @cached_property
    def _names(self) -> list[bytes]:
        return _forms(self.ids | self.keys)

    @cached_property
    def _keys(self) -> re.Pattern[bytes]:
        others = _make_pattern(self.other_names) + b"|" if self.other_names else b""
        return re.compile(others + b"(?P<key>" + _make_pattern(self.keys) + b")")

    def starts_in(self, data: bytes) -> Iterator[int]:
        """Yield the places of ids and keys."""
        if len(self._names) > _FEW_NAMES or any(name in data for name in self._names):
            yield from (m.start() for m in _HEX.finditer(data) if m[0].decode() in self.ids)
            yield from (m.start() for m in self._keys.finditer(data) if m["key"])


def find_remains(
    storage: Storage, removal: Removal, is_input: Callable[[str], bool] = lambda path: False
) -> list[str]:
    """Return the files that contain an id, key or content hash of the samples.

    Files for whose full path ``is_input`` is true are not searched.
    """
    sizes = {
        path: size_bytes
        for path, size_bytes, _ in storage.find()
        if size_bytes and not _is_skipped(storage, path) and not is_input(storage.path(path))
    }
    search = _Search(removal.samples | removal.documents | removal.hashes, removal.keys)
    found = _search_files(storage, sizes, search)
    if found and search.keys:  # only now, because this reads all keys of the workspace
        files = (path for kind in _NAMED for path in parquet_files(storage, kind, "key"))
        names = parallel_map(_other_names, ((storage, path, removal) for path in files))
        if other_names := frozenset[str]().union(*names):
            search = replace(search, other_names=other_names)
            found = _search_files(storage, {path: sizes[path] for path in found}, search)
    return found


def _is_skipped(storage: Storage, path: str) -> bool:
    full = storage.path(path)
    is_link_to_part = os.path.islink(full) and os.readlink(full).startswith(f"{PARTS}/")
    return path == forgotten.PENDING or path.startswith(_SKIPPED) or is_link_to_part


def _search_files(storage: Storage, sizes: dict[str, int], search: _Search) -> list[str]:
    tasks, found = list(_divide(sizes)), []
    progress = Progress("search of all files", len(tasks), "tasks")
    for paths in parallel_map(_find_in, ((storage, files, search) for files in tasks)):
        found += paths
        progress.add(1)
    progress.close()
    return found


def _divide(sizes: dict[str, int]) -> Iterator[list[tuple[str, int]]]:
    """Yield the paths and sizes of the files of each task."""
    files, total_bytes = [], 0
    for path, size_bytes in sizes.items():
        files.append((path, size_bytes))
        total_bytes += size_bytes
        if total_bytes >= TASK_BYTES or len(files) == FILES_PER_TASK:
            yield files
            files, total_bytes = [], 0
    yield files


def _find_in(storage: Storage, files: Sequence[tuple[str, int]], search: _Search) -> list[str]:
    return [path for path, size_bytes in files if _contains(storage, path, size_bytes, search)]


def _contains(storage: Storage, path: str, size_bytes: int, search: _Search) -> bool:
    if path.endswith(".parquet"):
        with suppress(pa.ArrowInvalid):  # a damaged file is searched as bytes
            return any(len(search.values.rows_in(texts)) for texts in _read_texts(storage, path))
    for start in range(0, size_bytes, PIECE_BYTES):
        # The margins complete names that cross the border, and show whether they are whole words.
        before = min(start, _MARGIN_BYTES)
        data = storage.read(path, start - before, before + PIECE_BYTES + _MARGIN_BYTES)
        if any(before <= place < before + PIECE_BYTES for place in search.starts_in(data)):
            return True
    return False


def _other_names(storage: Storage, path: str, removal: Removal) -> set[str]:
    """Return the keys and files of other samples that contain a key of the removed ones."""
    keys = re.compile(_make_pattern(removal.keys))
    rows = storage.read_table(path, ["sample_id", "key", "uri"]).to_pylist()
    others = (row for row in rows if row["sample_id"] not in removal.samples)
    names = (name for row in others for name in (row["key"], row.get("uri")) if name)
    return {name for name in names if keys.search(name.encode())}


def _forms(names: Iterable[str]) -> list[bytes]:
    """Return the bytes of names, also as JSON writes them. A name comes before its prefixes."""
    forms = {form.encode() for name in names for form in (name, json.dumps(name)[1:-1])}
    return sorted(forms, reverse=True)


def _make_pattern(keys: frozenset[str]) -> bytes:
    """Return a pattern for keys that are not part of a longer word."""
    names = b"|".join(map(re.escape, _forms(keys)))
    return rb"(?<![\w.#-])(?:" + (names or b"(?!)") + rb")(?!\.?[\w/#-])"


def _read_texts(storage: Storage, path: str) -> Iterator[pa.Array]:
    """Yield the values of all text columns of a Parquet file, also of nested ones, in batches."""
    with storage.open(path) as opened:
        file = pq.ParquetFile(opened)
        names = [leaf.path for leaf in file.schema if leaf.logical_type.type == "STRING"]
        for batch in file.iter_batches(16_384, columns=names) if names else ():
            for column in batch.columns:
                yield from _leaves(column)


def _leaves(array: pa.Array) -> Iterator[pa.Array]:
    """Yield the text arrays inside of nested arrays."""
    if pa.types.is_struct(array.type):
        for child in array.flatten():
            yield from _leaves(child)
    elif pa.types.is_map(array.type):
        yield from _leaves(array.values)
    elif pa.types.is_list(array.type) or pa.types.is_large_list(array.type):
        yield from _leaves(array.flatten())
    else:
        yield array.cast(pa.string())
