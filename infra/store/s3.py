"""The S3 client, which waits for a failing store, and never blames a file for its faults."""

import os
import posixpath
import random
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

from botocore.exceptions import ConnectionError as BrokenConnection
from botocore.exceptions import HTTPClientError
from fsspec.asyn import sync_wrapper
from s3fs import S3FileSystem

from nextscale.infra.errors import StoreUnavailableError
from nextscale.infra.global_settings import S3_WAIT, S3_WAIT_S
from nextscale.infra.store.outages import outage_listeners

# For an address that has never answered, which is probably wrong, and for cleanup after an outage
SHORT_WAIT_S = 2.0
FIRST_DELAY_S, MAX_DELAY_S = 0.005, 3.0  # between two attempts; most faults hit single requests
OVERLOADED = (429, 500, 502, 503, 504)
# Answers about the credentials. s3fs raises PermissionError, so that all remaining rows would fail.
# 400 is the same answer to a HEAD request.
REFUSALS = (
    "400 ExpiredToken InvalidAccessKeyId InvalidToken RequestTimeTooSkewed SignatureDoesNotMatch "
    "TokenRefreshRequired"
).split()
NUM_NEIGHBOURS = 20  # files that show whether the store refuses a single file or all of them

# Endpoints, shared by all clients of this process
_answering: set[str] = set()
_given_up: set[str] = set()
_recent_reads: deque[tuple[str, str]] = deque(maxlen=100)  # bucket and key
_jitter = random.SystemRandom()  # does not change the state of the program's generator


class S3Client(S3FileSystem):
    """Repeats requests in an outage, and raises StoreUnavailableError if it lasts.

    The hooks of s3fs would change all clients of the program. `botocore` counts attempts instead of
    seconds, and repeats only 100 requests at the same time (AWS_RETRY_MODE=standard).
    """

    async def get_s3(self, bucket: str | None = None) -> Any:
        client = await super().get_s3(bucket)
        if not hasattr(client, "waits_for_store"):
            # The default handler would raise the error of the fifth broken connection.
            client.meta.events.unregister("needs-retry.s3", unique_id="retry-config-s3")
            client.meta.events.register("needs-retry.s3", _delay_s)
            client.waits_for_store = True
        return client

    async def _call_s3(self, method: str, *args: Any, **kwargs: Any) -> Any:
        try:
            return await self._request(method, *args, **kwargs)
        except PermissionError as error:
            if method not in ("get_object", "head_object"):
                raise
            if not await self._reads_neighbour(kwargs["Bucket"], kwargs["Key"]):
                raise StoreUnavailableError(
                    f"the store refuses s3://{kwargs['Bucket']}/{kwargs['Key']} and the files next "
                    f"to it ({error}): check the credentials and the policy of the bucket, and run "
                    "the same command again"
                ) from None
        return await self._request(method, *args, **kwargs)  # the refusal may have ended

    call_s3 = sync_wrapper(_call_s3)

    async def _request(self, method: str, *args: Any, **kwargs: Any) -> Any:
        try:
            answer = await super()._call_s3(method, *args, **kwargs)
        except OSError as error:
            response = getattr(error.__cause__, "response", None) or {}
            if response.get("Error", {}).get("Code") in REFUSALS:
                raise StoreUnavailableError(
                    f"the store refuses the credentials ({error.strerror or error}): renew the "
                    "AWS_* variables, and run the same command again"
                ) from None
            raise
        if method == "get_object":
            _recent_reads.append((kwargs["Bucket"], kwargs["Key"]))
        # The status is 200 even if nothing was deleted, and s3fs 2026.9 ignores these errors.
        if method == "delete_objects" and answer.get("Errors"):
            refused = answer["Errors"][0]
            path = f"s3://{kwargs['Bucket']}/{refused.get('Key')}"
            raise PermissionError(f"the store does not delete {path} ({refused.get('Code')})")
        return answer

    async def _reads_neighbour(self, bucket: str, key: str) -> bool:
        """Return False if the store also refuses the similar files next to a refused one."""
        prefix, suffix = key.removesuffix(posixpath.basename(key)), posixpath.splitext(key)[1]
        near: list[str] = []
        with suppress(PermissionError):  # without this right, S3 also refuses missing files
            options = {"Prefix": prefix, "Delimiter": "/", "MaxKeys": NUM_NEIGHBOURS}
            listing = await self._request("list_objects_v2", Bucket=bucket, **options)
            near = [e["Key"] for e in listing.get("Contents", ()) if e["Size"] and e["Key"] != key]
        # Not any recent file, because the workspace may be readable while the source is not.
        recent = [k for b, k in [*_recent_reads] if b == bucket and k.endswith(suffix) and k != key]
        for other in [k for k in near if k.endswith(suffix)] or [*recent[-1:], *near]:
            with suppress(PermissionError, FileNotFoundError):
                answer = await self._request("get_object", Bucket=bucket, Key=other)
                answer["Body"].close()
                return True
        return False

    async def _cat_file_concurrent(
        self, bucket: str, key: str, size: int, chunk_bytes: int, **options: Any
    ) -> bytes:
        # s3fs 2026.9 repeats and closes a broken answer for a range, but not for its own chunks.
        starts = [*range(0, size, chunk_bytes)]
        ends, paths = [*starts[1:], size], [f"{bucket}/{key}"] * len(starts)
        at_once = options.pop("max_concurrency", None) or self.max_concurrency
        options |= {"batch_size": at_once, "on_error": "raise"}
        return b"".join(await self._cat_ranges(paths, starts, ends, **options))

    async def _isfile(self, path: str) -> bool:
        # fsspec returns False after any error.
        try:
            return bool((await self._info(path))["type"] == "file")
        except FileNotFoundError:
            return False

    async def _walk(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        # fsspec treats a folder as empty after any error.
        async for folder in super()._walk(*args, **kwargs | {"on_error": _raise_unless_missing}):
            yield folder


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def _delay_s(
    response: Any,
    caught_exception: Exception | None,
    attempts: int,
    endpoint: Any,
    request_dict: dict[str, Any],
    **_: Any,
) -> float | None:
    """Return the time until the next attempt of a request, or None if the store has not failed.

    `botocore` calls this after each attempt. Raises StoreUnavailableError after `S3_WAIT_S`.
    """
    if response is not None:
        _answering.add(endpoint.host)
        status, code = response[0].status_code, response[1].get("Error", {}).get("Code")
        if status not in OVERLOADED and code != "RequestTimeout":
            _given_up.discard(endpoint.host)
            return None
        reason = f"{status} {code}"
    elif isinstance(caught_exception, BrokenConnection | HTTPClientError):
        reason = type(caught_exception).__name__
    else:
        return None
    default_s = S3_WAIT_S if endpoint.host in _answering else SHORT_WAIT_S
    wait_s = float(os.environ.get(S3_WAIT, default_s))
    since_s = request_dict["context"].setdefault("failing_since_s", time.monotonic())
    if time.monotonic() - since_s >= (SHORT_WAIT_S if endpoint.host in _given_up else wait_s):
        _given_up.add(endpoint.host)
        raise StoreUnavailableError(
            f"the store at {endpoint.host} has failed for {wait_s:g} s ({reason}): check it and "
            "AWS_ENDPOINT_URL, and run the same command again"
        )
    for notify in outage_listeners:
        notify()
    delay_s = min(FIRST_DELAY_S * 3.0 ** min(attempts - 1, 10), MAX_DELAY_S)
    return delay_s * _jitter.uniform(0.5, 1.0)
