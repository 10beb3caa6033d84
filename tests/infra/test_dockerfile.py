"""The Dockerfile's Python steps work with the files that Docker gives them. No image is built."""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from docker.utils.build import exclude_paths

from nextscale import __version__
from nextscale.infra.cluster import PACKAGES

ROOT = Path(__file__).parents[2]
DOCKERFILE = (ROOT / "infra/deploy/Dockerfile").read_text().replace("\\\n", "")
JOB_RECIPE = "infra/deploy/kubernetes/recipe.yaml"


def list_context(clone: Path) -> set[str]:
    """Return the files of a clone that Docker's own client sends with our .dockerignore."""
    lines = (ROOT / ".dockerignore").read_text().splitlines()
    patterns = [line for line in lines if not line.startswith("#")]
    return {name for name in exclude_paths(str(clone), patterns) if (clone / name).is_file()}


def prepare_step(start: str, folder: Path) -> str:
    """Return the command that begins with ``start``, and fill a folder as its stage has done."""
    before, after = DOCKERFILE.split(f"\nRUN {start}")
    stage = before.rpartition("\nFROM ")[2]
    patterns = " ".join(re.findall(r"^COPY (.+) \S+$", stage, re.MULTILINE)).split()
    for name in list_context(ROOT):
        if any(pattern == "." or Path("/", name).match(f"/{pattern}") for pattern in patterns):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name)
    return start + after.partition("\n")[0]


def run_step(command: str, folder: Path, **arguments: str) -> str:
    programs = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    variables = os.environ | arguments | {"PATH": programs, "PYTHONPATH": ""}
    result = subprocess.run(
        command, shell=True, cwd=folder, env=variables, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


def test_private_files_are_not_sent_to_docker(tmp_path):
    private_files = [
        ".git/config",
        ".venv/bin/pip",
        "workspace/a.jpg",
        "key.json",
        "infra/deploy/.env",
    ]
    source_file = "tools/init/init.py"
    for name in [*private_files, JOB_RECIPE, "infra/__pycache__/config.pyc", source_file]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()

    # `list_context` returns the files that Docker sends with our .dockerignore.
    assert list_context(tmp_path) == {source_file}


@pytest.mark.nightly
def test_the_wheel_of_the_image_is_complete(tmp_path):
    # Run the Dockerfile's `pip wheel` step with only the files that its stage has copied.
    run_step(prepare_step("pip wheel", tmp_path), tmp_path)
    with zipfile.ZipFile(tmp_path / f"dist/nextscale-{__version__}-py3-none-any.whl") as wheel:
        names = {name for name in wheel.namelist() if ".dist-info/" not in name}
    files = (path for package in PACKAGES for path in (ROOT / package).rglob("*") if path.is_file())
    expected = {str(path.relative_to(ROOT)) for path in files if "__pycache__" not in path.parts}
    expected |= {"__init__.py", "__init__.pyi", "__main__.py", "py.typed"}
    assert names == {f"nextscale/{name}" for name in expected - {JOB_RECIPE}}


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="the image is for Linux")
@pytest.mark.parametrize("variant", ["", "vllm"])
def test_the_dependencies_resolve_without_the_code(variant, tmp_path):
    # This returns the Dockerfile's install command, and copies only the files of its stage.
    command = prepare_step("uv pip install", tmp_path)
    assert not list(tmp_path.rglob("*.py"))
    command = command.replace(" --no-cache", "")  # Some indexes only serve whole wheels.
    command += f" --dry-run --target empty --python {sys.executable}"
    output = run_step(command, tmp_path, VARIANT=variant)
    # uv lists each package that it would install in a line such as " + duckdb==1.0".
    packages = set(re.findall(r"^ \+ ([\w-]+)", output, re.MULTILINE))
    assert {"duckdb", "deepspeed", "s3fs", "gcsfs", "adlfs", "aiohttp-cors"} <= packages
    assert "nextscale" not in packages  # Our extras name each other, but we are not on PyPI.
    assert "opencv-python" not in packages  # It needs libGL, which the image lacks.
    assert ("vllm" in packages) == (variant == "vllm")
