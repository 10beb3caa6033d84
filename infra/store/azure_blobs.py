"""The requests to Azure Blob Storage. They use Azure's SDK, for which adlfs finds the login."""

import asyncio
import logging
import uuid
from http import HTTPStatus
from typing import Any

from adlfs import AzureBlobFileSystem
from aiohttp import ClientError
from azure.core import MatchConditions
from azure.core.exceptions import AzureError, ClientAuthenticationError

from nextscale.infra.errors import ConfigError
from nextscale.infra.store import cloud
from nextscale.infra.store.cloud import ABSENT, NO_ANSWER, CloudClient, Entry, summarize_error
from nextscale.infra.store.providers import AZURE
from nextscale.infra.store.refusals import credentials_error

COPY_POLL_S = 0.5
_NO_OUTPUT = logging.NullHandler()


def connect(scheme: str) -> CloudClient:
    return CloudClient(scheme, AZURE, AzureContainer)


class AzureContainer:
    """Implements `cloud.Bucket` for ``container`` or ``container@account.dfs.core.windows.net``."""

    def __init__(self, name: str) -> None:
        # Without any handler, Python would print a failed login in addition to our error.
        logging.getLogger("azure").addHandler(_NO_OUTPUT)
        account = AzureBlobFileSystem._get_kwargs_from_urls(f"az://{name}")
        try:
            service = AzureBlobFileSystem(skip_instance_cache=True, **account).service_client
        except ValueError as error:
            raise credentials_error(AZURE, summarize_error(error)) from None
        # The SDK would wait 15 s before its first retry. adlfs has no option for this.
        service._config.retry_policy.total_retries = 0
        self._service = service
        self._container = service.get_container_client(name.partition("@")[0])
        self.host: str = service.primary_hostname

    def status_of(self, error: Exception) -> int | None:
        if isinstance(error, ClientAuthenticationError):
            return HTTPStatus.UNAUTHORIZED
        if not isinstance(error, AzureError | ClientError | OSError):
            return None
        if getattr(error, "error_code", None) == "BlobAlreadyExists":
            return HTTPStatus.PRECONDITION_FAILED
        status = getattr(error, "status_code", None) or NO_ANSWER
        # If the connection breaks within the body, the status still reports success.
        return status if status >= HTTPStatus.BAD_REQUEST else NO_ANSWER

    async def keeps_deleted_files(self, key: str) -> bool:
        # Only a file shows whether its account has versioning.
        blob = await self._container.get_blob_client(key).get_blob_properties()
        policy = (await self._service.get_service_properties())["delete_retention_policy"]
        return bool(blob.version_id or (policy and policy.enabled))

    async def stat(self, key: str) -> Entry:
        return _to_entry(await self._container.get_blob_client(key).get_blob_properties())

    async def list_page(
        self, prefix: str, is_deep: bool, limit: int, token: str | None
    ) -> tuple[list[Entry], str | None]:
        list_blobs = self._container.list_blobs if is_deep else self._container.walk_blobs
        blobs = list_blobs(prefix or None, include=["metadata"], results_per_page=limit)
        pages = blobs.by_page(token)
        entries = [_to_entry(blob) async for blob in await anext(pages)]
        return entries, pages.continuation_token

    async def read(self, key: str, start: int, end: int | None) -> bytes:
        length = None if end is None else end - start
        # Sizes and ranges refer to the stored bytes, even with `Content-Encoding: gzip`.
        download = await self._container.download_blob(key, start, length, decompress=False)
        return await download.readall()

    async def write(self, key: str, data: bytes, expected_etag: str | None) -> None:
        overwrite = expected_etag != ABSENT
        await self._container.upload_blob(
            key, data, overwrite=overwrite, **_if_match(expected_etag)
        )

    async def start_upload(self, key: str) -> str:
        return uuid.uuid4().hex

    async def write_chunk(self, key: str, upload: str, data: bytes, start: int, size: int) -> None:
        blob = self._container.get_blob_client(key)
        starts = range(0, start + 1, cloud.CHUNK_BYTES)
        block_ids = [f"{upload}{offset:016x}" for offset in starts]  # Their lengths must be equal.
        await blob.stage_block(block_ids[-1], data)
        if start + len(data) == size:
            await blob.commit_block_list(block_ids)

    async def copy(self, key: str, target_key: str) -> None:
        target = self._container.get_blob_client(target_key)
        answer = await target.start_copy_from_url(self._container.get_blob_client(key).url)
        status = answer["copy_status"]
        while status == "pending":
            await asyncio.sleep(COPY_POLL_S)
            status = (await target.get_blob_properties()).copy.status
        if status != "success":
            raise ConnectionError(f"the copy of {key} has the status {status}")

    async def delete(self, key: str, expected_etag: str | None = None) -> None:
        try:
            await self._container.delete_blob(key, **_if_match(expected_etag))
        except AzureError as error:
            if getattr(error, "error_code", None) != "SnapshotsPresent":
                raise
            # Snapshots are someone's backup, so only the user may decide to delete them.
            raise ConfigError(
                f"Azure cannot delete `{key}`, because it has snapshots: delete the snapshots of "
                "all files in its workspace, and run the command again"
            ) from None


def _if_match(expected_etag: str | None) -> dict[str, Any]:
    """Return the options of a request that only succeeds for this version of an existing file."""
    if expected_etag in (None, ABSENT):
        return {}
    return {"etag": expected_etag, "match_condition": MatchConditions.IfNotModified}


def _to_entry(blob: Any) -> Entry:
    # In a hierarchical namespace, a folder is an empty blob with this metadata.
    if blob.name.endswith("/") or (blob.metadata or {}).get("hdi_isfolder") == "true":
        return {"key": blob.name, "type": "directory", "size": 0}
    return {
        "key": blob.name,
        "type": "file",
        "size": blob.size,
        "etag": blob.etag,
        "mtime": blob.last_modified,
    }
