"""An approximate index of a dataset's embeddings, in ``indexes/<dataset>``.

It is an inverted file of faiss with a byte per dimension. The id of a vector consists of the slot
of its Parquet file and its row there, so the index grows by files and contains no id of a sample.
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
from nextscale.pipelines.phases.fitted.stored import (
    choose_ids,
    part_paths,
    read_vectors,
    vectors_of,
)

logger = logging.getLogger(__name__)

FOLDER = "indexes"
ROW_BITS = 32
_SEED = 0
_POINTS_PER_LIST = 40  # on which the lists are fitted
_MIN_POINTS = 10  # of a list, so that its centre does not resemble a single image
_MAX_GROWTH = 8  # after which they are fitted again
_PROBED_FRACTION = 1 / 8  # of the lists; a text is far from all images, and so needs many


@dataclass(frozen=True, eq=False)
class Index:
    """A loaded index."""

    vectors: Any  # faiss.IndexIVFScalarQuantizer
    slots: dict[str, int]  # by the path of a file

    def search(
        self, query: Matrix, count: int, allowed: NDArray[np.int64] | None = None
    ) -> list[tuple[float, str, int]]:
        """Return the cosine, file and row of the ``count`` best vectors with an ``allowed`` id."""
        import faiss

        share = 1.0 if allowed is None else max(len(allowed), 1) / max(self.vectors.ntotal, 1)
        # The fewer vectors are allowed, the farther away are the best of them.
        probes = min(self.vectors.nlist, math.ceil(self.vectors.nlist * _PROBED_FRACTION / share))
        selector = None if allowed is None else faiss.IDSelectorBatch(allowed)
        options: Any = faiss.SearchParametersIVF(nprobe=probes, sel=selector)  # type: ignore[call-arg]
        [cosines], [ids] = self.vectors.search(query[None], count, params=options)
        paths = {slot: path for path, slot in self.slots.items()}
        found = (
            (float(cosine), divmod(int(id_), 1 << ROW_BITS))
            for cosine, id_ in zip(cosines, ids, strict=True)
            if id_ >= 0
        )
        return [(cosine, paths[slot], row) for cosine, (slot, row) in found]


def open_index(storage: Storage, dataset: str, tables: Sequence[TableRecord], column: str) -> Index:
    """Return the index of these tables, after adding their new files and removing replaced ones."""
    folder = f"{FOLDER}/{dataset}"
    state = _read_state(storage, folder)
    if state.get("slots", {}).keys() != {*part_paths(tables)}:
        with leases.use_workspace(storage), leases.hold(storage, folder, "", _wait, latest_line):
            state = _update(storage, folder, tables, column)
    return Index(_load(storage, f"{folder}/{state['file']}", is_changed=False), state["slots"])


def _wait(lease: leases.Lease) -> None:
    logger.info(f"  {lease.table:<28} waiting: it is being updated by {lease}")


def _read_state(storage: Storage, folder: str) -> dict[str, Any]:
    path = f"{folder}/_index.json"
    return storage.read_json(path) if storage.exists(path) else {}


def _load(storage: Storage, path: str, is_changed: bool) -> Any:
    import faiss

    if storage.is_local:  # with a memory map, a search only reads the lists that it probes
        return faiss.read_index(storage.path(path), 0 if is_changed else faiss.IO_FLAG_MMAP)
    return faiss.deserialize_index(np.frombuffer(storage.read(path), np.uint8))


def _update(
    storage: Storage, folder: str, tables: Sequence[TableRecord], column: str
) -> dict[str, Any]:
    """Write the index of the tables' current files, and return its state."""
    state = _read_state(storage, folder)
    num_rows, row_spec = sum(table.num_rows for table in tables), tables[0].row_spec
    if state.get("row_spec") == row_spec and num_rows <= _MAX_GROWTH * state["fitted_rows"]:
        index = _load(storage, f"{folder}/{state['file']}", is_changed=True)
    else:
        index = _create(storage, tables, column)
        state = {"row_spec": row_spec, "fitted_rows": num_rows, "slots": {}}
        state["min_points"] = _MIN_POINTS
    return _write(storage, folder, index, state | {"column": column}, part_paths(tables))


