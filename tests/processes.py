"""Run code in new processes that have imported PyTorch already, which takes ten seconds."""

import multiprocessing
import os
import socket
from multiprocessing.connection import wait
from multiprocessing.util import get_temp_dir
from pathlib import Path
from tempfile import NamedTemporaryFile

import torch

if not torch.cuda.is_available():
    os.environ.setdefault("DS_ACCELERATOR", "cpu")  # or DeepSpeed warns that it guesses
get_temp_dir()  # for the server's socket, before a test selects a folder whose path is too long
SERVER = multiprocessing.get_context("forkserver")
SERVER.set_forkserver_preload(["nextscale.tests.preloaded"])

START = """
import multiprocessing, os, sys, torch
multiprocessing.set_start_method(None, force=True)  # the default, and not that of this process
torch.set_num_threads(1)
os.environ.clear()
os.environ.update(variables)
for output in (1, 2):
    os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), output)
sys.argv[1:] = arguments
sys.path.append(root)  # for the helpers in tests/
"""


def run_code(code: str, *arguments: object, num_ranks: int = 1, exit_code: int = 0) -> str:
    """Run ``code`` as a script with these arguments, and return its output.

    With ``num_ranks``, as many processes run it, with the variables of torchrun. If one of them
    fails, the others are killed, as torchrun does. Raises AssertionError for another ``exit_code``,
    which is that of the first process that fails.
    """
    variables = dict(os.environ)
    if num_ranks > 1:
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        variables |= {"WORLD_SIZE": str(num_ranks)}
    with NamedTemporaryFile("r") as log:
        running = {}
        for rank in range(num_ranks):
            own = {"RANK": str(rank), "LOCAL_RANK": str(rank)} if num_ranks > 1 else {}
            values = {"variables": variables | own, "log": log.name, "__name__": "__main__"}
            values["arguments"] = [str(argument) for argument in arguments]
            values["root"] = str(Path(__file__).parents[1])
            # The other process finds `exec` by its name, unlike functions of tests.
            process = SERVER.Process(target=exec, args=(START + code, values))
            process.start()
            running[process.sentinel] = process
        result = 0
        while running:
            for sentinel in wait(list(running)):
                process = running.pop(sentinel)  # type: ignore[call-overload]
                process.join()
                if process.exitcode and not result:
                    result = process.exitcode
                    for other in running.values():
                        other.kill()
        output = log.read()
    assert result == exit_code, f"exit code {result}\n{output}"
    return output
