"""The wheel works in an empty environment. Texts need no PyTorch, and queries no Ray."""

import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from nextscale.infra.cluster import PACKAGES

ROOT = Path(__file__).parents[1]
UV = (sys.executable, "-m", "uv")  # It installs Ray in seconds, where pip needs a minute.
RECIPE = """
media: text
dataset: texts
workspace: workspace
sources: [{name: a, kind: jsonl, path: texts}]
duplicates: {near_text: {}}
decide: {rules: [{name: copy, keep: NOT near_text_duplicate}]}
"""
QUERY = """
import nextscale
recipe = nextscale.load_recipe("texts.yaml")
print(nextscale.connect(recipe).sql("SELECT * FROM results WHERE status = 'kept'").df().shape[0])
"""


def run(*command, cwd=None, status=0):
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    process = subprocess.run(command, cwd=cwd, env=variables, capture_output=True, text=True)
    assert process.returncode == status, process.stdout + process.stderr
    return process.stdout + process.stderr


@pytest.fixture
def wheel(tmp_path):
    """A wheel that is built from a copy, because setuptools writes into the project."""
    outputs = shutil.ignore_patterns(".*", "workspace", "build", "*.egg-info")

    def ignore(folder, names):
        return outputs(folder, names) if Path(folder) == ROOT else ()

    shutil.copytree(ROOT, tmp_path / "project", ignore=ignore)
    run(*UV, "build", "project", "--wheel", "--out-dir=.", "--python", sys.executable, cwd=tmp_path)
    [path] = tmp_path.glob("nextscale-*.whl")
    return path


@pytest.mark.integration
def test_the_wheel_is_complete_and_works_with_only_some_extras(wheel, tmp_path):
    # The wheel contains every file of the packages, and nothing else.
    with zipfile.ZipFile(wheel) as archive:
        names = {name for name in archive.namelist() if ".dist-info/" not in name}
    files = (path for package in PACKAGES for path in (ROOT / package).rglob("*") if path.is_file())
    expected = {str(path.relative_to(ROOT)) for path in files if "__pycache__" not in path.parts}
    expected |= {"__init__.py", "__init__.pyi", "__main__.py", "py.typed"}
    assert names == {f"nextscale/{name}" for name in expected}

    # Create an empty environment, and three texts of which two are equal.
    folder = tmp_path / "elsewhere"
    programs = tmp_path / "venv/bin"
    (folder / "texts").mkdir(parents=True)
    (folder / "texts.yaml").write_text(RECIPE)
    texts = ["The boats came home with the tide."] * 2 + ["The harbour smelled of salt and tar."]
    (folder / "texts/a.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")

    def pip(*arguments):
        return run(*UV, "pip", *arguments, "--python", programs / "python", cwd=folder)

    def install(extras):
        pip("install", f"{wheel}[{extras}]", "--constraint", ROOT / "constraints.txt")

    def nextscale(*arguments, status=0):
        return run(programs / "nextscale", *arguments, cwd=folder, status=status)

    # Texts can be curated without PyTorch.
    install("curate,text")
    assert "torch" not in pip("list")
    assert re.search("2 of 3 .*kept", nextscale("curate", "texts.yaml"))
    # The demo needs models, so it fails and names the extras to install.
    assert "nextscale[models,semantic]" in nextscale("curate", "demo", status=2)

    # What remains is the extra `query`, and py3langid, whose version `status` compares.
    heavy_packages = "ray pillow pillow-heif simplejpeg opencv-python-headless jinja2 ftfy numba"
    pip("uninstall", *heavy_packages.split())
    install("query")
    assert "ray" not in pip("list").split()
    # `QUERY` prints the number of kept samples.
    assert run(programs / "python", "-c", QUERY, cwd=folder) == "2\n"
    assert "rejected copy" in nextscale("stats", "texts.yaml")
    assert "missing" not in nextscale("status", "texts.yaml")
    assert "duplicates" in nextscale("sql", "SHOW TABLES", "-w", "texts.yaml")
