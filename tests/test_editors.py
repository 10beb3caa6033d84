"""After `make setup`, editors find the package. VS Code's Pylance is built on Pyright."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
USER_SCRIPT = """
import nextscale

reveal_type(nextscale.open("photos.yaml"))
nextscale.open_packs()
"""

pytestmark = pytest.mark.integration


def run_pyright(folder: Path, *files: str) -> list[str]:
    """Return Pyright's messages about the files, with ``folder`` as the editor's project."""
    command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable]
    process = subprocess.run([*command, *files], cwd=folder, capture_output=True, text=True)
    report = json.loads(process.stdout)
    assert report["summary"]["filesAnalyzed"] == len(files)
    return [diagnostic["message"] for diagnostic in report["generalDiagnostics"]]


def test_imports_resolve_in_the_repository() -> None:
    assert run_pyright(ROOT, "pipelines/run.py", "tests/packing/test_index.py") == []


def test_a_script_in_another_folder_gets_types_and_signatures(tmp_path: Path) -> None:
    # The script reveals the type of `nextscale.open(...)`, and calls `open_packs` without
    # arguments.
    (tmp_path / "script.py").write_text(USER_SCRIPT)
    revealed_type, missing_argument = run_pyright(tmp_path, "script.py")
    assert revealed_type.endswith('is "Dataset"')
    assert missing_argument.startswith("Argument missing for parameter")


def test_modules_run_from_the_checkout_and_not_from_the_link(tmp_path: Path) -> None:
    code = "import nextscale.infra.errors as module; print(module.__file__)"
    output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True)
    assert Path(output.strip()) == ROOT.resolve() / "infra/errors.py"
