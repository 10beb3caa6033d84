"""Keep a worker within its CPUs, because libraries use every core of the machine otherwise.

The number of threads also changes the last bits of sums.
"""

import os
import sys
from contextlib import ExitStack
from functools import lru_cache

import pyarrow as pa
from threadpoolctl import ThreadpoolController

from nextscale.pipelines.engine.session import local_cpus

# For each library: the environment variable that it reads if an operator imports it later, and the
# functions that get and set its number of threads.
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
        env_value = os.environ.get(variable, "")
        previous_threads = int(env_value) if env_value.isdigit() else local_cpus()
        if name in sys.modules:
            previous_threads = getattr(sys.modules[name], getter)()
        restore.callback(_set_threads, name, previous_threads, env_value)
        _set_threads(name, threads, str(threads))
    blas_limit = _thread_pools(len(sys.modules)).limit(limits=threads, user_api="blas")
    restore.callback(blas_limit.restore_original_limits)
    return restore


@lru_cache(maxsize=1)
def _thread_pools(_num_modules: int) -> ThreadpoolController:
    """Search the loaded libraries for thread pools. Only an import can add one."""
    return ThreadpoolController()


def _set_threads(name: str, threads: int, env_value: str) -> None:
    """Set a library's thread count if it is imported, and its variable for a later import.

    An empty ``env_value`` removes the environment variable.
    """
    variable, _, setter = _LIBRARIES[name]
    if env_value:
        os.environ[variable] = env_value
    else:
        os.environ.pop(variable, None)
    if name in sys.modules:
        getattr(sys.modules[name], setter)(threads)
