"""The input of the phases that tokenize: documents with their pixels, and what is known of them."""

from dataclasses import dataclass, field
from functools import lru_cache

import pyarrow as pa

from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.image_keys import list_keys, read_documents
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.phase_spec import InputPart
from nextscale.pipelines.engine.row_inputs import FILE_VERSION, row_versions
from nextscale.pipelines.engine.unit_reader import set_column
from nextscale.pipelines.sources.document_pixels import ROOTS, order_by_source, with_pixels
from nextscale.pipelines.stages.extract_codes.known_codes import (
    KnownPart,
    KnownParts,
    find_unknown,
    look_up_images,
    source_part,
)
from nextscale.tokenize_offline.extract_codes import KNOWN_IMAGES

_SCHEMA = pa.schema([item.remove_metadata() for item in DOCUMENTS])


@dataclass(frozen=True)
class DocumentInput:
    """The rows of a table of documents, with their pixels and their known codes or features."""

    documents: TableRecord
    known: KnownParts = field(default_factory=dict)  # It changes no fingerprint and no result.
    columns = tuple(DOCUMENTS.names)

    @property
    def is_remote(self) -> bool:
        roots = self.documents.metadata.get(ROOTS, {}).values()
        return not all(Storage(root).is_local for root in roots)

    def part(self, number: int) -> InputPart:
        """Return the stable name and the version of a part of the documents."""
        part = self.documents.parts[number]
        return InputPart(part.origin, (part.version,))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        """List a part's documents without their content. ``_part`` and ``_row`` locate each one."""
        rows = storage.read_table(without_media(self.documents.path(part)), ["doc_id", "error"])
        rows = rows.append_column("_row", pa.array(range(len(rows)), pa.int32()))
        rows = rows.append_column("_part", pa.repeat(pa.scalar(part), len(rows)))
        rows = rows.append_column(FILE_VERSION, row_versions(storage, self.documents, part))
        # In the order of their files, one request gets many images. Known results are sorted by id.
        order = None if self._known_for(part) else order_by_source(storage, self.documents, part)
        rows = rows.append_column("_is_reordered", pa.repeat(order is not None, len(rows)))
        return rows if order is None else rows.take(order)

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Read the documents at the positions in ``_part`` and ``_row``, with their pixels."""
        stored = self._read_stored(storage, rows)
        loaded = with_pixels(storage, self.documents, stored)
        known = self._known_for(rows["_part"][0].as_py()) if len(rows) else ()
        if not known:
            return loaded
        return loaded.append_column(KNOWN_IMAGES, look_up_images(storage, known, stored))

    def count_unknown_images(
        self, storage: Storage, table: str, part: int, ids: pa.Array
    ) -> dict[str, int]:
        """Return how many images of each of some documents have no result to copy to a table."""
        keys_by_id = {
            document["doc_id"]: [key.in_table(table) for key in list_keys(document)]
            for document in read_documents(storage, self.documents.path(part), ids)
        }
        all_keys = [key for keys in keys_by_id.values() for key in keys]
        unknown = find_unknown(storage, self._known_for(part), all_keys)
        return {id_: sum(key in unknown for key in keys) for id_, keys in keys_by_id.items()}

    def _known_for(self, part: int) -> tuple[KnownPart, ...]:
        return self.known.get(source_part(self.documents.parts[part].origin), ())

    def _read_stored(self, storage: Storage, rows: pa.Table) -> pa.Table:
        """Read the documents of a batch as they are stored. All rows are in one part."""
        if not len(rows):
            return _SCHEMA.empty_table()
        part = rows["_part"][0].as_py()
        path = self.documents.path(part)
        version = self.documents.parts[part].version
        if rows["_is_reordered"][0].as_py():
            stored = _read_part(storage, path, version).take(rows["_row"])
        else:
            stored = storage.read_rows(path, rows["_row"].to_pylist(), version=version)
        # A row that crashes its worker gets an error, and its image must not be decoded again.
        return set_column(stored, "error", rows["error"])


@lru_cache(maxsize=1)
def _read_part(storage: Storage, path: str, version: str) -> pa.Table:
    """Read a part without pixels once, because each batch has rows in all of its row groups."""
    return storage.read_table(path).combine_chunks()
