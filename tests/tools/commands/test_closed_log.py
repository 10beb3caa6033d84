"""The exit status of a command does not depend on whether somebody reads its output."""

import errno
import os
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from tests.pipelines.projects import command, save_image, save_recipe, select

NEXTSCALE = [sys.executable, "-m", "nextscale"]


@pytest.fixture
def recipe(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed in range(3):
        save_image(f"photos/{seed}.png", seed, 64, f"A pattern with the number {seed}.")
    return save_recipe("photos", documents={"level": 64})


def run_without_reader(*arguments, log="pipe", is_buffered=False):
    """Return the exit status of a command whose stdout and stderr nobody reads."""
    words = [*NEXTSCALE, *arguments]
    if log == "none":
        words = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *words]
    reader, writer = [end.detach() for end in socket.socketpair()] if log == "socket" else os.pipe()
    os.close(reader)
    variables = os.environ | {"PYTHONUNBUFFERED": "" if is_buffered else "1"}
    with open(writer, "wb") as file:
        return subprocess.run(words, stdout=file, stderr=file, env=variables).returncode


@pytest.mark.parametrize("log", ["pipe", "none"])
@pytest.mark.promise
def test_a_run_finishes_without_its_log(recipe, log):
    assert run_without_reader("curate", recipe, "--num-cpus", "1", log=log) == 0
    assert select("SELECT count(*) FROM documents") == [3]


def test_a_takedown_finishes_without_its_log(recipe):
    command("curate", recipe)
    Path("ids.txt").write_text("0.png")
    assert run_without_reader("forget", recipe, "--ids", "ids.txt", log="socket") == 0
    assert select("SELECT count(*) FROM documents") == [2]


@pytest.mark.parametrize("is_buffered", [False, True])
def test_a_mistake_keeps_its_status_without_the_log(is_buffered):
    assert run_without_reader("no-such-command", is_buffered=is_buffered) == 2


def test_another_broken_pipe_is_a_failure(recipe, monkeypatch):
    error = BrokenPipeError(errno.EPIPE, "Broken pipe")
    monkeypatch.setattr(Storage, "write_part", Mock(side_effect=error))
    assert "Broken pipe" in command("curate", recipe, status=2)


@pytest.mark.parametrize("format_", ["csv", "json"])
def test_an_endless_query_ends_quietly_with_its_reader(recipe, format_):
    command("curate", recipe)
    words = [*NEXTSCALE, "sql", recipe, "FROM range(1_000_000_000_000)", "--format", format_]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert b"range" in process.stdout.readline()
        process.stdout.close()
        assert b"pipe" not in process.stderr.read()
    assert process.returncode == 0


def test_watching_a_run_ends_with_its_reader(recipe):
    with leases.use_workspace(Storage("workspace")):
        assert run_without_reader("status", recipe, "--watch") == 0
