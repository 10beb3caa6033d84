"""Report S3 outages within a process, so that timeouts do not count the time spent waiting."""

from collections.abc import Callable

outage_listeners: list[Callable[[], None]] = []
"""Functions that are called whenever a request to S3 is retried."""
