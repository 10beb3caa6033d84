"""The pins resolve on all supported systems, and `make setup` refuses the others in one line."""

import ast
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from nextscale.infra import system_check
from nextscale.infra.system_check import MIN_GLIBC, MIN_MACOS, PYTHON_VERSION

ROOT = Path(__file__).parents[2]
MANYLINUX = f"manylinux_{MIN_GLIBC.replace('.', '_')}"
PLATFORMS = (f"x86_64-{MANYLINUX}", f"aarch64-{MANYLINUX}", "aarch64-apple-darwin")


def resolve_pins(target: str) -> subprocess.CompletedProcess[str]:
    """Resolve what `make setup` installs. All but two packages must have a wheel."""
    arguments = (
        "pip compile pyproject.toml --extra all --extra dev --extra docs -c constraints.txt "
        "--only-binary :all: --no-binary deepspeed --no-binary pdqhash "
        # Some packages exclude early patch releases of Python, so this uses the first.
        f"--python-version {PYTHON_VERSION}.0 --python-platform {target}"
    )
    command = [sys.executable, "-m", "uv", *arguments.split(), "--python", sys.executable]
    variables = os.environ | {"MACOSX_DEPLOYMENT_TARGET": MIN_MACOS}
    return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True)


@pytest.mark.integration
@pytest.mark.parametrize("target", PLATFORMS)
def test_the_pins_resolve_for_every_supported_platform(target):
    result = resolve_pins(target)
    assert result.returncode == 0, result.stderr


@pytest.mark.nightly
@pytest.mark.parametrize("target", ["x86_64-apple-darwin", "x86_64-unknown-linux-musl"])
def test_the_pins_do_not_resolve_on_refused_systems(target):
    assert "No solution" in resolve_pins(target).stderr


@pytest.mark.parametrize(
    ("system", "machine", "version", "fix"),
    [
        ("Linux", "x86_64", "2.28", ""),
        ("Linux", "aarch64", "2.41", ""),
        ("Darwin", "arm64", "15.0", ""),
        ("Darwin", "arm64", "26.1.2", ""),
        ("Darwin", "arm64", "14.7.1", "update to macOS 15"),
        ("Darwin", "x86_64", "15.1", "use a Linux container"),
        ("Linux", "x86_64", "2.17", "use a container"),
        ("Linux", "x86_64", "", "use a container"),
        ("Linux", "ppc64le", "2.36", "use Linux on x86_64"),
        ("FreeBSD", "amd64", "", "use Linux"),
        ("Windows", "AMD64", "", "wsl --install"),
        ("MSYS_NT-10.0", "x86_64", "", "wsl --install"),
    ],
)
def test_only_unsupported_systems_are_refused_and_each_gets_a_fix(
    monkeypatch, system, machine, version, fix
):
    """`version` is the version of glibc or macOS. An empty `fix` marks a supported system."""
    monkeypatch.setattr(platform, "system", lambda: system)
    monkeypatch.setattr(platform, "machine", lambda: machine)
    monkeypatch.setattr(platform, "mac_ver", lambda: (version, (), machine))
    monkeypatch.setattr(platform, "libc_ver", lambda: ("glibc" if version else "", version))
    problem = system_check.find_system_problem()
    assert bool(problem) == bool(fix)
    assert fix in problem


@pytest.mark.parametrize("minor", ["9", "13", "15"])
def test_other_versions_of_python_are_refused(monkeypatch, minor):
    monkeypatch.setattr(platform, "python_version_tuple", lambda: ("3", minor, "0"))
    assert f"is Python 3.{minor}: install Python 3.14" in system_check.find_python_problem()


def test_old_versions_of_python_can_parse_the_check():
    ast.parse(Path(system_check.__file__).read_text(), feature_version=(3, 6))


def test_this_machine_is_accepted():
    # The script prints an empty line if it finds no problem.
    assert subprocess.check_output([sys.executable, "-I", system_check.__file__]) == b"\n"


@pytest.mark.parametrize(
    ("target", "setting", "expected"),
    [
        ("setup", {"CXX": "no-compiler"}, "C++ compiler `no-compiler` is missing"),
        ("demo", {"CC": "false"}, "C compiler `false` is missing or does not work"),
        ("test", {"PYTHON": "no-python"}, "no-python is missing"),
    ],
)
def test_make_reports_a_missing_tool_in_one_line_and_writes_nothing(
    tmp_path, target, setting, expected
):
    (tmp_path / "infra").mkdir()
    for name in ("Makefile", ".python-version", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path / name)
    shutil.copy(system_check.__file__, tmp_path / "infra")
    files = set(tmp_path.rglob("*"))
    variables = {"PATH": os.environ["PATH"], "PYTHON": sys.executable} | setting
    result = subprocess.run(
        ["make", target], cwd=tmp_path, env=variables, capture_output=True, text=True
    )
    [line] = (result.stdout + result.stderr).splitlines()
    assert result.returncode == 2
    assert expected in line
    assert set(tmp_path.rglob("*")) == files


@pytest.mark.parametrize("name", ["README.md", "docs/index.md", "docs/installation.md", "Makefile"])
def test_the_supported_version_is_documented(name):
    assert f"Python {PYTHON_VERSION}" in (ROOT / name).read_text()


def test_make_and_the_image_use_the_supported_version():
    assert (ROOT / ".python-version").read_text().strip() == PYTHON_VERSION
    assert f"FROM python:{PYTHON_VERSION}-slim\n" in (ROOT / "infra/deploy/Dockerfile").read_text()
