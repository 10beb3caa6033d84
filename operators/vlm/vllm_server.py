"""Run `vllm serve` on the GPUs of this process, for the engine `vllm`.

The server only listens on loopback. It gets the same requests as any other server, so an engine
that dies and restarts is an ordinary outage.
"""

import difflib
import inspect
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from textwrap import shorten
from typing import Any

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import without_revision
from nextscale.infra.recipe_paths import as_written
from nextscale.infra.telemetry import telemetry_variables
from nextscale.infra.user_errors import require_packages
from nextscale.operators.vlm.chat_completions import list_models
from nextscale.operators.vlm.request import RequestParameters

POLL_S = 0.5
# vLLM only starts if a request of the maximum length fits. Qwen3-VL-8B would need 36 GiB for it.
DEFAULT_ARGUMENTS = {"max_model_len": "auto"}
# The shell restarts the server once it has answered, which the file "$0" shows. Its background job
# ends all of vLLM's processes when the pipe closes, which also happens if this process is killed.
_SUPERVISOR = """
exec 3<&0
(read -r line <&3; trap '' TERM; kill -TERM 0; sleep 5; kill -KILL 0) &
(while "$@"; [ -s "$0" ]; do sleep 1; done; echo ended > "$0.ended") &
trap '' TERM
wait
"""


def check_vllm(operator: RequestParameters) -> None:
    """Raise MissingExtraError without vLLM, and ConfigError for a setting that it does not know."""
    require_packages("vllm")
    from vllm import AsyncEngineArgs
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest

    engine_arguments = inspect.signature(AsyncEngineArgs).parameters
    _check_names("engine_kwargs", operator.engine_kwargs, engine_arguments)
    _check_names("extra_body", operator.extra_body, ChatCompletionRequest.model_fields)


def _check_names(section: str, names: Iterable[str], known: Collection[str]) -> None:
    """Raise ConfigError if a section of the operator has a setting that is not in ``known``."""
    for name in names:
        if name not in known:
            similar = difflib.get_close_matches(str(name), known, n=1)
            hint = f"did you mean `{similar[0]}`?" if similar else "see vLLM's documentation"
            raise ConfigError(f"vLLM has no setting `{section}.{name}`: {hint}")


def vllm_command(operator: RequestParameters, port: int) -> list[str]:
    """Return the command that serves an operator's model on a port of this machine."""
    command = [sys.executable, "-m", "vllm.entrypoints.cli.main", "serve"]
    command += [without_revision(operator.model), "--served-model-name", as_written(operator.model)]
    command += ["--host", "127.0.0.1", "--port", str(port), "--disable-uvicorn-access-log"]
    return command + list(_to_options(DEFAULT_ARGUMENTS | operator.vllm_arguments))


def _to_options(arguments: Mapping[str, Any]) -> Iterator[str]:
    """Convert the arguments of `vllm.AsyncEngineArgs` to the options of `vllm serve`."""
    for name, value in arguments.items():
        option = name.replace("_", "-")
        if isinstance(value, bool):
            yield f"--{option}" if value else f"--no-{option}"
        elif value is not None:
            yield f"--{option}"
            for item in value if isinstance(value, list | tuple) else [value]:
                yield item if isinstance(item, str) else json.dumps(item)


@contextmanager
def run_vllm(operator: RequestParameters) -> Iterator[str]:
    """Start a server, and yield its `base_url` once it answers. Raises ConfigError if it ends."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        _, port = listener.getsockname()
    url = f"http://127.0.0.1:{port}/v1"
    endpoint = replace(operator, base_url=url, api_key_env=None)
    environment = os.environ | telemetry_variables()
    environment.pop("VLLM_API_KEY", None)

    with tempfile.TemporaryDirectory() as folder, open(f"{folder}/log", "w+") as log:
        ready_file = f"{folder}/ready"
        with subprocess.Popen(
            ["sh", "-c", _SUPERVISOR, ready_file, *vllm_command(operator, port)],
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=subprocess.STDOUT,
            env=environment,
            start_new_session=True,
        ):
            while not isinstance(list_models(endpoint), list):
                if os.path.exists(f"{ready_file}.ended"):
                    log.seek(0)
                    raise ConfigError(
                        f"vLLM did not start: {_find_cause(log.read())}. Check `model` and "
                        "`engine_kwargs`: `vllm serve` with the same settings prints the details"
                    )
                time.sleep(POLL_S)
            with open(ready_file, "w") as file:
                file.write("ready")
            yield url


def _find_cause(log: str) -> str:
    """Return the first exception in vLLM's log with its next line, or else the last line."""
    lines = [line.partition(") ")[2] if line.startswith("(") else line for line in log.split("\n")]
    # A warning may quote an exception that vLLM has survived, and a traceback indents source code.
    lines = [line.strip() for line in lines if not line.startswith(("WARNING", "INFO", "    "))]
    lines = [line for line in lines if line] or ["it has printed no error"]
    starts = [number for number, line in enumerate(lines) if "Error: " in line or "error: " in line]
    start = starts[0] if starts else len(lines) - 1
    return shorten(" ".join(lines[start : start + 2]), 400).rstrip(".")
