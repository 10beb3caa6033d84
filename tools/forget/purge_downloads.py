"""Erase downloaded images that no other sample uses from the files in ``media``."""

from collections.abc import Iterator, Mapping

from nextscale.infra.schema import WORKSPACE
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.answer_files import list_readable
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import is_own_file, parquet_files
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.tools.forget.removal import Removal

Ranges = list[list[int]]
"""The byte offset and length of each image in a file of downloads."""


def affected_downloads(storage: Storage, removal: Removal) -> dict[str, Ranges]:
    """Return the download files with bytes to erase, each with the byte ranges that must stay.

    A file holds many images, and only those of the remaining samples and paid results stay. An
    image that was downloaded twice may have an earlier copy that no table refers to. Every file
    that is larger than its used images is therefore read and checked.
    """
    sizes = {path: size for path, size, _ in storage.find("media") if is_own_file(path)}
    with_gaps: dict[str, Ranges] = {}
    for uri, used_ranges in _list_used(storage, removal) if sizes else ():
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


def _list_used(storage: Storage, removal: Removal) -> Iterator[tuple[str, Ranges]]:
    """Yield the URI of each file with images that stay, and their ranges."""
    selects = []
    samples = parquet_files(storage, Tables.SAMPLES, "downloads")
    if samples:
        rows = scan_files(storage, samples, by_name=True)
        selects.append(f"SELECT sample_id, unnest(downloads) AS image FROM {rows}")
    answers = list_readable(storage, ["sample_id", "content_hashes", "image"])
    if answers:
        selects.append(f"""
            SELECT sample_id, image FROM {scan_files(storage, answers)} WHERE image IS NOT NULL
                AND NOT list_has_any(content_hashes, (SELECT hashes FROM removal))
        """)
    if not selects:
        return

    ranges = [
        f'SELECT sample_id, image.uri, [image."offset", image.length] AS bytes FROM ({select})'
        for select in selects
    ]
    with databases.borrow(storage) as con:
        used = con.execute(
            f"""
            WITH removal AS (SELECT ?::VARCHAR[] AS ids, ?::VARCHAR[] AS hashes)
            SELECT uri, list(DISTINCT bytes) FROM ({" UNION ALL ".join(ranges)})
            WHERE uri IS NOT NULL
                AND coalesce(sample_id, '') NOT IN (SELECT unnest(ids) FROM removal)
            GROUP BY uri
            """,
            [sorted(removal.samples), sorted(removal.hashes)],
        )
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
