"""Search all files of a workspace for removed samples."""

import json
import mmap
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import parquet_files
from nextscale.pipelines.workspace.forget.removal import Removal

_HEX = re.compile(rb"[0-9a-f]{32,64}")
# A blocklist in `reference_images` must still find the image. Hidden folders are those of tools.
_SKIPPED = (f"{leases.FOLDER}/", f"{Tables.REFERENCE_IMAGES}/", f"{Tables.REFERENCE_TEXTS}/", ".")
_NAMED = ("samples", "videos", "links", "archives")  # tables with keys


def find_remains(
    storage: Storage, removal: Removal, is_input: Callable[[str], bool] = lambda path: False
) -> Iterator[str]:
    """Yield the files that contain an id, key or content hash of the samples.

    Files for whose full path ``is_input`` is true are not searched.
    """
    ids = removal.samples | removal.documents | removal.hashes
    encoded, keys = {text.encode() for text in ids}, re.compile(_make_pattern(removal.keys))

    @cache  # reads all keys of the workspace, so only after a match
    def other_names() -> frozenset[str]:
        return frozenset(name for name in _kept_names(storage, removal) if _has_key(name, keys))

    @cache
    def keys_or_other_names() -> re.Pattern[bytes]:
        return re.compile(_make_pattern(other_names()) + b"|(?P<key>" + keys.pattern + b")")

    for path, size_bytes, _ in storage.find():
        is_skipped = path == forgotten.PENDING or path.startswith(_SKIPPED)
        if is_skipped or not size_bytes or is_input(storage.path(path)):
            continue
        if path.endswith(".parquet"):
            with suppress(pa.ArrowInvalid):  # a damaged file is searched as bytes
                matches = _find_in_parquet(storage, path, ids | removal.keys)
                if matches and (matches & ids or matches - other_names()):
                    yield path
                continue
        with _open_bytes(storage, path) as data:
            is_found = any(match[0] in encoded for match in _HEX.finditer(data)) or (
                keys.search(data) is not None
                and any(match["key"] for match in keys_or_other_names().finditer(data))
            )
        if is_found:
            yield path


@contextmanager
def _open_bytes(storage: Storage, path: str) -> Iterator[bytes | mmap.mmap]:
    """Yield the content of a file. A local one, such as a checkpoint, may exceed the memory."""
    if not storage.is_local:
        yield storage.read(path)
        return
    with (
        open(storage.path(path), "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
    ):
        yield data


def _kept_names(storage: Storage, removal: Removal) -> Iterator[str]:
    """Yield the keys and files of all other samples, also of earlier versions."""
    for path in (path for kind in _NAMED for path in parquet_files(storage, kind, "key")):
        for row in storage.read_table(path, ["sample_id", "key", "uri"]).to_pylist():
            if row["sample_id"] not in removal.samples:
                yield from filter(None, (row["key"], row.get("uri")))


def _has_key(name: str, keys: re.Pattern[bytes]) -> bool:
    return keys.search(name.encode()) is not None


def _make_pattern(keys: frozenset[str]) -> bytes:
    """Return a pattern for keys that are not part of a longer word, also as JSON writes them."""
    forms = {form for key in keys for form in (key, json.dumps(key)[1:-1])}
    names = b"|".join(re.escape(form.encode()) for form in sorted(forms, reverse=True))
    return rb"(?<![\w.#-])(?:" + (names or b"(?!)") + rb")(?!\.?[\w/#-])"


def _find_in_parquet(storage: Storage, path: str, texts: frozenset[str]) -> set[str]:
    """Return those of the texts that are values of a column, or inside of a nested column."""
    value_set, matches = pa.array(sorted(texts), pa.string()), set[str]()
    with storage.open(path) as opened:
        file = pq.ParquetFile(opened)
        columns = (file.schema.column(n) for n in range(len(file.schema)))
        names = [column.path for column in columns if column.logical_type.type == "STRING"]
        for group in range(file.num_row_groups if names else 0):
            for column in file.read_row_group(group, names).columns:
                for values in _leaves(column.combine_chunks()):
                    matches.update(values.filter(pc.is_in(values, value_set)).to_pylist())
    return matches


def _leaves(array: pa.Array) -> Iterator[pa.Array]:
    """Yield the text arrays inside of nested arrays."""
    if pa.types.is_struct(array.type):
        for child in array.flatten():
            yield from _leaves(child)
    elif pa.types.is_list(array.type) or pa.types.is_large_list(array.type):
        yield from _leaves(array.flatten())
    else:
        yield array.cast(pa.string())
