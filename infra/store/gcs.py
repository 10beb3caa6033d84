"""The requests to Google Cloud Storage. gcsfs finds the credentials, and encodes the requests."""

import asyncio
import json
import os
from contextlib import suppress
from datetime import datetime
from http import HTTPStatus
from typing import Any

from aiohttp import ClientError
from gcsfs.core import GCSFileSystem, initiate_upload, simple_upload, upload_chunk
from gcsfs.retry import GenerationMismatchError, HttpError, NonRetryableError
from google.auth.exceptions import GoogleAuthError, TransportError

from nextscale.infra.store.cloud import NO_ANSWER, CloudClient, Entry, summarize_error
from nextscale.infra.store.providers import GCS, GOOGLE_KEY, GOOGLE_KEY_FILE
from nextscale.infra.store.refusals import credentials_error
from nextscale.infra.telemetry import GCS_OPT_OUT

CLOSE_TIMEOUT_S = 0.5
CANCELLED = 499  # Google's APIs give this status to a request that was not completed.
USAGE_HEADER = "X-Goog-Storage-Gcsfs-Features"  # It names the calling framework and the platform.


def connect(scheme: str) -> CloudClient:
    return CloudClient(scheme, GCS, GoogleBucket)


class _Driver(GCSFileSystem):
    cachable = False

    async def _request(self, *args: Any, **kwargs: Any) -> Any:
        """Send a request once. The retries of gcsfs count attempts, and log tracebacks."""
        status, *answer = await GCSFileSystem._request.__wrapped__(self, *args, **kwargs)
        if status == CANCELLED:  # gcsfs 2026.12 would report a write or a deletion as successful.
            raise ConnectionAbortedError("the request was cancelled")
        return status, *answer

    def _get_headers(self, *args: Any, **kwargs: Any) -> dict[str, str]:
        """Leave out the telemetry. A pack's reader may run outside of `without_telemetry`."""
        headers: dict[str, str] = super()._get_headers(*args, **kwargs)
        if GCS_OPT_OUT not in os.environ:
            headers.pop(USAGE_HEADER, None)
        return headers

    @staticmethod
    def close_session(loop: Any, session: Any, asynchronous: bool = False) -> None:
        """Wait for the session to close. gcsfs 2026.12 prints "Task was destroyed" at exit."""
        closing = asyncio.run_coroutine_threadsafe(session.close(), loop)
        with suppress(TimeoutError):  # The garbage collector may call this in the loop's thread.
            closing.result(CLOSE_TIMEOUT_S)


class GoogleBucket:
    """Implements `cloud.Bucket`. The generation of an object serves as its ETag."""

    def __init__(self, name: str) -> None:
        options = {}
        try:
            if os.environ.get(GOOGLE_KEY):
                options["token"] = json.loads(os.environ[GOOGLE_KEY])
            elif os.environ.get(GOOGLE_KEY_FILE):
                if not os.path.exists(os.environ[GOOGLE_KEY_FILE]):
                    # Google's message repeats the value, which may be the key instead of its path.
                    raise FileNotFoundError("the variable is not the path of an existing key file")
                # By default, gcsfs would continue anonymously if the file is invalid.
                options["token"] = "google_default"
            self._driver = _Driver(**options)
            # Sizes and ranges refer to the stored bytes, even with `Content-Encoding: gzip`.
            raw_session = self._driver.session_kwargs | {"auto_decompress": False}
            self._raw_driver = _Driver(**options, session_kwargs=raw_session)
        except (GoogleAuthError, ValueError, KeyError, OSError) as error:
            raise credentials_error(GCS, summarize_error(error)) from None
        self._name = name
        self.host: str = self._driver._location

    def status_of(self, error: Exception) -> int | None:
        """Recover the status, for which `gcsfs.retry.validate_response` raises various types."""
        if isinstance(error, HttpError):
            return int(error.code)
        if isinstance(error, FileNotFoundError):
            return HTTPStatus.NOT_FOUND
        if isinstance(error, FileExistsError | GenerationMismatchError):
            return HTTPStatus.PRECONDITION_FAILED
        if str(error).startswith("Forbidden"):
            return HTTPStatus.FORBIDDEN
        if str(error).startswith("Bad Request"):
            return HTTPStatus.BAD_REQUEST
        if isinstance(error, ClientError | TransportError | OSError):
            return NO_ANSWER
        if isinstance(error, GoogleAuthError | NonRetryableError):
            return HTTPStatus.UNAUTHORIZED
        return None

    async def keeps_deleted_files(self, key: str) -> bool:
        bucket = await self._driver._call("GET", "b/{}", self._name, json_out=True)
        retention_s = bucket.get("softDeletePolicy", {}).get("retentionDurationSeconds", 0)
        return bool(int(retention_s) or bucket.get("versioning", {}).get("enabled"))

    async def stat(self, key: str) -> Entry:
        item = await self._driver._call("GET", "b/{}/o/{}", self._name, key, json_out=True)
        return _to_entry(item)

    async def list_page(
        self, prefix: str, is_deep: bool, limit: int, token: str | None
    ) -> tuple[list[Entry], str | None]:
        query = {"prefix": prefix or None, "maxResults": limit, "pageToken": token}
        if not is_deep:
            query["delimiter"] = "/"
        page = await self._driver._call("GET", "b/{}/o", self._name, json_out=True, **query)
        entries = [_to_entry(item) for item in page.get("items", ())]
        entries += [
            {"key": key, "type": "directory", "size": 0} for key in page.get("prefixes", ())
        ]
        return entries, page.get("nextPageToken")

    async def read(self, key: str, start: int, end: int | None) -> bytes:
        return await self._raw_driver._cat_file(f"{self._name}/{key}", start or None, end)

    async def write(self, key: str, data: bytes, expected_etag: str | None) -> None:
        generation = None if expected_etag is None else int(expected_etag)
        await simple_upload(self._driver, self._name, key, data, if_generation_match=generation)

    async def start_upload(self, key: str) -> str:
        return await initiate_upload(self._driver, self._name, key)

    async def write_chunk(self, key: str, upload: str, data: bytes, start: int, size: int) -> None:
        await upload_chunk(self._driver, upload, data, start, size, "application/octet-stream")

    async def copy(self, key: str, target_key: str) -> None:
        await self._driver._cp_file(f"{self._name}/{key}", f"{self._name}/{target_key}")

    async def delete(self, key: str, expected_etag: str | None = None) -> None:
        query = {"ifGenerationMatch": expected_etag}
        await self._driver._call("DELETE", "b/{}/o/{}", self._name, key, **query)


def _to_entry(item: dict[str, Any]) -> Entry:
    return {
        "key": item["name"],
        "type": "file",
        "size": int(item["size"]),
        "etag": item["generation"],
        "mtime": datetime.fromisoformat(item["updated"]),
    }
