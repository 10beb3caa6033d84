"""Distinguish one forbidden file, which fails a row, from a store that refuses all files."""

import asyncio
import posixpath
from collections import deque
from contextlib import suppress
from typing import Protocol

from nextscale.infra.errors import StoreUnavailableError
from nextscale.infra.store.providers import Provider

# After a refusal, this many nearby files are listed to test whether all files are refused.
NUM_NEIGHBOURS = 20
NEIGHBOUR_ATTEMPTS = 3  # A store may briefly refuse all files, for example after a policy change.
NEIGHBOUR_PAUSE_S = 0.5

recent_reads: deque[tuple[str, str]] = deque(maxlen=100)
"""Clients append the bucket and the key of each file that they have read."""


class Client(Protocol):
    """The requests that examine a refusal. Both raise PermissionError if they are refused too."""

    provider: Provider

    async def list_first_keys(self, bucket: str, prefix: str, limit: int) -> list[str]:
        """Return the keys of the non-empty files among the first entries of a folder."""

    async def probe_file(self, bucket: str, key: str) -> None:
        """Start to read a file."""


def credentials_error(provider: Provider, reason: object) -> StoreUnavailableError:
    """Return the error for credentials that are missing, wrong or expired."""
    return StoreUnavailableError(
        f"the store refuses the credentials ({reason}): set or renew {provider.credentials}, and "
        "run the same command again"
    )


async def require_readable_neighbour(
    client: Client, bucket: str, key: str, refusal: PermissionError
) -> None:
    """Raise StoreUnavailableError unless a file next to a refused file is readable soon."""
    for _ in range(NEIGHBOUR_ATTEMPTS):
        if await _can_read_neighbour(client, bucket, key):
            return
        await asyncio.sleep(NEIGHBOUR_PAUSE_S)
    provider = client.provider
    raise StoreUnavailableError(
        f"the store refuses {provider.schemes[0]}://{bucket}/{key} and the files next to it "
        f"({refusal}): check {provider.credentials} and the policy of the bucket, and run the "
        "same command again"
    ) from None


async def _can_read_neighbour(client: Client, bucket: str, key: str) -> bool:
    """Return whether any file near the refused ``key`` is readable, preferably of its type."""
    prefix = key.removesuffix(posixpath.basename(key))
    suffix = posixpath.splitext(key)[1]
    neighbours: list[str] = []
    with suppress(PermissionError):  # Without list permission, S3 also refuses missing files.
        first_keys = await client.list_first_keys(bucket, prefix, NUM_NEIGHBOURS)
        neighbours = [other for other in first_keys if other != key]

    candidates = [neighbour for neighbour in neighbours if neighbour.endswith(suffix)]
    if not candidates:
        # Also try the last file of this type that was read. Other types would prove nothing,
        # because the workspace may be readable while the source is not.
        recent_keys = [
            read_key
            for read_bucket, read_key in list(recent_reads)
            if read_bucket == bucket and read_key.endswith(suffix) and read_key != key
        ]
        candidates = recent_keys[-1:] + neighbours

    for other in candidates:
        with suppress(PermissionError, FileNotFoundError):
            await client.probe_file(bucket, other)
            return True
    return False
