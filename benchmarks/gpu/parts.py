"""The parts of the benchmark. Each gets a process, which returns the GPU's memory when it ends."""

import multiprocessing
from pkgutil import resolve_name

PARTS = {
    "networks": "networks:measure_networks",
    "trainer": "decoder:measure_trainer",
    "sampler": "decoder:measure_sampler",
    "images": "jobs:measure_images",
    "large_images": "jobs:measure_large_images",
    "clips": "jobs:measure_clips",
}


def run_part(function: str, *setup_arguments: object) -> bool:
    """Call a function with a `Setup` in a new process, and return whether it has succeeded."""
    context = multiprocessing.get_context("spawn")
    process = context.Process(target=_call, args=(function, *setup_arguments))
    process.start()
    process.join()
    return process.exitcode == 0


def _call(function: str, *setup_arguments: object) -> None:
    from benchmarks.gpu.setup import Setup  # This imports PyTorch and the hub's settings.

    resolve_name(f"benchmarks.gpu.{function}")(Setup(*setup_arguments))
