"""Tell the time limits of this process that it waits for a store, which is not their fault."""

from collections.abc import Callable

outage_listeners: list[Callable[[], None]] = []
"""Called whenever a request to S3 is repeated."""
