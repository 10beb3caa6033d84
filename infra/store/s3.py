"""The S3 client, which distinguishes faults of the store from errors of a file."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from botocore.exceptions import ConnectionError as BrokenConnection
from fsspec.asyn import sync_wrapper
from s3fs import S3FileSystem

from nextscale.infra.global_settings import S3_ATTEMPTS

# Answers of S3 that are not about the file. By default, an expired token is a PermissionError, so
# that all remaining rows would fail. 400 is its answer to HEAD requests.
FAULTS = (
    "400 500 503 ExpiredToken InternalError InvalidAccessKeyId InvalidToken RequestTimeTooSkewed "
    "ServiceUnavailable SignatureDoesNotMatch SlowDown TokenRefreshRequired"
).split()


class S3Client(S3FileSystem):
    """Raises ConnectionError for `FAULTS`, and repeats requests in an outage.

    The hooks of s3fs would change all clients of the program. `botocore` could repeat requests,
    but only 100 at the same time (AWS_RETRY_MODE=standard).
    """

    @property
    def retries(self) -> int:
        """Attempts of s3fs itself, after a timeout or SlowDown."""
        return int(os.environ.get(S3_ATTEMPTS, S3FileSystem.retries))

    async def _call_s3(self, *args: Any, **kwargs: Any) -> Any:
        with _faults_as_connection_errors():
            for attempt in range(int(os.environ.get(S3_ATTEMPTS, 1)) - 1):
                try:
                    return await super()._call_s3(*args, **kwargs)
                except (OSError, BrokenConnection) as error:
                    if not _is_outage(error):
                        raise
                await asyncio.sleep(min(0.1 * 1.7**attempt, 15))  # as s3fs waits
            return await super()._call_s3(*args, **kwargs)

    call_s3 = sync_wrapper(_call_s3)

    async def _lsdir(self, *args: Any, **kwargs: Any) -> Any:
        with _faults_as_connection_errors():  # listings do not use `_call_s3`
            return await super()._lsdir(*args, **kwargs)


def _answer(error: Exception) -> tuple[str | None, int | None]:
    """Return the error code and the HTTP status of the answer that has caused an error."""
    response = getattr(error.__cause__, "response", None) or {}
    status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    return response.get("Error", {}).get("Code"), status


def _is_outage(error: Exception) -> bool:
    code, status = _answer(error)
    is_overloaded = status in (429, 500, 502, 503, 504) and code != "SlowDown"
    return is_overloaded or isinstance(error, BrokenConnection)


@contextmanager
def _faults_as_connection_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if _answer(error)[0] in FAULTS:
            raise ConnectionError(error.strerror or str(error)) from error.__cause__
        raise
