"""The slow imports that the server of `processes.run_code` shares with all its processes."""

import gc
from importlib import import_module

MODULES = (
    "torch._dynamo",  # Every optimizer imports it.
    "torchmetrics",  # Every evaluation of a tokenizer imports it.
    "deepspeed",
    "pytest",  # A new process imports the main script of the tests again.
    "nextscale.trainer.train",
    "nextscale.pipelines.run",
    "ray.data",
)


def import_modules() -> None:
    """Import `MODULES`, and hide them from the garbage collector.

    Its scans are slow, and would copy the memory that a process shares with the server.
    """
    gc.disable()
    try:
        for name in MODULES:
            import_module(name)
    finally:
        gc.freeze()
        gc.enable()


import_modules()
