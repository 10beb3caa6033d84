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

from tests.durations import list_test_names, load_durations
from tests.tiers import BUDGETS_S, SLICE_S, assign_slices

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
    write_durations(tmp_path)
    return tmp_path


def write_durations(project: Path, **tiers: dict[str, float]) -> None:
    durations = {tier: {} for tier in BUDGETS_S} | tiers
    (project / "tests/durations.json").write_text(json.dumps(durations))


def read_durations(project: Path) -> dict[str, dict[str, float]]:
    return json.loads((project / "tests/durations.json").read_text())


def run_pytest(project: Path, *options: str) -> str:
    command = [sys.executable, "-m", "pytest", "-rp", "--disable-plugin-autoload"]
    command += ["-p", "xdist", "-p", "timeout", "-p", "tests.tiers", *options]
    return subprocess.run(command, cwd=project, capture_output=True, text=True, check=True).stdout


def passed_tests(output: str) -> set[str]:
    return set(re.findall(r"^PASSED tests/(\S+?)(?:\[|@|$)", output, re.MULTILINE))


def test_a_measured_test_gets_its_tier_and_an_unfinished_one_keeps_it(project: Path) -> None:
    (project / "tests/test_a.py").write_text(EXAMPLE + UNFINISHED)
    unfinished = {"test_a.py::test_is_skipped": 50.0, "test_a.py::test_fails": 60.0}
    outdated = {"test_a.py::test_shares_a_fixture": 70.0, "test_a.py::test_is_gone": 80.0}
    write_durations(project, integration=unfinished | outdated)
    with pytest.raises(subprocess.CalledProcessError) as error:
        run_pytest(project, "--store-durations")
    assert "1 failed, 22 passed, 1 skipped" in error.value.stdout

    durations = read_durations(project)
    quick = durations["quick"]
    assert quick.keys() == {"test_a.py::test_shares_a_fixture", "test_a.py::test_is_essential"}
    assert min(quick.values()) >= 0.6  # The time of all cases together includes their fixture.
    assert durations["integration"].pop("test_a.py::test_is_slow") >= 0.6
    assert durations["integration"] == unfinished

    selected = run_pytest(project, "-m", "integration", "--collect-only", "-q")
    assert re.findall(r"::(\w+)", selected) == ["test_is_slow", "test_is_skipped", "test_fails"]


def test_each_day_runs_all_other_tests_and_names_its_nightly_ones(project: Path) -> None:
    (project / "tests/test_always.py").write_text("def test_slow():\n    pass\n")
    for name in "abc":
        (project / f"tests/test_{name}.py").write_text(NIGHTLY)
    shares = {"a": 0.6, "b": 0.3, "c": 5}
    nightly = {f"test_{name}.py::test_long": share * SLICE_S for name, share in shares.items()}
    always = "test_always.py::test_slow"
    write_durations(project, nightly=nightly, integration={always: SLICE_S})

    first = run_pytest(project, "--nightly-slice", "20000")
    assert "nightly slice 0 (of 0 to 1): 1 of tests/test_a.py, 1 of tests/test_b.py" in first
    assert passed_tests(first) == {always, "test_a.py::test_long", "test_b.py::test_long"}

    # With xdist, only the workers collect tests, and they cannot print.
    second = run_pytest(project, "--nightly-slice", "20001", "-n", "1")
    assert "nightly slice 1 (of 0 to 1): 1 of tests/test_c.py" in second
    assert passed_tests(second) == {always, "test_c.py::test_long"}


@pytest.mark.parametrize("tier", BUDGETS_S)
def test_the_stored_durations_fit_the_budget_of_their_tier(tier: str) -> None:
    total_s = sum(load_durations()[tier].values())
    assert total_s <= BUDGETS_S[tier], f"Make a test of the tier `{tier}` cheaper."


def test_each_stored_duration_has_a_test() -> None:
    stored_names = {name for entries in load_durations().values() for name in entries}
    assert not stored_names - list_test_names(), "Run these files with --store-durations."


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
