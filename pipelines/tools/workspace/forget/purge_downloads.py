"""Erase downloaded images that no other sample uses from the files in ``media``."""

from collections.abc import Mapping

from nextscale.infra.schema import WORKSPACE
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import is_own_file, parquet_files
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.tools.workspace.forget.removal import Removal

Ranges = list[list[int]]
"""The byte offset and length of each image in a file of downloads."""


def affected_downloads(storage: Storage, removal: Removal) -> dict[str, Ranges]:
    """Return the download files with bytes to erase, each with the byte ranges that must stay.

    A file holds many images, and only the images of the remaining samples stay. An image that was
    downloaded twice may have an earlier copy that no table refers to. Every file that is larger
    than its used images is therefore read and checked.
    """
    sizes = {path: size for path, size, _ in storage.find("media") if is_own_file(path)}
    files = parquet_files(storage, Tables.SAMPLES, "downloads") if sizes else []
    with_gaps: dict[str, Ranges] = {}
    if files:
        samples = scan_files(storage, files, by_name=True)
        with databases.borrow(storage) as con:
            sql = f"""
                SELECT uri, list(DISTINCT ["offset", length]) FROM (
                    SELECT unnest(downloads, recursive := true) FROM {samples}
                    WHERE sample_id NOT IN (SELECT unnest(?::VARCHAR[]))
                ) WHERE uri IS NOT NULL GROUP BY uri
            """
            used = con.execute(sql, [sorted(removal.samples)])
            for uri, used_ranges in iter(used.fetchone, None):
                path = uri.removeprefix(WORKSPACE)
                file_bytes = sizes.pop(path, 0)  # Only unused files remain in `sizes`.
                used_bytes = sum(length for _, length in used_ranges)
                if file_bytes > used_bytes:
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
