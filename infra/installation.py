"""Advice on how to install nextscale and its extras. This module needs no other package."""

import platform
import shlex
import sys
from pathlib import Path

from nextscale.infra.errors import ConfigError
from nextscale.infra.system_check import WINDOWS_PROBLEM

PACKAGE_FOLDER = Path(__file__).parents[1]


def install_command(*extras: str) -> str:
    """Return the shell command that adds extras to the environment of this process.

    nextscale is not on PyPI, so only the pip of an environment that contains it can use its name.
    """
    names = ",".join(extras)
    is_clone = (PACKAGE_FOLDER / "pyproject.toml").exists()
    target = ["-e", f"{PACKAGE_FOLDER}[{names}]"] if is_clone else [f"nextscale[{names}]"]
    if is_clone and "vllm" in extras:  # It replaces PyTorch and others by older versions.
        target += ["--constraint", str(PACKAGE_FOLDER / "constraints-vllm.txt")]
    return shlex.join([sys.executable, "-m", "pip", "install", *target])


def reject_windows() -> None:
    """Raise ConfigError on Windows, where pip installs nextscale, but `fcntl` is missing."""
    if platform.system() == "Windows":
        raise ConfigError(WINDOWS_PROBLEM)
