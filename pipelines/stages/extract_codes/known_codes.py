"""Find the codes or features that an image already has, so that a new text needs no encoder.

Each part of tokens or features stores the keys of its images (see `image_keys`).
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.image_keys import IMAGE_KEYS, list_keys
from nextscale.infra.tables.moves import origin_prefixes
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.row_inputs import read_row_inputs
from nextscale.tokenize_offline.extract_codes import IMAGE_FEATURES, KNOWN_TYPE

_INDEX = pa.schema(
    {"key": pa.uint64(), "part": pa.int64(), "row": pa.int64(), "position": pa.int64()}
)


class KnownPart(NamedTuple):
    """A part of tokens or of features."""

    path: str
    version: str


KnownParts = Mapping[str, tuple[KnownPart, ...]]
"""The known parts for each `source_part`."""


def source_part(origin: str) -> str:
    """Return the part of a source that a part of documents comes from, or is a slice of."""
    return origin_prefixes(origin)[0]


def find_known(results: Iterable[TableRecord]) -> KnownParts:
    """Group the parts of some tables of tokens or features by the source part of their images."""
    known: dict[str, dict[KnownPart, None]] = defaultdict(dict)
    for record in results:
        for part, path in zip(record.parts, record.paths(), strict=True):
            if part.origin:  # A dry run has placeholders.
                known[source_part(part.origin)][KnownPart(path, part.version)] = None
    return {name: tuple(parts) for name, parts in known.items()}


def look_up_images(storage: Storage, known: tuple[KnownPart, ...], documents: pa.Table) -> pa.Array:
    """Return for each image of each stored document its codes, or else its features, or null."""
    keys = [list_keys(row) for row in documents.select(["doc_id", "segments"]).to_pylist()]
    wanted = [value for images in keys for key in images for value in key]
    places_by_part = defaultdict(list)
    for place in _find_places(storage, known, wanted).to_pylist():
        places_by_part[known[place["part"]]].append(place)

    found: dict[int, Any] = {}
    for part, places in places_by_part.items():
        numbers = sorted({place["row"] for place in places})
        rows = storage.read_rows(part.path, numbers, version=part.version).to_pylist()
        results = dict(zip(numbers, map(_list_results, rows), strict=True))
        for place in places:
            if results[place["row"]]:  # A failed row has none.
                found[place["key"]] = results[place["row"]][place["position"]]
    images = [[found.get(key.codes) or found.get(key.features) for key in row] for row in keys]
    return pa.array(images, KNOWN_TYPE)


def find_unknown(storage: Storage, known: tuple[KnownPart, ...], keys: list[int]) -> set[int]:
    """Return those of some keys that no known part has."""
    return set(keys).difference(_find_places(storage, known, keys)["key"].to_pylist())


def read_keys(storage: Storage, path: str) -> pa.Array:
    """Return the `IMAGE_KEYS` of a part of tokens or features, or nulls if it has none."""
    digests = read_row_inputs(storage, path)
    if IMAGE_KEYS.name not in digests.column_names:
        return pa.nulls(len(digests), IMAGE_KEYS.type)
    return digests[IMAGE_KEYS.name].combine_chunks()


def _list_results(row: dict[str, Any]) -> list[dict[str, Any]]:
    codes = [segment for segment in row.get("segments") or () if segment["kind"] == "image"]
    return codes or row.get(IMAGE_FEATURES) or []


def _find_places(storage: Storage, known: tuple[KnownPart, ...], keys: list[int]) -> pa.Table:
    index = _read_index(storage, known)
    return index.filter(pc.is_in(index["key"], pa.array(keys, pa.uint64())))


@lru_cache(maxsize=2)
def _read_index(storage: Storage, known: tuple[KnownPart, ...]) -> pa.Table:
    """Return the key of each image in some parts, with its place. All slices share this result."""
    tables = [_INDEX.empty_table()]
    for number, part in enumerate(known):
        keys = read_keys(storage, part.path)
        rows = pc.list_parent_indices(keys).to_numpy()
        positions = np.arange(len(rows)) - np.searchsorted(rows, rows)
        columns = [keys.flatten(), np.full(len(rows), number), rows, positions]
        tables.append(pa.table(columns, _INDEX))
    return pa.concat_tables(tables).combine_chunks()
