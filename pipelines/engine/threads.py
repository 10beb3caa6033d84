"""Keep a worker within its CPUs, because libraries use every core of the machine otherwise.

The number of threads also changes the last bits of sums.
"""

import os
import sys
from contextlib import ExitStack

import pyarrow as pa
from threadpoolctl import threadpool_limits

from nextscale.pipelines.engine.session import local_cpus

# The variable that a library reads if an operator imports it later, its getter and its setter
_LIBRARIES = {
    "cv2": ("OPENCV_FOR_THREADS_NUM", "getNumThreads", "setNumThreads"),
    "torch": ("OMP_NUM_THREADS", "get_num_threads", "set_num_threads"),
}


def limit_threads(threads: int) -> ExitStack:
    """Limit the threads of Arrow, BLAS, OpenCV and PyTorch. Closing the result restores them."""
    restore = ExitStack()
    restore.callback(pa.set_cpu_count, pa.cpu_count())
    pa.set_cpu_count(threads)
    for name, (variable, getter, _) in _LIBRARIES.items():
        value = os.environ.get(variable, "")
        before = int(value) if value.isdigit() else local_cpus()
        if name in sys.modules:
            before = getattr(sys.modules[name], getter)()
        restore.callback(_set_threads, name, before, value)
        _set_threads(name, threads, str(threads))
    restore.callback(threadpool_limits(threads, "blas").restore_original_limits)
    return restore


def _set_threads(name: str, threads: int, value: str) -> None:
    variable, _, setter = _LIBRARIES[name]
    os.environ[variable] = value
    if not value:
        del os.environ[variable]
    if name in sys.modules:
        getattr(sys.modules[name], setter)(threads)
