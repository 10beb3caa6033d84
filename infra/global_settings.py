"""Change global settings of libraries only while our code needs them.

nextscale runs inside of notebooks and training programs, whose settings must stay as they are.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

# A run sets this variable: how often its S3 clients try a request. 12 attempts need a minute.
# Other commands must report an address that does not answer within seconds.
S3_ATTEMPTS, RUN_ATTEMPTS = "NEXTSCALE_S3_ATTEMPTS", "12"


@contextmanager
def repeat_s3_requests() -> Iterator[None]:
    """Let S3 clients wait a minute for a store that fails, unless the user has set a number."""
    with ExitStack() as restore:
        if S3_ATTEMPTS not in os.environ:
            os.environ[S3_ATTEMPTS] = RUN_ATTEMPTS
            restore.callback(os.environ.pop, S3_ATTEMPTS, None)
        yield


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