def _write(
    storage: Storage, folder: str, index: Any, state: dict[str, Any], paths: Sequence[str]
) -> dict[str, Any]:
    """Write an index with the vectors of exactly these files, and return its new state."""
    import faiss

    slots: dict[str, int] = state["slots"]
    for path in slots.keys() - {*paths}:
        first = slots.pop(path) << ROW_BITS
        index.remove_ids(faiss.IDSelectorRange(first, first + (1 << ROW_BITS)))
    progress = Progress(folder, len(paths) - len(slots), "parts")
    for path in [path for path in paths if path not in slots]:
        slots[path] = max(slots.values(), default=-1) + 1
        for rows, matrix in read_vectors(storage, path, state["column"]):
            index.add_with_ids(matrix, rows + (slots[path] << ROW_BITS))
        progress.add(1)
    state["file"] = f"{digest(repr(sorted(slots.items())))[:12]}.faiss"
    storage.write(f"{folder}/{state['file']}", faiss.serialize_index(index).tobytes())
    storage.write_json(f"{folder}/_index.json", state)
    for name in {*storage.names(folder)} - {state["file"], "_index.json"}:
        if is_own_file(path := f"{folder}/{name}"):
            storage.remove(path)
    progress.close()
    return state


def _create(storage: Storage, tables: Sequence[TableRecord], column: str) -> Any:
    """Return an empty index whose lists are fitted to a random sample of the embeddings."""
    import faiss

    num_lists = math.isqrt(sum(table.num_rows for table in tables))
    ids = choose_ids(storage, tables, _POINTS_PER_LIST * num_lists, _SEED)
    _, sample = vectors_of(storage, tables, ids, column)
    kmeans: Any = faiss.Kmeans(
        sample.shape[1],
        min(num_lists, len(sample)),
        niter=10,  # as for the lists of faiss itself
        spherical=True,
        min_points_per_centroid=1,  # or it prints a warning
    )
    kmeans.train(sample)
    lists, sizes = np.unique(kmeans.assign(sample)[1], return_counts=True)
    centres = kmeans.centroids[lists[sizes >= min(_MIN_POINTS, sizes.max())]]
    name = f"IVF{len(centres)},SQ8"
    index: Any = faiss.index_factory(sample.shape[1], name, faiss.METRIC_INNER_PRODUCT)
    index.quantizer.add(centres)
    index.train(sample)  # only the ranges of the bytes
    return index


def unusable_files(storage: Storage) -> Iterator[str]:
    """Yield the files in `FOLDER` from which `purge_indexes` cannot remove samples, in this order.

    These are files of killed updates, and older indexes, in which a centre may be a single image.
    """
    for folder in (f"{FOLDER}/{name}" for name in storage.names(FOLDER)):
        state, files = _read_state(storage, folder), own_files(storage, folder)
        if "min_points" in state and importlib.util.find_spec("faiss"):
            files = [p for p in files if p.rpartition("/")[2] not in ("_index.json", state["file"])]
        yield from sorted(files, key=lambda path: not path.endswith(".json"))


def outdated_indexes(storage: Storage, files: Collection[str]) -> Iterator[str]:
    """Yield the folders of indexes with vectors of these files, or of files that were deleted."""
    stored = set(own_files(storage, Tables.SCORES)) if storage.names(FOLDER) else set()
    for folder in (f"{FOLDER}/{name}" for name in storage.names(FOLDER)):
        slots = _read_state(storage, folder).get("slots", {})
        if any(path in files or path not in stored for path in slots):
            yield folder


def purge_indexes(storage: Storage, replacements: Mapping[str, str | None]) -> None:
    """Replace the vectors of some files by those of other files, or remove them for None.

    Remove the `unusable_files` before. Needs `leases.lock_workspace`.
    """
    for folder in outdated_indexes(storage, replacements):
        state = _read_state(storage, folder)
        paths = (replacements.get(path, path) for path in state["slots"])
        stored = [path for path in paths if path and storage.exists(path)]
        index = _load(storage, f"{folder}/{state['file']}", is_changed=True)
        _write(storage, folder, index, state, stored)
