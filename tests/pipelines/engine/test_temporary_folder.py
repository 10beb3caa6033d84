"""Temporary folders of killed processes are removed, and others are not."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from nextscale.pipelines.engine.temporary_folder import temporary_folder

HOLD = """
import sys, time
from nextscale.pipelines.engine.temporary_folder import temporary_folder
with temporary_folder("test") as folder:
    print(folder, flush=True)
    time.sleep(600)
"""


def test_only_folders_of_killed_processes_are_removed(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    # Clear the cached directory, so that `tempfile` reads TMPDIR again.
    monkeypatch.setattr(tempfile, "tempdir", None)
    # The child process prints the path of its temporary folder, and then sleeps.
    with subprocess.Popen(
        [sys.executable, "-c", HOLD], stdout=subprocess.PIPE, text=True
    ) as process:
        held_folder = Path(process.stdout.readline().strip())
        (held_folder / "plan.duckdb").touch()
        # Even an old folder must stay while its process is alive.
        os.utime(held_folder, (0, 0))
        with temporary_folder("test") as new_folder:
            assert held_folder.exists()
        assert not Path(new_folder).exists()
        process.kill()

    # The killed process leaves its folder behind, and the next `temporary_folder` removes it.
    assert held_folder.exists()
    with temporary_folder("test") as new_folder:
        assert [str(path) for path in tmp_path.iterdir()] == [new_folder]
