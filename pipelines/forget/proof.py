"""Search all files of a workspace for removed samples."""

import json
import re
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten, leases
from nextscale.pipelines.forget.removal import Removal

_HEX = re.compile(rb"[0-9a-f]{32,64}")


def find_remains(storage: Storage, removal: Removal) -> Iterator[str]:
    """Yield the files that contain an id, key or content hash of the samples."""
    ids = removal.samples | removal.documents | removal.hashes
    encoded = {text.encode() for text in ids}
    keys = _make_pattern(removal.keys)
    for path, _, _ in storage.find():
        if path == forgotten.PENDING or path.startswith(f"{leases.FOLDER}/"):
            continue
        if path.startswith("reference_images/"):  # a blocklist must still find the image
            continue
        if path.endswith(".parquet"):
            if _parquet_contains(storage, path, ids | removal.keys):
                yield path
            continue
        data = storage.read(path)
        if not encoded.isdisjoint(_HEX.findall(data)) or (removal.keys and keys.search(data)):
            yield path


def _make_pattern(keys: frozenset[str]) -> re.Pattern[bytes]:
    """Return a pattern for keys that are not part of a longer name, also as JSON writes them."""
    forms = {form for key in keys for form in (key, json.dumps(key)[1:-1])}
    names = b"|".join(re.escape(form.encode()) for form in sorted(forms))
    return re.compile(rb"(?<![\w.#-])(?:" + names + rb")(?!\.?[\w/#-])")


def _parquet_contains(storage: Storage, path: str, texts: frozenset[str]) -> bool:
    """Return whether a text column, or a text inside of a nested column, has one of the values."""
    value_set = pa.array(sorted(texts), pa.string())
    with storage.open(path) as opened:
        file = pq.ParquetFile(opened)
        columns = (file.schema.column(n) for n in range(len(file.schema)))
        names = [column.path for column in columns if column.logical_type.type == "STRING"]
        for group in range(file.num_row_groups if names else 0):
            for column in file.read_row_group(group, names).columns:
                for values in _leaves(column.combine_chunks()):
                    if pc.any(pc.is_in(values, value_set)).as_py():
                        return True
    return False


def _leaves(array: pa.Array) -> Iterator[pa.Array]:
    """Yield the text arrays inside of nested arrays."""
    if pa.types.is_struct(array.type):
        for child in array.flatten():
            yield from _leaves(child)
    elif pa.types.is_list(array.type):
        yield from _leaves(array.flatten())
    else:
        yield array.cast(pa.string())
