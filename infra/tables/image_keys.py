"""The keys under which tables of tokens and of features store their images.

A key covers all that an image's result takes from its document, but none of the texts. The keys of
each row are in the file with the digests of its part (see `engine.row_inputs`).
"""

import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import xxhash

from nextscale.infra.schema import SOURCE_FILE
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables

IMAGE_KEYS = pa.field("_images", pa.list_(pa.uint64()))
"""The key of each image of a row, in order. It is null if the row has not reached the tokenizer."""
CODES_STAGE = "codes"  # The stage in the error of a document that the tokenizer has refused.
_LOCATION = {"source", "uri", "offset", "length"}  # The hash of a file identifies it anywhere.
_READ_ROWS = 64  # The pixels of a whole part may not fit into the memory.


class Keys(NamedTuple):
    """What the features of an image depend on, and what its codes depend on."""

    features: int
    codes: int

    def in_table(self, table: str) -> int:
        return self.features if Tables.FEATURES.includes(table) else self.codes


def list_noise_ids(segments: Sequence[dict[str, Any]], doc_id: str) -> dict[int, str]:
    """Return the id that seeds the noise of each image of a document, by its segment's index."""
    ids = {}
    seen = set()
    for index, segment in enumerate(segments):
        if segment["kind"] == "image":
            noise_id = segment["sample_id"] or doc_id
            if (noise_id, segment["role"]) in seen:
                # The frames of a clip share a sample id, but need different noise.
                noise_id = f"{noise_id}/{index}"
            seen.add((noise_id, segment["role"]))
            ids[index] = noise_id
    return ids


def list_keys(document: dict[str, Any]) -> list[Keys]:
    """Return the keys of the images in a stored document."""
    segments = document["segments"] or ()
    keys = []
    for index, noise_id in list_noise_ids(segments, document["doc_id"]).items():
        image = segments[index]
        file = image.get(SOURCE_FILE) or {}
        pixels = _hash(image["image"], {name: file[name] for name in file.keys() - _LOCATION})
        # The role decides the rate of the noise.
        keys.append(Keys(pixels, _hash(pixels, image["role"], noise_id)))
    return keys


def compute_keys(storage: Storage, documents: str, table: str, results: pa.Table) -> pa.Array:
    """Return `IMAGE_KEYS` for rows of a ``table``, from the file with their ``documents``.

    ``results`` has the ``doc_id`` and the ``error`` of these rows.
    """
    # An image that the tokenizer has refused would not reach its network another time either.
    is_tokenized = pc.equal(pc.struct_field(results["error"], "stage"), CODES_STAGE).fill_null(True)
    ids = results["doc_id"].filter(is_tokenized).combine_chunks()
    keys = {
        document["doc_id"]: [key.in_table(table) for key in list_keys(document)]
        for document in read_documents(storage, documents, ids)
    }
    return pa.array(map(keys.get, results["doc_id"].to_pylist()), IMAGE_KEYS.type)


def read_documents(storage: Storage, path: str, ids: pa.Array) -> Iterator[dict[str, Any]]:
    """Yield the ``doc_id`` and the ``segments`` of some documents of a part."""
    if not len(ids):
        return
    wanted = set(ids.to_pylist())
    with storage.open(path) as file:
        for batch in pq.ParquetFile(file).iter_batches(_READ_ROWS, columns=["doc_id", "segments"]):
            is_wanted = [doc_id in wanted for doc_id in batch["doc_id"].to_pylist()]
            if any(is_wanted):
                yield from batch.filter(is_wanted).to_pylist()


def _hash(*values: Any) -> int:
    text = json.dumps(values, sort_keys=True, default=xxhash.xxh3_128_hexdigest)
    return xxhash.xxh3_64_intdigest(text.encode())
