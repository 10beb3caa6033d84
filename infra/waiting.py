"""Tell the user what a slow step does, and stay silent about a fast one."""

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

logger = logging.getLogger(__name__)

NOTICE_S = 3.0


@contextmanager
def announce_if_slow(message: str, is_needed: Callable[[], bool] = lambda: True) -> Iterator[None]:
    """Log ``message`` once if the block still runs after `NOTICE_S`, and ``is_needed`` then."""

    def announce() -> None:
        if is_needed():
            logger.info(message)

    timer = threading.Timer(NOTICE_S, announce)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
