"""Read the next packs in threads, while the caller uses the current one."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

from nextscale.infra.errors import PackError
from nextscale.packing.packs import (
    Pack,
    Packs,
    decode_pack,
    fetch_pack,
)


def read_ahead(
    packs: Packs, numbers: Iterable[int], prefetch: int, on_error: str = "raise"
) -> Iterator[Pack]:
    """Yield packs in the given order, while threads fetch the following ones.

    Args:
        packs: The result of `open_packs`.
        numbers: The numbers of the packs to read.
        prefetch: The number of packs to fetch ahead. 0 uses no threads.
        on_error: For a damaged pack, "raise" raises PackError, and "skip" yields an empty Pack
            with its ``error``.
    """

    def decode(i: int, fetch: Callable[[], bytes]) -> Pack:
        try:
            return decode_pack(packs, i, fetch())
        except PackError as error:
            if on_error == "raise":
                raise
            return Pack(i, error=str(error))

    if not prefetch:
        yield from (decode(i, partial(fetch_pack, packs, i)) for i in numbers)
        return

    # Threads only fetch and hash. Decoding holds the GIL, so it would not benefit from them.
    pending: deque[tuple[int, Future[bytes]]] = deque()
    with ThreadPoolExecutor(prefetch) as pool:
        try:
            for i in numbers:
                pending.append((i, pool.submit(fetch_pack, packs, i)))
                if len(pending) > prefetch:
                    oldest, future = pending.popleft()
                    yield decode(oldest, future.result)
            yield from (decode(i, future.result) for i, future in pending)
        finally:  # The caller may stop iterating early.
            for _, future in pending:
                future.cancel()
