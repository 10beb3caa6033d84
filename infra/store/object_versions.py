"""Earlier versions of files, which a bucket with versioning keeps after they were removed."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from nextscale.infra.store.fence import check_fences
from nextscale.infra.store.storage import Storage, http_status

MAX_DELETED = 1000  # S3's limit for one request


class Version(NamedTuple):
    """A version of a file that was replaced or removed."""

    path: str  # relative to the root of the storage
    id: str
    size_bytes: int


def earlier_versions(storage: Storage, start: str = "") -> Iterator[Version]:
    """Yield the versions that are not current, of the files whose paths begin with ``start``.

    Raises PermissionError if they cannot be listed.
    """
    if not storage.root.startswith("s3://"):
        return
    bucket, prefix = _bucket_and_prefix(storage)
    try:
        if not storage.fs.call_s3("get_bucket_versioning", Bucket=bucket).get("Status"):
            return  # it was never enabled
    except PermissionError:
        pass  # the listing may still be allowed
    except OSError as error:
        if http_status(error) == 501:  # the store does not have versions
            return
        raise
    query = {"Bucket": bucket, "Prefix": prefix + start}
    while True:
        page = storage.fs.call_s3("list_object_versions", **query)
        for entry in page.get("Versions", ()):
            if not entry["IsLatest"]:
                yield Version(entry["Key"].removeprefix(prefix), entry["VersionId"], entry["Size"])
        if not page.get("IsTruncated"):
            return
        query |= {name: page[f"Next{name}"] for name in ("KeyMarker", "VersionIdMarker")}


def read_start(storage: Storage, version: Version, num_bytes: int) -> bytes:
    """Return the first bytes of a version. Raises PermissionError."""
    if version.size_bytes == 0:  # S3 refuses all ranges of an empty file
        return b""
    path = storage.path(version.path)
    return bytes(storage.fs.cat_file(path, version_id=version.id, start=0, end=num_bytes))


def remove_versions(storage: Storage, versions: Sequence[Version]) -> None:
    """Delete versions for good. Raises PermissionError if the store refuses one of them."""
    bucket, prefix = _bucket_and_prefix(storage)
    for start in range(0, len(versions), MAX_DELETED):
        chosen = versions[start : start + MAX_DELETED]
        check_fences(storage.path(chosen[0].path))
        objects = [{"Key": prefix + path, "VersionId": id_} for path, id_, _ in chosen]
        storage.fs.call_s3("delete_objects", Bucket=bucket, Delete={"Objects": objects})


def _bucket_and_prefix(storage: Storage) -> tuple[str, str]:
    bucket, _, prefix = f"{storage.root}/".removeprefix("s3://").partition("/")
    return bucket, prefix
