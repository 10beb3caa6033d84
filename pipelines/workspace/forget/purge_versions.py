"""Delete the earlier versions that a bucket keeps of our files, which may contain the samples.

They are not searched, because nextscale never reads them: `keep_versions_days` has its own files.
"""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress

from nextscale.infra.errors import StorageError
from nextscale.infra.store.fence import LEASES
from nextscale.infra.store.object_versions import (
    Version,
    earlier_versions,
    read_start,
    remove_versions,
)
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.current_files import is_current_file
from nextscale.infra.tables.forgotten import PENDING
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.own_files import SUMMARIES, is_own_file
from nextscale.operators.vlm.stored_answers import ANSWERS
from nextscale.pipelines.export.formats import WRITERS
from nextscale.pipelines.export.shards import EXPORTS, is_export_file
from nextscale.pipelines.pages.html import GENERATOR, START_BYTES
from nextscale.pipelines.reports.search import index

NUM_NAMED = 3  # versions in a message
_FOLDERS = {*Tables, "media", ANSWERS, SUMMARIES, index.FOLDER}
_IN_EXPORT = re.compile(rf"{EXPORTS}/[^/]+-(?:{'|'.join(WRITERS)})/(.+)")
_LEASE = re.compile(rf"{LEASES}/[^/]+/([0-9a-f]{{12}}|lease)\.json")  # a run leaves thousands


def purge_versions(
    storage: Storage, exports: Iterable[Storage], is_input: Callable[[str], bool]
) -> int:
    """Delete the versions in a workspace and its exports, and return their number.

    Files of the user keep their versions, as do those whose full path ``is_input``. Raises
    StorageError if the store does not list, read or delete versions.
    """

    def is_ours(version: Version) -> bool:
        return _is_written_by_us(storage, version) and not is_input(storage.path(version.path))

    in_exports = (_purge(export, lambda v: is_export_file(v.path)) for export in exports)
    return _purge(storage, is_ours) + sum(in_exports)


def purge_request(storage: Storage) -> None:
    """Delete the versions of the finished request, which contain the ids. Raises StorageError."""
    _purge(storage, lambda version: version.path == PENDING, start=PENDING)


def _is_written_by_us(storage: Storage, version: Version) -> bool:
    path = version.path
    folder, _, below = path.partition("/")
    if folder in _FOLDERS:
        return is_own_file(path) or is_current_file(path)
    if in_export := _IN_EXPORT.fullmatch(path):
        return is_export_file(in_export[1])
    if not below and path.endswith(".html"):
        return GENERATOR in read_start(storage, version, START_BYTES)
    return path == PENDING or bool(_LEASE.fullmatch(path))


def _purge(storage: Storage, is_wanted: Callable[[Version], bool], start: str = "") -> int:
    def find_versions() -> list[Version]:
        return list(filter(is_wanted, earlier_versions(storage, start)))

    try:
        versions = find_versions()
    except PermissionError:
        raise StorageError(
            f"not finished: {storage.root} may keep earlier versions of the removed files, but "
            "does not show them. Allow s3:GetBucketVersioning, s3:ListBucketVersions and "
            "s3:GetObjectVersion, and run the command again"
        ) from None
    if not versions:
        return 0
    with suppress(PermissionError):  # the next listing shows what is left
        remove_versions(storage, versions)
    if left := find_versions():
        named = ", ".join(f"{path} (version {id_})" for path, id_, _ in left[:NUM_NAMED])
        raise StorageError(
            f"not finished: {storage.root} keeps {len(left):,} earlier versions of files that may "
            f"contain the samples, such as {named}. Allow s3:DeleteObjectVersion or end their "
            "retention, and run the command again"
        )
    return len(versions)
