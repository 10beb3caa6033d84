"""Run functions in a child process that can be killed, for decoders that hang, crash or leak.

Python cannot interrupt a library in C, and a segmentation fault ends the whole process.
"""

import ctypes
import os
import pickle
import resource
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from functools import lru_cache
from multiprocessing.connection import Connection, Pipe
from typing import Any, Self, TypeVar

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.store.outages import outage_listeners

R = TypeVar("R")

ADDRESS_SPACE = 6 << 30  # bytes; limit of the child, enforced by the kernel
MAX_RESIDENT = 1 << 30  # bytes; a child that has used more is replaced before the next call
START_S = 120.0  # the child imports numpy, OpenCV and pyarrow, possibly from a cold disk
_PR_SET_PDEATHSIG = 1
_WAITING = "waiting for the store"
_MAIN = (
    "import sys; from nextscale.infra.video.process import serve; serve(*map(int, sys.argv[1:]))"
)
# Thread pools reserve address space per core, and each core already has a worker.
_ONE_THREAD = dict.fromkeys(
    ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "OPENCV_FOR_THREADS_NUM"), "1"
)


class VideoProcess:
    """Runs functions in a child process, one at a time. The first call starts the child.

    The child ends with its parent and with the thread that started it. Objects cannot be pickled.
    """

    def __init__(self) -> None:
        self._child: subprocess.Popen[bytes] | None = None
        self._connection: Connection | None = None
        self._end: Callable[[], object] = lambda: None
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call(self, function: Callable[..., R], *args: Any, limit_s: float = 60.0) -> R:
        """Run ``function``, which a module defines, in the child and return its result.

        Raises the errors of the function. Raises DecodeError of type ``timeout`` after ``limit_s``
        seconds, ``decoder_crashed`` if the child ends, and ``out_of_memory`` if it needs more than
        `ADDRESS_SPACE`; the next call starts a new child. Raises RuntimeError if no child starts.
        """
        with self._lock:
            child, connection = self._start()
            is_done = False
            try:
                connection.send((function, args))
                result: R
                result, error, max_resident = _receive(connection, limit_s)
                is_done = max_resident <= MAX_RESIDENT
            except (EOFError, ConnectionError):
                raise DecodeError("decoder_crashed", _exit_reason(child.wait())) from None
            finally:
                if not is_done:  # an interrupted call would leave its result in the connection
                    self.close()
        if isinstance(error, MemoryError):
            raise DecodeError("out_of_memory", f"needs more than {ADDRESS_SPACE >> 30} GiB")
        if error is not None:
            raise error
        return result

    def close(self) -> None:
        """Kill the child, if it is running."""
        self._child = self._connection = None
        self._end()

    def _start(self) -> tuple[subprocess.Popen[bytes], Connection]:
        if self._child is not None and self._connection and self._child.poll() is None:
            return self._child, self._connection
        self.close()
        connection, of_child = Pipe()
        with of_child:
            # Not multiprocessing.Process, which would import the main module of a Ray worker.
            child = subprocess.Popen(
                [sys.executable, "-c", _MAIN, str(os.getpid()), str(of_child.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=2,
                env=os.environ
                | _ONE_THREAD
                | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                pass_fds=[of_child.fileno()],
            )
        self._child, self._connection = child, connection
        self._end = weakref.finalize(self, _kill, child, connection)
        try:
            if connection.poll(START_S):
                connection.recv()
                return child, connection
        except (EOFError, ConnectionError):
            pass
        self.close()
        raise RuntimeError("cannot start a process for decoding: see its messages on stderr")


@lru_cache(maxsize=1)
def worker_process() -> VideoProcess:
    """Return the child process that all operators of this worker share."""
    return VideoProcess()


def _receive(connection: Connection, limit_s: float) -> Any:
    """Return the answer of the child. Its time starts again whenever it waits for a store."""
    while connection.poll(limit_s):
        if (answer := connection.recv()) != _WAITING:
            return answer
    raise DecodeError("timeout", f"not finished within {limit_s:g} s")


def _kill(child: subprocess.Popen[bytes], connection: Connection) -> None:
    child.kill()
    child.wait()
    connection.close()


def _exit_reason(status: int) -> str:
    if status < 0:
        return f"the decoder was killed by {signal.Signals(-status).name}"
    return f"the decoder ended with status {status}"


def serve(parent: int, descriptor: int) -> None:
    """Run the calls of the process ``parent`` until it closes the connection."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        return  # the parent ended before the line above
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles it
    resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_SPACE, ADDRESS_SPACE))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    connection = Connection(descriptor)
    outage_listeners.append(lambda: connection.send(_WAITING))
    connection.send(None)
    while True:
        try:
            call = connection.recv_bytes()
        except EOFError:
            return
        connection.send_bytes(_run(call))


def _run(call: bytes) -> bytes:
    result, failure = None, None
    try:
        function, args = pickle.loads(call)
        result = function(*args)
    except Exception as error:  # noqa: BLE001 - the parent raises it
        failure = error
    return pickle.dumps((result, failure, _max_resident()), protocol=pickle.HIGHEST_PROTOCOL)


def _max_resident() -> int:
    """Return the peak memory in bytes; getrusage() would include that of the parent at the fork."""
    with open("/proc/self/status", encoding="ascii") as status:
        [peak] = [line.split()[1] for line in status if line.startswith("VmHWM:")]
    return int(peak) * 1024
