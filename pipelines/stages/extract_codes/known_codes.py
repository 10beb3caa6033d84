"""Find the codes or features that an image already has, so that a new text needs no encoder.

Tokens do not say which pixels they were made from. The fingerprint of their part does: it
identifies a stored part of documents, whose rows are in the same order.
"""

import json
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq
import xxhash

from nextscale.infra.schema import SOURCE_FILE
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.moves import origin_prefixes
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.tokenize_offline.extract_codes import (
    IMAGE_FEATURES,
    KNOWN_TYPE,
    STAGE,
    list_noise_ids,
)

_PIXEL_FIELDS = ("image", SOURCE_FILE)
_READ_ROWS = 64


class KnownPart(NamedTuple):
    """The paths of a part of documents, and of the part with their tokens or features."""

    documents: str
    version: str  # The part of documents has this version.
    results: str
    results_version: str


KnownParts = Mapping[str, Sequence[KnownPart]]
"""The known parts for each `source_part`."""


class _Keys(NamedTuple):
    """What the features of an image depend on, and what its codes depend on."""

    features: str
    codes: tuple[str, str, str]


def source_part(origin: str) -> str:
    """Return the part of a source that a part of documents comes from, or is a slice of."""
    return origin_prefixes(origin)[0]


def find_known(documents: Iterable[TableRecord], results: Iterable[TableRecord]) -> KnownParts:
    """Pair each part of tokens or features with the documents that it was computed from."""
    stored = {
        InputPart(part.origin, (part.version,)): (part, path)
        for record in documents
        for part, path in zip(record.parts, record.paths(), strict=True)
    }
    known: dict[str, list[KnownPart]] = defaultdict(list)
    for record in results:
        by_fingerprint = {
            key.fingerprint(record.row_spec, record.row_filter): found
            for key, found in stored.items()
        }
        for result, result_path in zip(record.parts, record.paths(), strict=True):
            part, path = by_fingerprint.get(result.fingerprint, (None, ""))
            # A takedown removes rows, but leaves the fingerprint.
            if part and part.num_rows == result.num_rows:
                pair = KnownPart(path, part.version, result_path, result.version)
                if pair not in known[source_part(part.origin)]:
                    known[source_part(part.origin)].append(pair)
    return dict(known)


def look_up_images(storage: Storage, known: Sequence[KnownPart], documents: pa.Table) -> pa.Array:
    """Return for each image of each stored document its codes, or else its features, or null."""
    rows = documents.select(["doc_id", "sample_ids", "segments"]).to_pylist()
    samples = {tuple(row["sample_ids"] or ()) for row in rows}
    found: dict[Any, Any] = {}
    for part in known:
        row_numbers = _number_rows(storage, part.documents, part.version)
        numbers = sorted(number for ids in samples for number in row_numbers.get(ids, ()))
        if not numbers:
            continue
        earlier = storage.read_rows(part.documents, numbers, version=part.version).to_pylist()
        results = storage.read_rows(part.results, numbers, version=part.results_version).to_pylist()
        for document, result in zip(earlier, results, strict=True):
            assert document["doc_id"] == result["doc_id"], part
            codes = [item for item in result.get("segments") or () if item["kind"] == "image"]
            features = result.get(IMAGE_FEATURES) or ()
            keys = _list_keys(document)
            # A row has either codes or features, and a failed one has neither.
            found.update(zip((key.codes for key in keys), codes, strict=False))
            found.update(zip((key.features for key in keys), features, strict=False))

    images = [
        [found.get(key.codes) or found.get(key.features) for key in _list_keys(row)] for row in rows
    ]
    return pa.array(images, KNOWN_TYPE)


def has_unknown_images(storage: Storage, known: Sequence[KnownPart], documents: str) -> bool:
    """Return whether the part of documents at this path has an image without known codes."""
    with_codes = [part for part in known if Tables.TOKENS.includes(part.results)]
    if not with_codes:
        return True

    keys: set[Hashable] = set()
    for part in with_codes:
        errors = storage.read_table(part.results, ["error"])["error"].to_pylist()
        for document, error in zip(_read_documents(storage, part.documents), errors, strict=True):
            # An image that the tokenizer has refused would not reach its network this time either.
            if error is None or error["stage"] == STAGE:
                keys.update(key.codes for key in _list_keys(document))
    needed = (key.codes for row in _read_documents(storage, documents) for key in _list_keys(row))
    return not keys.issuperset(needed)


def _read_documents(storage: Storage, path: str) -> Iterator[dict[str, Any]]:
    """Yield the documents of a part, whose pixels may not fit into the memory together."""
    with storage.open(path) as file:
        for batch in pq.ParquetFile(file).iter_batches(_READ_ROWS, columns=["doc_id", "segments"]):
            yield from batch.to_pylist()


@lru_cache(maxsize=4)
def _number_rows(storage: Storage, path: str, version: str) -> dict[tuple[str, ...], list[int]]:
    """Return the row numbers of a part's documents by their samples, which outlast a new task."""
    numbers = defaultdict(list)
    all_ids = storage.read_table(without_media(path), ["sample_ids"])["sample_ids"].to_pylist()
    for number, ids in enumerate(all_ids):
        numbers[tuple(ids or ())].append(number)
    return dict(numbers)


def _list_keys(document: dict[str, Any]) -> list[_Keys]:
    segments = document["segments"] or ()
    keys = []
    for index, noise_id in list_noise_ids(segments, document["doc_id"]).items():
        image = segments[index]
        pixels = [image.get(name) for name in _PIXEL_FIELDS]
        key = json.dumps(pixels, default=xxhash.xxh3_128_hexdigest)
        keys.append(_Keys(key, (key, image["role"], noise_id)))
    return keys
