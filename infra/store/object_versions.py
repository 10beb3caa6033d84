"""List and delete the old file versions that an S3 bucket with versioning keeps."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple

from nextscale.infra.store.fence import check_fences
from nextscale.infra.store.providers import S3, provider_of
from nextscale.infra.store.storage import Storage, http_status

MAX_DELETES_PER_REQUEST = 1000  # This limit is set by S3.


class Version(NamedTuple):
    """A version of a file that was replaced or removed."""

    path: str  # The path is relative to the storage's root.
    id: str
    size_bytes: int


def describe_kept_versions(storage: Storage) -> str:
    """Return a warning if a store may keep versions that this module cannot delete, or else ""."""
    if provider_of(storage.root) in (None, S3):
        return ""
    file = next((path for path, _, _ in storage.find(is_deep=False)), None)
    try:
        if file and not storage.fs.keeps_deleted_files(storage.path(file)):
            return ""
        doubt = ""
    except OSError:
        doubt = ", and allow reading these settings"
    return (
        f"`forget` cannot delete what versioning or soft delete keeps of {storage.root}: turn "
        f"both off{doubt}, and delete the earlier versions yourself or let them expire"
    )


def earlier_versions(storage: Storage, start: str = "") -> Iterator[Version]:
    """Yield the non-current versions of all files whose relative path begins with ``start``.

    Raises PermissionError if they cannot be listed.
    """
    if provider_of(storage.root) is not S3:
        return

    bucket, prefix = _bucket_and_prefix(storage)
    is_versioned = False
    try:
        with suppress(PermissionError):  # Listing the versions may still be allowed.
            if not storage.fs.call_s3("get_bucket_versioning", Bucket=bucket).get("Status"):
                return  # Versioning was never enabled.
            is_versioned = True
        query = {"Bucket": bucket, "Prefix": prefix + start}
        page = storage.fs.call_s3("list_object_versions", **query)
    except OSError as error:
        # The store lacks versioning. With a token for objects, R2 only reports this in the listing.
        if http_status(error) == HTTPStatus.NOT_IMPLEMENTED and not is_versioned:
            return
        raise

    while True:
        for entry in page.get("Versions", ()):
            if not entry["IsLatest"]:
                yield Version(entry["Key"].removeprefix(prefix), entry["VersionId"], entry["Size"])
        if not page.get("IsTruncated"):
            return
        query["KeyMarker"] = page["NextKeyMarker"]
        query["VersionIdMarker"] = page["NextVersionIdMarker"]
        page = storage.fs.call_s3("list_object_versions", **query)


def read_start(storage: Storage, version: Version, num_bytes: int) -> bytes:
    """Return the first bytes of a version. Raises PermissionError."""
    if version.size_bytes == 0:  # S3 refuses any range request for an empty file.
        return b""
    path = storage.path(version.path)
    return bytes(storage.fs.cat_file(path, version_id=version.id, start=0, end=num_bytes))


def remove_versions(storage: Storage, versions: Sequence[Version]) -> None:
    """Delete file versions permanently. Raises PermissionError if the store refuses one."""
    bucket, prefix = _bucket_and_prefix(storage)
    for start in range(0, len(versions), MAX_DELETES_PER_REQUEST):
        batch = versions[start : start + MAX_DELETES_PER_REQUEST]
        # This raises if the process has lost its lock on the workspace.
        check_fences(storage.path(batch[0].path))
        objects = [{"Key": prefix + path, "VersionId": id_} for path, id_, _ in batch]
        storage.fs.call_s3("delete_objects", Bucket=bucket, Delete={"Objects": objects})


def _bucket_and_prefix(storage: Storage) -> tuple[str, str]:
    bucket, _, prefix = f"{storage.root}/".removeprefix("s3://").partition("/")
    return bucket, prefix
