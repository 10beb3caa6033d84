"""Erase downloaded images that no other sample uses from the files in ``media``."""

from collections.abc import Mapping

from nextscale.infra.schema import WORKSPACE
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import is_own_file, parquet_files
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.workspace.forget.removal import Removal

Ranges = list[list[int]]
"""The offset and length of each image of a file."""


def affected_downloads(storage: Storage, removal: Removal) -> dict[str, Ranges]:
    """Return the files with images that no other sample uses, and the images that stay.

    An image that was downloaded twice has an earlier copy, of which no table may know any more.
    Therefore, all files are read that are larger than their known images.
    """
    sizes = {path: size for path, size, _ in storage.find("media") if is_own_file(path)}
    files = parquet_files(storage, Tables.SAMPLES, "downloads") if sizes else []
    with_gaps: dict[str, Ranges] = {}
    if files:
        samples = scan_files(storage, files, by_name=True)
        with catalog.connect(storage, views=False) as con:
            sql = f"""
                SELECT uri, list(DISTINCT ["offset", length]) FROM (
                    SELECT unnest(downloads, recursive := true) FROM {samples}
                    WHERE sample_id NOT IN (SELECT unnest(?::VARCHAR[]))
                ) WHERE uri IS NOT NULL GROUP BY uri
            """
            used = con.execute(sql, [sorted(removal.samples)])
            for uri, images in iter(used.fetchone, None):
                path = uri.removeprefix(WORKSPACE)
                if sizes.pop(path, 0) > sum(length for _, length in images):
                    with_gaps[path] = images
    results = parallel_map(_has_other_bytes, ((storage, *file) for file in with_gaps.items()))
    changed = (
        file for file, has_bytes in zip(with_gaps.items(), results, strict=True) if has_bytes
    )
    return dict(changed) | {path: [] for path in sizes}


def purge_downloads(storage: Storage, affected: Mapping[str, Ranges]) -> None:
    """Erase the images of `affected_downloads`."""
    list(parallel_map(_erase, ((storage, *file) for file in affected.items())))


def _has_other_bytes(storage: Storage, path: str, images: Ranges) -> bool:
    old = storage.read(path)
    return _keep_ranges(old, images) != old


def _erase(storage: Storage, path: str, images: Ranges) -> None:
    if images:
        storage.write(path, _keep_ranges(storage.read(path), images))
    else:
        storage.remove(path)


def _keep_ranges(old: bytes, ranges: Ranges) -> bytes:
    """Return zeros, except for these ranges."""
    new = bytearray(len(old))
    for start, length in ranges:
        new[start : start + length] = old[start : start + length]
    return bytes(new)
