"""Print why the pinned dependencies cannot be installed on this machine, or nothing if they can.

`make setup` runs this file before it writes or downloads anything. It must therefore only use the
standard library, and the syntax of Python 3.6.
"""

import importlib.util
import os
import platform
import shlex
import subprocess
import sys
import sysconfig

PYTHON_VERSION = "3.14"  # Ray and ONNX Runtime publish no wheels for later versions.
MIN_GLIBC = "2.28"
MIN_MACOS = "15.0"
WINDOWS_PROBLEM = "Windows is not supported: run `wsl --install`, and install nextscale in WSL 2"


def find_system_problem() -> str:
    """Return why the operating system or the processor is not supported, or an empty string."""
    system = platform.system()
    machine = platform.machine()
    if system.startswith(("Windows", "CYGWIN", "MSYS", "MINGW")):
        return WINDOWS_PROBLEM

    if system == "Darwin":
        if machine != "arm64":
            return (
                f"macOS on {machine} is not supported: use a Linux container, or a Python for "
                "arm64 if this Mac has Apple silicon"
            )
        version = platform.mac_ver()[0]
        if _is_older(version, MIN_MACOS):
            return f"macOS {version} is not supported: update to macOS {MIN_MACOS} or newer"
        return ""

    if system != "Linux" or machine not in ("x86_64", "aarch64"):
        return f"{system} on {machine} is not supported: use Linux on x86_64 or aarch64"
    library, version = platform.libc_ver()
    if library != "glibc" or _is_older(version, MIN_GLIBC):
        return (
            f"Linux without glibc {MIN_GLIBC} or newer is not supported: use a container with "
            "Debian or Ubuntu"
        )
    return ""


def _is_older(version: str, minimum: str) -> bool:
    return list(map(int, version.split("."))) < list(map(int, minimum.split(".")))


def find_python_problem() -> str:
    """Return why this Python cannot create the virtual environment, or an empty string."""
    version = ".".join(platform.python_version_tuple()[:2])
    if version != PYTHON_VERSION:
        return (
            f"{sys.executable} is Python {version}: install Python {PYTHON_VERSION}, and name it, "
            f"as in `make setup PYTHON=python{PYTHON_VERSION}`"
        )
    if importlib.util.find_spec("ensurepip") is None:
        return f"{sys.executable} cannot create virtual environments: {_advise_build_tools()}"
    return ""


def find_compiler_problem() -> str:
    """Return why extensions such as pdqhash cannot be compiled, or an empty string."""
    headers = sysconfig.get_path("include")
    if not os.path.exists(os.path.join(headers, "Python.h")):
        return f"Python.h is not in {headers}: {_advise_build_tools()}"

    for language, variable in (("c", "CC"), ("c++", "CXX")):
        compiler = os.environ.get(variable) or sysconfig.get_config_var(variable)
        # Finding the program is not enough, because macOS has placeholders for missing compilers.
        command = f"{compiler} -fsyntax-only -I {shlex.quote(headers)} -x {language} -"
        source = b"#include <Python.h>\n"
        result = subprocess.run(command, shell=True, input=source, capture_output=True)
        if result.returncode:
            return (
                f"the {language.upper()} compiler `{compiler}` is missing or does not work: "
                f"name another one with `export {variable}=...`, or {_advise_build_tools()}"
            )
    return ""


def _advise_build_tools() -> str:
    """Return how to install all build tools at once, so that the next attempt succeeds."""
    if platform.system() == "Darwin":
        return "run `xcode-select --install`"
    python = f"python{sysconfig.get_python_version()}"
    return f"run `sudo apt install g++ {python}-dev {python}-venv`, or your system's equivalent"


if __name__ == "__main__":
    # Python is checked first, because old versions report wrong versions of glibc and macOS.
    print(find_python_problem() or find_system_problem() or find_compiler_problem())
