"""An approximate nearest-neighbour index of a dataset's embeddings, in ``indexes/<dataset>``.

It is a faiss inverted file (IVF) with one byte per dimension. Each Parquet file gets a number, its
*slot*, and a vector's id is ``(slot << ROW_BITS) + row``. The index can therefore be updated
incrementally, file by file, and it contains no sample ids. ``_index.json`` has the index's *state*:
the slots, the name of the faiss file, and what the inverted lists were fitted on.
"""

import importlib.util
import logging
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import is_own_file, own_files
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.vectors import Matrix
from nextscale.pipelines.engine.progress import Progress, latest_line
from nextscale.tools.reports.search.embeddings import (
    choose_ids,
    part_paths,
    read_vectors,
    vectors_of,
)

logger = logging.getLogger(__name__)

FOLDER = "indexes"
ROW_BITS = 32
_SEED = 0
_POINTS_PER_LIST = 40  # K-means is fitted on this many samples per inverted list.
_MIN_POINTS = 10  # Smaller lists are dropped, so that no centroid resembles a single image.
_MAX_GROWTH = 8  # The lists are refitted when the dataset has grown by this factor.
# A search probes this fraction of the lists. Text queries are far from all images, and need many.
_PROBED_FRACTION = 1 / 8


@dataclass(frozen=True, eq=False)
class Index:
    """A loaded index."""

    vectors: Any  # A `faiss.IndexIVFScalarQuantizer`.
    slots: dict[str, int]  # The slot of each Parquet file, by its path.

    def search(
        self, query: Matrix, count: int, allowed: NDArray[np.int64] | None = None
    ) -> list[tuple[float, str, int]]:
        """Return (cosine, file path, row) for the approximate nearest neighbours, the best first.

        Args:
            query: A unit vector [d].
            count: The maximum number of results.
            allowed: The vector ids to search among. None allows all.
        """
        import faiss

        allowed_fraction = 1.0
        selector = None
        if allowed is not None:
            allowed_fraction = max(len(allowed), 1) / max(self.vectors.ntotal, 1)
            selector = faiss.IDSelectorBatch(allowed)

        # With fewer allowed vectors, the nearest ones are farther away, so more lists are probed.
        num_lists = self.vectors.nlist
        probes = min(num_lists, math.ceil(num_lists * _PROBED_FRACTION / allowed_fraction))
        options: Any = faiss.SearchParametersIVF(nprobe=probes, sel=selector)  # type: ignore[call-arg]
        [cosines], [ids] = self.vectors.search(query[None], count, params=options)

        paths = {slot: path for path, slot in self.slots.items()}
        neighbours = []
        for cosine, vector_id in zip(cosines, ids, strict=True):
            if vector_id >= 0:  # Faiss pads missing results with -1.
                # The id's high bits are the file's number (its slot), and the low bits are the row.
                slot, row = divmod(int(vector_id), 1 << ROW_BITS)
                neighbours.append((float(cosine), paths[slot], row))
        return neighbours


def open_index(storage: Storage, dataset: str, tables: Sequence[TableRecord], column: str) -> Index:
    """Load a dataset's search index, after creating or incrementally updating it if necessary.

    Args:
        storage: The workspace.
        dataset: The dataset's name.
        tables: The score tables with the embeddings.
        column: The embedding column.
    """
    folder = f"{FOLDER}/{dataset}"
    state = _read_state(storage, folder)
    # The keys of "slots" are the Parquet files that the stored index covers.
    if state.get("slots", {}).keys() != set(part_paths(tables)):
        with (
            leases.use_workspace(storage),
            leases.hold(storage, folder, "", _log_waiting, latest_line),
        ):
            state = _update_index(storage, folder, tables, column)
    vectors = _load_index(storage, f"{folder}/{state['file']}", writable=False)
    return Index(vectors, state["slots"])


def _log_waiting(lease: leases.Lease) -> None:
    """Log that another process holds the lock of the index."""
    logger.info(f"  {lease.table:<28} waiting: it is being updated by {lease}")


def _read_state(storage: Storage, folder: str) -> dict[str, Any]:
    """Return the content of an index's ``_index.json``, or {} if it does not exist."""
    path = f"{folder}/_index.json"
    return storage.read_json(path) if storage.exists(path) else {}


def _load_index(storage: Storage, path: str, *, writable: bool) -> Any:
    """Load a faiss index. A local file is memory-mapped unless the index must be ``writable``."""
    import faiss

    if storage.is_local:  # With a memory map, a search reads only the lists that it probes.
        return faiss.read_index(storage.path(path), 0 if writable else faiss.IO_FLAG_MMAP)
    return faiss.deserialize_index(np.frombuffer(storage.read(path), np.uint8))


def _update_index(
    storage: Storage, folder: str, tables: Sequence[TableRecord], column: str
) -> dict[str, Any]:
    """Update the stored index to the tables' current files, and return its new state.

    It is rebuilt from scratch if the embedding settings have changed or the data has grown a lot.
    """
    state = _read_state(storage, folder)
    num_rows = sum(table.num_rows for table in tables)
    row_spec = tables[0].row_spec
    has_same_settings = state.get("row_spec") == row_spec
    if has_same_settings and num_rows <= _MAX_GROWTH * state["fitted_rows"]:
        index = _load_index(storage, f"{folder}/{state['file']}", writable=True)
    else:
        index = _create_index(storage, tables, column)
        state = {"row_spec": row_spec, "fitted_rows": num_rows, "slots": {}}
    return _sync_and_save(storage, folder, index, state | {"column": column}, part_paths(tables))


