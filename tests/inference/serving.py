"""Start real inference servers on this machine, and write recipes that ask them."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import requests

from nextscale.infra.networks.hub import find_checkpoint
from nextscale.tests.clusters.servers import free_ports, install_component, unavailable, wait_until


def installed_program(component: str, name: str) -> Path:
    """Return a program that the Makefile has installed into .venv/COMPONENT, or skip the test."""
    install_component(component)
    program = Path(sys.prefix, component, "bin", name)
    if not program.exists():
        unavailable(f"needs {component}: make test-nightly installs it")
    return program


@contextmanager
def serve(command: list[Any], environment: dict[str, str] | None = None) -> Iterator[str]:
    """Run a server, and yield its `base_url` once it has loaded its model."""
    [port] = free_ports(1)
    address = f"http://127.0.0.1:{port}"

    def is_ready() -> bool:
        assert server.poll() is None, "the server has stopped"
        try:
            return requests.get(f"{address}/health", timeout=10).ok
        except OSError:
            return False

    command = [*command, "--host", "127.0.0.1", "--port", str(port)]
    with subprocess.Popen(command, env=environment) as server:
        try:
            wait_until(is_ready, timeout_s=800)
            yield f"{address}/v1"
        finally:
            server.terminate()


@contextmanager
def serve_llama_cpp(smolvlm: str, *options: str) -> Iterator[str]:
    """Run the server of llama.cpp with SmolVLM and these options, and yield its `base_url`."""
    program = installed_program("llama", "llama-server")
    # The package gguf is installed together with the server.
    from nextscale.tests.inference.smolvlm_gguf import convert_smolvlm

    with TemporaryDirectory() as folder:  # pytest would keep these files, which have 1 GB.
        text = Path(folder, "text.gguf")
        vision = Path(folder, "vision.gguf")
        convert_smolvlm(find_checkpoint(smolvlm).download(), text, vision)
        command = [program, "--model", text, "--mmproj", vision, "--alias", smolvlm, *options]
        command += "--ctx-size 2048 --parallel 1 --threads 1 --no-warmup".split()
        command += "--flash-attn off --cache-type-k f32 --cache-type-v f32".split()
        # The generic CPU build has no AVX, so its vision encoder is much faster with MKL's BLAS.
        variables = {"MTMD_BACKEND_DEVICE": "BLAS", "MKL_THREADING_LAYER": "SEQUENTIAL"}
        with serve(command, os.environ | variables) as url:
            yield url


def write_recipe(folder: Path, photos: Path, **sections: Any) -> str:
    """Write a recipe for the photographs cat.png and cup.png, and return its path."""
    (folder / "images").mkdir(parents=True)
    for name, original in (("cat", "chelsea"), ("cup", "coffee")):
        shutil.copy(photos / f"{original}.png", folder / f"images/{name}.png")
    recipe = {
        "dataset": "photos",
        "workspace": "workspace",
        "sources": [{"name": "photos", "kind": "folder", "path": "images"}],
        "scores": [],
        "documents": {"level": 64},
    }
    path = folder / "recipe.yaml"
    path.write_text(json.dumps(recipe | sections))
    return str(path)
