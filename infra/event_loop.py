"""Run asynchronous code from an operator, also in a notebook or in an asynchronous Ray actor."""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any


def run_coroutine[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine, whether or not this thread has a running event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return asyncio.run(coroutine)
    with ThreadPoolExecutor(max_workers=1) as pool:  # A thread can run only one event loop.
        return pool.submit(asyncio.run, coroutine).result()