def _sync_and_save(
    storage: Storage, folder: str, index: Any, state: dict[str, Any], paths: Sequence[str]
) -> dict[str, Any]:
    """Add and remove vectors until the index covers exactly the files ``paths``, and save it.

    Updates ``state`` in place and returns it. Earlier faiss files are deleted.

    ``state["slots"]`` gives each indexed file a number, its slot. A vector's id has the slot in its
    high bits and the row in its low bits, so each file owns one contiguous range of ids.
    """
    import faiss

    slots: dict[str, int] = state["slots"]
    for path in slots.keys() - set(paths):
        first_id = slots.pop(path) << ROW_BITS
        index.remove_ids(faiss.IDSelectorRange(first_id, first_id + (1 << ROW_BITS)))

    progress = Progress(folder, len(paths) - len(slots), "parts")
    new_paths = [path for path in paths if path not in slots]
    for path in new_paths:
        slots[path] = max(slots.values(), default=-1) + 1
        for rows, matrix in read_vectors(storage, path, state["column"]):
            index.add_with_ids(matrix, rows + (slots[path] << ROW_BITS))
        progress.add(1)

    slots_hash = digest(repr(sorted(slots.items())))
    state["file"] = f"{slots_hash[:12]}.faiss"
    storage.write(f"{folder}/{state['file']}", faiss.serialize_index(index).tobytes())
    storage.write_json(f"{folder}/_index.json", state)

    for name in set(storage.names(folder)) - {state["file"], "_index.json"}:
        path = f"{folder}/{name}"
        if is_own_file(path):
            storage.remove(path)
    progress.close()
    return state


def _create_index(storage: Storage, tables: Sequence[TableRecord], column: str) -> Any:
    """Return an empty IVF index whose centroids are fitted to a random sample of the embeddings.

    An inverted file (IVF) keeps a list of vectors for each k-means centroid. This one has up to
    sqrt(rows) lists, and stores one byte per dimension.
    """
    import faiss

    num_lists = math.isqrt(sum(table.num_rows for table in tables))
    ids = choose_ids(storage, tables, _POINTS_PER_LIST * num_lists, _SEED)
    _, sample = vectors_of(storage, tables, ids, column)

    kmeans: Any = faiss.Kmeans(
        sample.shape[1],
        min(num_lists, len(sample)),
        niter=10,  # Faiss uses this number when it trains an IVF index itself.
        spherical=True,
        min_points_per_centroid=1,  # Otherwise faiss prints a warning.
    )
    kmeans.train(sample)

    # The centroid of a tiny list would resemble a single image, and survive its takedown.
    _, assignments = kmeans.assign(sample)
    lists, sizes = np.unique(assignments, return_counts=True)
    is_large_enough = sizes >= min(_MIN_POINTS, int(sizes.max()))
    centres = kmeans.centroids[lists[is_large_enough]]

    name = f"IVF{len(centres)},SQ8"
    index: Any = faiss.index_factory(sample.shape[1], name, faiss.METRIC_INNER_PRODUCT)
    index.quantizer.add(centres)
    index.train(sample)  # The centroids exist, so this only fits the 8-bit quantiser's ranges.
    return index


def unusable_files(storage: Storage) -> Iterator[str]:
    """Yield the index files that a takedown must delete, because `purge_indexes` cannot edit them.

    They are the leftovers of interrupted updates, or all files if faiss is not installed. Delete
    them in the given order, so that no state file ever points to a missing index.
    """
    for name in storage.names(FOLDER):
        folder = f"{FOLDER}/{name}"
        state = _read_state(storage, folder)
        files = own_files(storage, folder)
        if state and importlib.util.find_spec("faiss"):
            current_names = ("_index.json", state["file"])
            files = [path for path in files if path.rpartition("/")[2] not in current_names]
        # The state file, _index.json, comes first.
        yield from sorted(files, key=lambda path: not path.endswith(".json"))


def outdated_indexes(storage: Storage, files: Collection[str]) -> Iterator[str]:
    """Yield the folder of each index that has vectors from ``files`` or from deleted files."""
    existing_paths = set(own_files(storage, Tables.SCORES)) if storage.names(FOLDER) else set()
    for name in storage.names(FOLDER):
        folder = f"{FOLDER}/{name}"
        # "slots" maps the path of each indexed file to its number in the index.
        indexed_paths = _read_state(storage, folder).get("slots", {})
        if any(path in files or path not in existing_paths for path in indexed_paths):
            yield folder


def purge_indexes(storage: Storage, replacements: Mapping[str, str | None]) -> None:
    """Update all search indexes after a takedown has rewritten or deleted score files.

    The caller must hold `leases.lock_workspace`, and must have deleted the `unusable_files`.

    Args:
        storage: The workspace.
        replacements: The new path for each rewritten file, or None for a deleted file.
    """
    for folder in outdated_indexes(storage, replacements):
        state = _read_state(storage, folder)
        # The keys of "slots" are the Parquet files that the index covers.
        paths = (replacements.get(path, path) for path in state["slots"])
        stored = [path for path in paths if path and storage.exists(path)]
        index = _load_index(storage, f"{folder}/{state['file']}", writable=True)
        _sync_and_save(storage, folder, index, state, stored)
