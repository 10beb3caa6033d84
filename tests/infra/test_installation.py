"""Advice on installation works without PyPI, and Windows is refused in one line."""

import json
import subprocess
import sys

import pytest

from nextscale.infra.installation import PACKAGE_FOLDER, install_command

AS_WINDOWS = """
import platform, sys
platform.system = lambda: "Windows"
sys.modules.update(fcntl=None, resource=None)

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.tools.commands.cli import main
try:
    nextscale.init("images", ".")
except ConfigError as error:
    print(error)
sys.exit(main(["init", "images", "."]))
"""


def test_windows_is_refused_in_one_line_by_commands_and_by_the_python_api(tmp_path):
    # The script imitates Windows. It prints the API's error to stdout, and then runs a command.
    command = [sys.executable, "-c", AS_WINDOWS]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 2, result.stderr
    for output in (result.stdout, result.stderr):
        [line] = output.splitlines()
        assert "Windows is not supported: run `wsl --install`" in line
    assert not list(tmp_path.iterdir())


@pytest.mark.integration
def test_the_install_command_works_in_any_folder_without_an_active_environment(tmp_path):
    # With these options, pip only prints a JSON report of what it would install.
    options = "--dry-run --no-index --no-build-isolation --no-deps --quiet --report -"
    command = f"PATH=/bin {install_command('video', 'text')} {options}"
    report = json.loads(subprocess.check_output(command, shell=True, cwd=tmp_path))
    [package] = report["install"]
    assert package["download_info"]["url"] == PACKAGE_FOLDER.as_uri()
    assert set(package["requested_extras"]) == {"text", "video"}
