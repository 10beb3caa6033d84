"""Erase downloaded images that no other sample uses from the files in ``media``."""

from collections.abc import Iterator, Mapping

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import WORKSPACE
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import answer_files
from nextscale.infra.tables.answer_files import GENERATED_IMAGE, AnswerFile
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import is_own_file, parquet_files
from nextscale.pipelines.engine.id_search import Rows, other_rows
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.tools.workspace.forget.removal import Removal

Ranges = list[list[int]]
"""The byte offset and length of each image in a file of downloads."""


def affected_downloads(
    storage: Storage, removal: Removal, removed_answers: Mapping[AnswerFile, Rows]
) -> dict[str, Ranges]:
    """Return the download files with bytes to erase, each with the byte ranges that must stay.

    A file holds many images, and only those of the remaining samples and paid results stay. An
    image that was downloaded twice may have an earlier copy that no table refers to. Every file
    that is larger than its used images is therefore read and checked.
    """
    sizes = {path: size for path, size, _ in storage.find("media") if is_own_file(path)}
    with_gaps: dict[str, Ranges] = {}
    for uri, used_ranges in _list_used(storage, removal, removed_answers) if sizes else ():
        path = uri.removeprefix(WORKSPACE)
        file_bytes = sizes.pop(path, 0)  # Only unused files remain in `sizes`.
        if file_bytes > sum(length for _, length in used_ranges):
            with_gaps[path] = used_ranges

    # Skip a file if its unused bytes are all zeros, because an earlier takedown has erased them.
    tasks = ((storage, path, used_ranges) for path, used_ranges in with_gaps.items())
    affected = {}
    for path, has_data in zip(with_gaps, parallel_map(_has_other_bytes, tasks), strict=True):
        if has_data:
            affected[path] = with_gaps[path]
    for path in sizes:  # No sample uses the files that are left here.
        affected[path] = []
    return affected


def _list_used(
    storage: Storage, removal: Removal, removed_answers: Mapping[AnswerFile, Rows]
) -> Iterator[tuple[str, Ranges]]:
    """Yield the URI of each file with images that stay, and their ranges."""
    selects = ['SELECT uri, "offset", length FROM generated']
    files = parquet_files(storage, Tables.SAMPLES, "downloads")
    if files:
        selects.append(f"""
            SELECT uri, "offset", length FROM (
                SELECT unnest(downloads, recursive := true)
                FROM {scan_files(storage, files, by_name=True)}
                WHERE sample_id NOT IN (FROM removed)
            )
        """)
    generated = [pa.Table.from_struct_array(pa.array([], GENERATED_IMAGE))]
    for file in answer_files.list_files(storage):
        if answer_files.is_readable(storage, file, ["image"]):
            images = storage.read_table(file.path, ["image"])["image"]
            is_kept = other_rows(len(images), removed_answers.get(file, np.zeros(0, np.int64)))
            kept = images.filter(is_kept).drop_null().combine_chunks()
            generated.append(pa.Table.from_struct_array(kept))

    with databases.borrow(storage) as con:
        con.register("generated", pa.concat_tables(generated))
        con.register("removed", pa.table({"id": pa.array(sorted(removal.samples), pa.string())}))
        used = con.execute(f"""
            SELECT uri, list(DISTINCT ["offset", length]) FROM ({" UNION ALL ".join(selects)})
            WHERE uri IS NOT NULL GROUP BY uri
        """)
        yield from iter(used.fetchone, None)


def purge_downloads(storage: Storage, affected: Mapping[str, Ranges]) -> None:
    """Erase all but the given byte ranges in each download file (see `affected_downloads`)."""
    tasks = ((storage, path, images) for path, images in affected.items())
    list(parallel_map(_erase, tasks))


def _has_other_bytes(storage: Storage, path: str, images: Ranges) -> bool:
    """Return whether a file has any non-zero bytes outside of the given images."""
    old = storage.read(path)
    return _keep_ranges(old, images) != old


def _erase(storage: Storage, path: str, images: Ranges) -> None:
    """Overwrite everything but the given images with zeros, or delete a file without images."""
    if images:
        storage.write(path, _keep_ranges(storage.read(path), images))
    else:
        storage.remove(path)


def _keep_ranges(old: bytes, ranges: Ranges) -> bytes:
    """Zero all bytes outside of the (offset, length) ranges, so that the offsets stay valid."""
    new = bytearray(len(old))
    for start, length in ranges:
        new[start : start + length] = old[start : start + length]
    return bytes(new)
