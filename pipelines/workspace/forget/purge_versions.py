"""Delete the earlier versions that a bucket keeps of our files, which may contain the samples.

They are not searched, because nextscale never reads them: `keep_versions_days` has its own files.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress

from nextscale.infra.errors import StorageError
from nextscale.infra.store.fence import LEASES
from nextscale.infra.store.object_versions import Version, earlier_versions, remove_versions
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.current_files import is_current_file
from nextscale.infra.tables.forgotten import PENDING
from nextscale.infra.tables.own_files import is_own_file
from nextscale.pipelines.workspace.export.shards import EXPORTS

NUM_NAMED = 3  # versions in a message


def purge_versions(
    storage: Storage, exports: Iterable[Storage], is_input: Callable[[str], bool]
) -> int:
    """Delete the versions in a workspace and its exports, and return their number.

    Files of the user keep their versions, as do those whose full path ``is_input``. Raises
    StorageError if the store does not list or delete versions.
    """

    def is_ours(path: str) -> bool:
        is_page = "/" not in path and path.endswith(".html")
        is_derived = is_page or path == PENDING or path.startswith((f"{EXPORTS}/", f"{LEASES}/"))
        is_own = is_derived or is_own_file(path) or is_current_file(path)
        return is_own and not is_input(storage.path(path))

    in_exports = (_purge(export, lambda _: True) for export in exports)
    return _purge(storage, is_ours) + sum(in_exports)


def _purge(storage: Storage, is_wanted: Callable[[str], bool]) -> int:
    def find_versions() -> list[Version]:
        return [version for version in earlier_versions(storage) if is_wanted(version.path)]

    try:
        versions = find_versions()
    except PermissionError:
        raise StorageError(
            f"not finished: {storage.root} may keep earlier versions of the removed files, but "
            "does not list them. Allow s3:GetBucketVersioning and s3:ListBucketVersions, and run "
            "the command again"
        ) from None
    if not versions:
        return 0
    with suppress(PermissionError):  # the next listing shows what is left
        remove_versions(storage, versions)
    if left := find_versions():
        named = ", ".join(f"{path} (version {id_})" for path, id_ in left[:NUM_NAMED])
        raise StorageError(
            f"not finished: {storage.root} keeps {len(left):,} earlier versions of files that may "
            f"contain the samples, such as {named}. Allow s3:DeleteObjectVersion or end their "
            "retention, and run the command again"
        )
    return len(versions)
