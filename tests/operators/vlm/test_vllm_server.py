"""The command and the life of a vLLM server. The tests in tests/inference use the real one."""

import os
import signal
import subprocess
import sys
from dataclasses import replace

import psutil
import pytest

from nextscale.infra.errors import ConfigError, MissingExtraError
from nextscale.operators.vlm import vllm_server
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.vllm_server import check_vllm, run_vllm, vllm_command
from tests.clusters.servers import wait_until

CAPTION = Caption(engine="vllm", model="lab/m")
# This server lists its process id as its model.
SERVER = """
import json, os, sys
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"data": [{"id": os.getpid()}]}).encode())

HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""
OWNER = f"""
import sys
from nextscale.operators.vlm import vllm_server
from nextscale.operators.vlm.caption import Caption

vllm_server.vllm_command = lambda _, port: [sys.executable, "-c", {SERVER!r}, str(port)]
with vllm_server.run_vllm(Caption(engine="vllm", model="m")) as url:
    print(url, flush=True)
    input()
"""


def test_the_engine_arguments_become_options():
    arguments = {"tensor_parallel_size": 2, "enforce_eager": True, "enable_prefix_caching": False}
    arguments |= {"limit_mm_per_prompt": {"image": 8}, "dtype": "float32", "seed": None}
    caption = replace(CAPTION, engine_kwargs=arguments)
    assert " ".join(vllm_command(caption, 80)).endswith(
        "--tensor-parallel-size 2 --enforce-eager --no-enable-prefix-caching "
        '--limit-mm-per-prompt {"image": 8} --dtype float32'
    )
    assert caption.gpus_per_engine == 2


def test_the_context_fits_the_gpu_unless_a_recipe_sets_its_length():
    assert " ".join(vllm_command(CAPTION, 80)).endswith("--max-model-len auto")
    command = vllm_command(replace(CAPTION, engine_kwargs={"max_model_len": 8192}), 80)
    assert command[-2:] == ["--max-model-len", "8192"]
    assert "auto" not in command


@pytest.mark.parametrize(("users_value", "expected"), [(None, "1"), ("0", "0")])
def test_a_server_sends_no_usage_statistics_by_default(monkeypatch, users_value, expected):
    def start(*_, env, **__):
        raise InterruptedError(env["VLLM_NO_USAGE_STATS"])

    monkeypatch.delenv("VLLM_NO_USAGE_STATS", raising=False)
    if users_value:
        monkeypatch.setenv("VLLM_NO_USAGE_STATS", users_value)
    monkeypatch.setattr(subprocess, "Popen", start)
    with pytest.raises(InterruptedError, match=expected), run_vllm(CAPTION):
        pass


@pytest.mark.parametrize(
    "settings", [{"model": "lab/m@v2"}, {"revision": "v2"}, {"engine_kwargs": {"revision": "v2"}}]
)
def test_a_revision_reaches_the_engine_and_the_keys_of_answers(settings):
    caption = replace(CAPTION, **settings)
    command = " ".join(vllm_command(caption, 80))
    assert "serve lab/m " in command
    assert command.endswith("--revision v2")
    [style] = caption.all_styles
    assert caption.prompt_hash(style) != CAPTION.prompt_hash(style)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"model": "lab/m@v1", "revision": "v2"}, "revisions v1 and v2: set only one"),
        ({"engines": 0}, "engines is 0: use at least 1"),
        ({"engine_kwargs": {"tensor_parallel_size": "two"}}, "tensor_parallel_size` is 'two'"),
    ],
)
def test_invalid_settings_are_refused(settings, message):
    with pytest.raises(ConfigError, match=message):
        replace(CAPTION, **settings)


def test_a_missing_package_is_reported(monkeypatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(MissingExtraError, match=r"\[vllm\].* --constraint .*constraints-vllm.txt"):
        check_vllm(CAPTION)


@pytest.mark.integration
def test_a_server_that_does_not_start_is_reported_with_its_error(monkeypatch):
    script = "print('WARNING with error: harmless', flush=True); raise ValueError('no memory')"
    command = [sys.executable, "-c", script]
    monkeypatch.setattr(vllm_server, "vllm_command", lambda *_: command)
    with pytest.raises(ConfigError, match=r"did not start: ValueError: no memory\. Check"):
        run_vllm(CAPTION).__enter__()


@pytest.mark.integration
def test_a_dead_server_is_restarted_and_ends_with_its_killed_owner():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", OWNER], **pipes) as owner:
        endpoint = replace(CAPTION, base_url=owner.stdout.readline().strip())

        def find_server():
            models = vllm_server.list_models(endpoint)
            return isinstance(models, list) and int(models[0])

        first = find_server()
        os.kill(first, signal.SIGKILL)
        wait_until(lambda: find_server() not in (False, first))

        # Ray also kills the direct children of a worker that ends.
        for process in (*psutil.Process(owner.pid).children(), owner):
            process.kill()
        wait_until(lambda: not find_server(), timeout_s=60)
