"""Run functions in a child process that can be killed, for decoders that hang, crash or leak.

Python cannot interrupt a library in C, and a segmentation fault ends the whole process.
"""

import os
import pickle
import resource
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from multiprocessing.connection import Connection, Pipe
from typing import Any, Self

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.networks.memory import peak_memory_bytes
from nextscale.infra.store.outages import outage_listeners

ADDRESS_SPACE = 6 << 30  # Linux limits the child's virtual memory to this many bytes.
MAX_RESIDENT = 1 << 30  # A child that has used more bytes is replaced before the next call.
START_S = 120.0  # The child imports NumPy, OpenCV and pyarrow, possibly from a cold disk.
# The watchdog kills its process group when its input closes, which happens when the parent dies.
# A thread in the child could not do this while a hanging decoder holds the GIL.
_WATCHDOG = ("/bin/sh", "-c", "read line; kill -s KILL 0")
_WAITING = "waiting for the store"
_MAIN = "import sys; from nextscale.infra.video.process import serve; serve(int(sys.argv[1]))"
# Thread pools reserve address space per core, and each core already has a worker.
_ONE_THREAD = dict.fromkeys(
    ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "OPENCV_FOR_THREADS_NUM"), "1"
)


class VideoProcess:
    """Runs functions in a child process, one at a time. The first call starts the child.

    The child ends with its parent, even after SIGKILL. A `VideoProcess` cannot be pickled.
    """

    def __init__(self) -> None:
        self._child: subprocess.Popen[bytes] | None = None
        self._connection: Connection | None = None
        self._kill_child: Callable[[], object] = lambda: None
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call[R](self, function: Callable[..., R], *args: Any, limit_s: float = 60.0) -> R:
        """Return ``function(*args)``, computed in the child. Its exceptions are raised here.

        A child that has crashed or timed out is replaced at the next call.

        Args:
            function: A module-level function, so that it can be pickled.
            *args: Its arguments.
            limit_s: The time limit in seconds.

        Raises:
            DecodeError: The type is ``timeout``, ``decoder_crashed``, or ``out_of_memory`` if the
                child needs more than `ADDRESS_SPACE`.
            RuntimeError: The child cannot be started.
        """
        with self._lock:
            child, connection = self._start()
            can_reuse_child = False
            try:
                connection.send((function, args))
                result: R
                result, error, peak_memory = _receive(connection, limit_s)
                can_reuse_child = peak_memory <= MAX_RESIDENT
            except EOFError, ConnectionError:
                raise DecodeError("decoder_crashed", _exit_reason(child.wait())) from None
            finally:
                # Stop a child that has used too much memory, or whose call was interrupted. The
                # next call would otherwise receive the interrupted call's result.
                if not can_reuse_child:
                    self.close()

        if isinstance(error, MemoryError):
            raise DecodeError("out_of_memory", f"needs more than {ADDRESS_SPACE >> 30} GiB")
        if error is not None:
            raise error
        return result

    def close(self) -> None:
        """Kill the child, if it is running."""
        self._child = self._connection = None
        self._kill_child()

    def _start(self) -> tuple[subprocess.Popen[bytes], Connection]:
        """Return the running child and its connection. Start a new child if necessary."""
        if self._child is not None and self._connection and self._child.poll() is None:
            return self._child, self._connection

        self.close()
        python_path = os.pathsep.join(folder for folder in sys.path if folder)
        environment = os.environ | _ONE_THREAD | {"PYTHONPATH": python_path}
        # The new process group does not receive Ctrl-C, which the parent handles.
        watchdog = subprocess.Popen(_WATCHDOG, stdin=subprocess.PIPE, process_group=0)
        connection, child_connection = Pipe()
        with child_connection:
            # `multiprocessing.Process` would import the main module of a Ray worker.
            child = subprocess.Popen(
                [sys.executable, "-c", _MAIN, str(child_connection.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=2,  # The child prints to our stderr.
                env=environment,
                pass_fds=[child_connection.fileno()],
                process_group=watchdog.pid,
            )
        self._child = child
        self._connection = connection
        self._kill_child = weakref.finalize(self, _kill, child, watchdog, connection)

        try:
            if connection.poll(START_S):
                connection.recv()  # The child's first message only reports that it is ready.
                return child, connection
        except EOFError, ConnectionError:
            pass
        self.close()
        raise RuntimeError("cannot start a process for decoding: see its messages on stderr")


@lru_cache(maxsize=1)
def worker_process() -> VideoProcess:
    """Return the child process that all operators of this worker share."""
    return VideoProcess()


def _receive(connection: Connection, limit_s: float) -> Any:
    """Wait for the child's answer, or raise DecodeError after ``limit_s`` seconds.

    The timer restarts whenever the child reports that it is waiting for a failing store.
    """
    while connection.poll(limit_s):
        answer = connection.recv()
        if answer != _WAITING:
            return answer
    raise DecodeError("timeout", f"not finished within {limit_s:g} s")


def _kill(
    child: subprocess.Popen[bytes], watchdog: subprocess.Popen[bytes], connection: Connection
) -> None:
    child.kill()
    child.wait()
    watchdog.kill()
    watchdog.communicate()  # This also closes its input.
    connection.close()


def _exit_reason(status: int) -> str:
    if status < 0:
        return f"the decoder was killed by {signal.Signals(-status).name}"
    return f"the decoder ended with status {status}"


def serve(descriptor: int) -> None:
    """Run the child's main loop, which executes calls until the parent closes the connection.

    ``descriptor`` is the connection's file descriptor.
    """
    with suppress(ValueError):  # macOS refuses this limit, as does Linux if a lower one is set.
        resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_SPACE, ADDRESS_SPACE))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

    connection = Connection(descriptor)
    # During a storage outage, notify the parent so that it restarts the call's time limit.
    outage_listeners.append(lambda: connection.send(_WAITING))
    connection.send(None)  # Report that the child is ready.
    while True:
        try:
            call = connection.recv_bytes()
        except EOFError:
            return
        connection.send_bytes(_run(call))


def _run(call: bytes) -> bytes:
    """Execute a pickled (function, args), and pickle (result, exception, peak memory)."""
    result = None
    failure = None
    try:
        function, args = pickle.loads(call)
        result = function(*args)
    except Exception as error:  # noqa: BLE001 - the parent raises it
        failure = error
    return pickle.dumps((result, failure, peak_memory_bytes()), protocol=pickle.HIGHEST_PROTOCOL)
