"""Tests reach their tier by measured time, and each one is run on some day."""

import ast
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tiers import SLICE_S, assign_slices

ROOT = Path(__file__).parents[1]
EXAMPLE = """
import subprocess, sys, time
import pytest

BUSY = "import time\\nwhile time.process_time() < 0.7: pass"

@pytest.fixture(scope="module")
def shared():
    subprocess.run([sys.executable, "-c", BUSY])

@pytest.mark.parametrize("case", range(20))
def test_shares_a_fixture(shared, case):
    pass

def test_is_slow():
    subprocess.run([sys.executable, "-c", BUSY])

@pytest.mark.smoke
def test_is_essential():
    subprocess.run([sys.executable, "-c", BUSY])
"""
UNFINISHED = """
import pytest

def test_is_skipped():
    pytest.skip("needs a server")

def test_fails():
    assert False
"""
NIGHTLY = "import pytest\n@pytest.mark.nightly\ndef test_long():\n    pass\n"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A folder of tests with our tiers, but without our other fixtures."""
    (tmp_path / "tests").mkdir()
    for name in ("tiers.py", "durations.py"):
        shutil.copy(ROOT / "tests" / name, tmp_path / "tests")
    (tmp_path / "tests/durations.json").write_text("{}")
    return tmp_path


def run_pytest(project: Path, *options: str) -> str:
    command = [sys.executable, "-m", "pytest", "-rp", "--disable-plugin-autoload"]
    command += ["-p", "xdist", "-p", "timeout", "-p", "tests.tiers", *options]
    return subprocess.run(command, cwd=project, capture_output=True, text=True, check=True).stdout


def passed_tests(output: str) -> set[str]:
    return set(re.findall(r"^PASSED tests/(\S+?)(?:\[|@|$)", output, re.MULTILINE))


def test_a_measured_slow_test_leaves_the_fast_tier(project: Path) -> None:
    (project / "tests/test_a.py").write_text(EXAMPLE)
    run_pytest(project, "--store-durations")
    durations = json.loads((project / "tests/durations.json").read_text())
    assert durations.keys() == {"test_a.py::test_is_slow", "test_a.py::test_is_essential"}

    selected = run_pytest(project, "-m", "integration", "--collect-only", "-q")
    assert re.findall(r"::(\w+)", selected) == ["test_is_slow"]


def test_a_skipped_or_failed_test_keeps_its_duration(project: Path) -> None:
    (project / "tests/test_a.py").write_text(UNFINISHED)
    durations = {"test_a.py::test_is_skipped": 50.0, "test_a.py::test_fails": 60.0}
    (project / "tests/durations.json").write_text(json.dumps(durations))
    with pytest.raises(subprocess.CalledProcessError) as error:
        run_pytest(project, "--store-durations")
    assert "1 failed, 1 skipped" in error.value.stdout
    assert json.loads((project / "tests/durations.json").read_text()) == durations


def test_consecutive_days_run_each_nightly_test_once_and_name_it(project: Path) -> None:
    (project / "tests/test_always.py").write_text("def test_short():\n    pass\n")
    for name in "abcd":
        (project / f"tests/test_{name}.py").write_text(NIGHTLY)
    shares = {"a": 0.6, "b": 0.3, "c": 0.6, "d": 5}
    durations = {f"test_{name}.py::test_long": share * SLICE_S for name, share in shares.items()}
    (project / "tests/durations.json").write_text(json.dumps(durations))

    first = run_pytest(project, "--nightly-slice", "20000")
    assert "nightly slice 0 (of 0 to 1): 1 of tests/test_a.py, 1 of tests/test_b.py" in first
    assert "only in `make test-nightly`: test_d.py::test_long" in first
    always = "test_always.py::test_short"
    assert passed_tests(first) == {always, "test_a.py::test_long", "test_b.py::test_long"}

    # With xdist, only the workers collect tests, and they cannot print.
    second = run_pytest(project, "--nightly-slice", "20001", "-n", "1")
    assert "nightly slice 1 (of 0 to 1): 1 of tests/test_c.py" in second
    assert passed_tests(second) == {always, "test_c.py::test_long"}


def test_two_days_run_each_slow_test_once_and_a_promise_twice(project: Path) -> None:
    tests = [f"def test_{name}():\n    pass\n" for name in "abcde"]
    text = "import pytest\n@pytest.mark.promise\n" + "".join(tests)
    (project / "tests/test_x.py").write_text(text)
    seconds = {"a": 50, "b": 20, "c": 10, "d": 10, "e": 1}
    durations = {f"test_x.py::test_{name}": case_s for name, case_s in seconds.items()}
    (project / "tests/durations.json").write_text(json.dumps(durations))

    for day, expected, num_left in (("20000", "abe", 2), ("20001", "acde", 1)):
        output = run_pytest(project, "--nightly-slice", day)
        assert passed_tests(output) == {f"test_x.py::test_{name}" for name in expected}
        assert f"day {day} leaves out {num_left} of 3" in output


@given(st.lists(st.integers(0, int(2 * SLICE_S))))
def test_no_slice_is_empty_or_too_long(seconds: list[int]) -> None:
    slices = assign_slices(seconds)
    for index in range(max(slices, default=-1) + 1):
        members = [case_s for case_s, own in zip(seconds, slices, strict=True) if own == index]
        assert members
        assert len(members) == 1 or sum(members) <= SLICE_S


def test_each_invariant_has_a_test_in_every_run() -> None:
    invariants = (ROOT / "ARCHITECTURE.md").read_text().partition("## Invariants")[2]
    promises = (ROOT / "CONTRIBUTING.md").read_text().partition("### Promises")[2]
    numbers = re.findall(r"^(\d+)\. ", invariants, re.MULTILINE)
    assert numbers == re.findall(r"^\| (\d+)\. .*\(tests/", promises, re.MULTILINE)

    for name, path in re.findall(r"\[(test_\w+)\]\((tests/\S+\.py)\)", promises):
        statements = ast.parse((ROOT / path).read_text()).body
        [test] = [node for node in statements if getattr(node, "name", "") == name]
        assert "pytest.mark.promise" in map(ast.unparse, test.decorator_list), name
        assignments = [node for node in statements if isinstance(node, ast.Assign)]
        file_marks = [node for node in assignments if ast.unparse(node).startswith("pytestmark")]
        for mark in (*test.decorator_list, *file_marks):
            assert "mark.nightly" not in ast.unparse(mark), name


def test_no_file_imports_a_test_module() -> None:
    """Shared code belongs in a helper module, and shared fixtures belong in a conftest.py."""
    patterns = (
        r"from [\w.]*\btest_\w+ import",
        r"import (?:[\w.]+, )*[\w.]*\btest_\w+",
        r"import \([\w\s,]*\btest_\w+",
        r"tests\.[\w.]*\btest_\w+",  # Subprocesses and recipes refer to modules in strings.
    )
    paths = [*(ROOT / "tests").rglob("*.py"), *(ROOT / "benchmarks").rglob("*.py")]
    imports = []
    for path in paths:
        # test_defaults.py documents how to run it by hand, which is not an import.
        text = path.read_text(encoding="utf-8").replace("python -m tests.", "")
        for pattern in patterns:
            imports += [f"{path.relative_to(ROOT)}: {match}" for match in re.findall(pattern, text)]
    assert imports == []
