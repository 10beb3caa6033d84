"""Change global settings of libraries only while our code needs them.

nextscale runs inside notebooks and training programs, whose settings must stay as they are.
Importing a module therefore never changes a setting, and code that needs one restores it.
"""

import gc
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

# This environment variable sets how many seconds a request is retried during a store's outage.
STORE_WAIT = "NEXTSCALE_STORE_WAIT_S"
STORE_WAIT_S = 60.0  # The default value of the variable.
RAY_JOB = "RAY_JOB_CONFIG_JSON_ENV_VAR"  # `ray job submit` sets this variable for its driver.


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Pause the garbage collector, which would repeatedly scan the modules that a block imports.

    The block must not process rows, whose memory would then stay in use.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class SharedSettings:
    """Applies ``settings`` when the first thread enters, and restores them when the last leaves.

    If each thread saved and restored the values by itself, it could save the values that another
    thread has just set, and these would stay in effect.
    """

    def __init__(self, settings: Callable[[], AbstractContextManager[object]]) -> None:
        self._settings = settings
        self._lock = threading.Lock()
        self._num_users = 0
        self._restore = ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            if not self._num_users:
                self._restore.enter_context(self._settings())
            self._num_users += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._num_users -= 1
            if not self._num_users:
                self._restore.close()
