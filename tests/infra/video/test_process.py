"""The child process is killed if it hangs, and replaced if it crashes or needs much memory."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.networks.memory import peak_memory_bytes
from nextscale.infra.video.process import MAX_RESIDENT, VideoProcess, worker_process
from tests.infra.video.child_tasks import (
    double,
    hang_in_c,
    hang_in_python,
    leave,
    null_pointer,
    own_bug,
    pid,
    refuse,
    segfault,
    take,
    talk,
)


@pytest.fixture(scope="module")
def process() -> Iterator[VideoProcess]:
    with VideoProcess() as video_process:
        yield video_process


def test_large_results_are_returned_and_printed_output_does_not_disturb_them(
    process: VideoProcess,
) -> None:
    pixels = np.random.default_rng(0).integers(0, 100, (4_000_000,), np.uint8)
    assert (process.call(double, pixels) == pixels * 2).all()

    # `talk` writes to stdout before it returns its answer.
    assert process.call(talk) == "an answer"


def test_one_child_serves_many_calls(process: VideoProcess) -> None:
    child_pid = process.call(pid)
    assert child_pid != os.getpid()
    assert process.call(pid) == child_pid
    assert worker_process() is worker_process()


@pytest.mark.parametrize("hang", [hang_in_python, hang_in_c])
def test_a_hanging_function_is_killed(process: VideoProcess, hang: object) -> None:
    old_pid = process.call(pid)
    with pytest.raises(DecodeError, match="not finished within") as caught:
        process.call(hang, limit_s=0.3)  # type: ignore[arg-type]
    assert caught.value.type == "timeout"
    assert has_ended(old_pid)
    assert process.call(pid) != old_pid


@pytest.mark.parametrize(
    ("crash", "message"), [(segfault, "SIGSEGV"), (null_pointer, "SIGSEGV"), (leave, "status 3")]
)
def test_a_crash_is_a_decode_error(process: VideoProcess, crash: object, message: str) -> None:
    with pytest.raises(DecodeError, match=message) as caught:
        process.call(crash)  # type: ignore[arg-type]
    assert caught.value.type == "decoder_crashed"

    # The next call works, and again runs in a child process.
    assert process.call(pid) != os.getpid()


def test_errors_are_raised_unchanged(process: VideoProcess) -> None:
    child = process.call(pid)
    with pytest.raises(DecodeError, match="it is broken") as caught:
        process.call(refuse)
    assert caught.value.type == "corrupt"
    with pytest.raises(KeyError, match="a bug of ours"):
        process.call(own_bug)

    # The errors have not ended the child process.
    assert process.call(pid) == child


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits the address space")
def test_a_huge_allocation_is_an_out_of_memory_error(process: VideoProcess) -> None:
    with pytest.raises(DecodeError) as caught:
        # `take` tries to allocate this many bytes, which is 1 TiB.
        process.call(take, 1 << 40)
    assert caught.value.type == "out_of_memory"


def test_a_child_that_has_used_too_much_memory_is_replaced(process: VideoProcess) -> None:
    child = process.call(pid)
    # `take` fills this many bytes. A quarter of the limit does not cause a replacement.
    process.call(take, MAX_RESIDENT // 4)
    assert process.call(pid) == child
    process.call(take, MAX_RESIDENT)
    assert process.call(pid) != child, "a child that has grown is not replaced"


def test_memory_of_the_parent_is_not_counted(process: VideoProcess) -> None:
    # The parent exceeds the limit, but its child must not be replaced between two calls.
    ballast = np.ones(MAX_RESIDENT + (64 << 20), np.uint8)
    with VideoProcess() as new_process:
        assert new_process.call(pid) == new_process.call(pid)
    del ballast


@pytest.mark.parametrize("task", ["pid", "hang_in_c"])
def test_the_child_dies_with_its_parent(tmp_path: Path, task: str) -> None:
    """The parent is killed without a chance to clean up, while its child is idle or hangs."""
    pid_file = tmp_path / "child"
    code = (
        "import pathlib, sys, time\n"
        f"sys.path[:0] = {sys.path!r}\n"
        "from nextscale.infra.video.process import VideoProcess\n"
        "from tests.infra.video import child_tasks\n"
        "process = VideoProcess()\n"
        f"pathlib.Path({str(pid_file)!r}).write_text(str(process.call(child_tasks.pid)))\n"
        f"process.call(child_tasks.{task})\n"
        "time.sleep(3600)\n"
    )
    parent = subprocess.Popen([sys.executable, "-c", code])
    try:
        wait_for(lambda: pid_file.exists() and pid_file.read_text().isdigit())
        time.sleep(0.2)
        children = [child.pid for child in psutil.Process(parent.pid).children()]
    finally:
        parent.kill()
        parent.wait()
    assert int(pid_file.read_text()) in children
    wait_for(lambda: all(map(has_ended, children)))


WITHOUT_LINUX = """
import builtins, ctypes, io, os, resource

def hide_proc(function):
    def call(path, *args, **options):
        return function("/missing" if str(path).startswith("/proc/") else path, *args, **options)
    return call

def refuse_address_limit(kind, limits):
    if kind == resource.RLIMIT_AS:
        raise ValueError("current limit exceeds maximum limit")

builtins.open = hide_proc(builtins.open)
io.open = hide_proc(io.open)
os.stat = hide_proc(os.stat)
resource.setrlimit = refuse_address_limit
ctypes.CDLL.prctl = None
"""


def test_the_child_needs_no_features_of_linux(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This imitates macOS, which has no `prctl`, no /proc, and no limit on the address space."""
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LINUX)
    monkeypatch.syspath_prepend(tmp_path)
    with VideoProcess() as process:
        assert not process.call(os.path.exists, "/proc/self")

        # Without /proc, the peak memory is still plausible: above 10 MB and below the total memory.
        assert 10e6 < process.call(peak_memory_bytes) < psutil.virtual_memory().total


def test_closing_kills_the_child() -> None:
    with VideoProcess() as video_process:
        child = video_process.call(pid)
        # The watchdog process leads the child's process group, so its pid is the group's id.
        watchdog = os.getpgid(child)
        assert not has_ended(child)
    assert has_ended(child)
    assert has_ended(watchdog)
    # A closed process can be used again, and closing it twice is harmless.
    assert video_process.call(pid) != child
    video_process.close()
    video_process.close()


def test_garbage_collection_kills_the_child() -> None:
    video_process = VideoProcess()
    child = video_process.call(pid)
    del video_process
    wait_for(lambda: has_ended(child))


def has_ended(process_id: int) -> bool:
    try:
        return psutil.Process(process_id).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def wait_for(condition: object) -> None:
    until = time.monotonic() + 180
    while not condition():  # type: ignore[operator]
        assert time.monotonic() < until
        time.sleep(0.02)
