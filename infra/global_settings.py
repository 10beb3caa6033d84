"""Change global settings of libraries only while our code needs them.

nextscale runs inside of notebooks and training programs, whose settings must stay as they are.
"""

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack

# The variable and its default: how long S3 clients repeat a request while the store fails.
S3_WAIT, S3_WAIT_S = "NEXTSCALE_S3_WAIT_S", 60.0


class SharedSettings:
    """Applies ``settings`` when the first thread enters, and restores them when the last leaves.

    If each thread restored the values that it has found, it could leave those of another thread.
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
