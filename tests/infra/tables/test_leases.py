"""A second process waits until the first has finished, has died, or is silent for too long."""

import os
import pickle
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest

from nextscale.infra.errors import LeaseLostError, StorageError, WorkspaceBusyError
from nextscale.infra.store import fence
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from tests.lease_race import count_holders

HOLD = """
import sys
from nextscale.infra.tables import leases
from nextscale.infra.store.storage import Storage

with leases.hold(Storage(sys.argv[1]), "scores/a/b", "spec", print):
    print("holds it", flush=True)
    sys.stdin.read()
"""


@pytest.fixture(params=["local", "s3"])
def storage(request, tmp_path):
    root = str(tmp_path) if request.param == "local" else request.getfixturevalue("s3")
    return Storage(root)


@pytest.fixture
def owner(storage):
    """Another process that holds the lease until its input ends."""
    command = [sys.executable, "-c", HOLD, storage.root]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes) as process:
        assert process.stdout.readline() == "holds it\n"
        yield process
        process.kill()


def test_a_second_process_waits_until_the_owner_releases_the_lease(storage, owner):
    messages = []

    # `hold` calls this when it has to wait. Closing the input makes the owner release the lease.
    def wait(lease):
        messages.append(str(lease))
        owner.stdin.close()

    assert leases.is_held(storage, "scores/a/b")
    with leases.hold(storage, "scores/a/b", "spec", wait):
        assert owner.wait() == 0
        assert leases.is_held(storage, "scores/a/b")
    [message] = messages
    assert f"(process {owner.pid}) since " in message
    assert not leases.is_held(storage, "scores/a/b")


def test_a_lease_shows_the_progress_of_its_owner(storage, monkeypatch):
    monkeypatch.setattr(leases, "BEAT_S", 0.01)
    # The listing must skip a lease that is still being written.
    storage.write("leases/scores-a-b/x.json.tmp-1", b"")
    # The last argument returns the progress line, which each heartbeat writes to the lease.
    with leases.hold(storage, "scores/a/b", "spec", pytest.fail, lambda: "5 of 9 rows"):
        deadline_s = time.monotonic() + 30
        while not (lease := leases.list_leases(storage)[0]).progress:
            assert time.monotonic() < deadline_s
    assert (lease.table, lease.progress) == ("scores/a/b", "5 of 9 rows")
    assert not leases.list_leases(storage)


def test_a_run_with_other_parameters_does_not_wait_for_the_lease(storage, owner):
    # The callback is called only when waiting, so `pytest.fail` asserts that there is no wait.
    with leases.hold(storage, "scores/a/b", "other", pytest.fail):
        assert owner.poll() is None


def test_the_lease_of_a_killed_owner_is_taken_over_without_waiting(storage, owner):
    owner.kill()
    owner.wait()
    assert not leases.is_held(storage, "scores/a/b")

    # The callback is called only when waiting, so `pytest.fail` asserts that there is no wait.
    with leases.hold(storage, "scores/a/b", "spec", pytest.fail):
        pass


def test_the_lease_of_a_silent_owner_on_another_host_expires(storage, monkeypatch):
    monkeypatch.setattr(leases, "EXPIRY_S", 2.0)
    lease = {
        "table": "scores/a/b",
        "user": "anna",
        "host": "elsewhere",
        "pid": 1,
        "started_unix_s": time.time(),
    }
    storage.write_json("leases/scores-a-b/spec.json", lease)
    # The lease is never renewed, so `hold` reports its owner, waits 2 s and takes it over.
    awaited_leases = []
    with leases.hold(storage, "scores/a/b", "spec", awaited_leases.append):
        assert [lease.user for lease in awaited_leases] == ["anna"]


def test_a_failed_release_of_a_lease_does_not_hide_the_original_error(tmp_path, monkeypatch):
    """With an expired token, the lease cannot be removed after the token has ended the run."""

    def fail(*_):
        raise PermissionError("expired")

    monkeypatch.setattr(Storage, "remove", fail)
    with pytest.raises(ZeroDivisionError), leases.hold(Storage(str(tmp_path)), "a", "b", print):
        raise ZeroDivisionError


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_only_one_of_many_threads_holds_a_lease_at_a_time(storage, monkeypatch, is_abandoned):
    monkeypatch.setattr(leases, "POLL_S", 0.01)
    # All threads try to take over the lease of an ended process at the same time.
    if is_abandoned:
        with subprocess.Popen(["true"]) as ended_process:
            lease = leases.Lease("t", "anna", socket.gethostname(), ended_process.pid, 0.0)
            lease = replace(lease, namespace=leases.pid_namespace())
        storage.write("leases/t/spec.json", lease.encode())
    # Each of 6 threads acquires the lease once, and is its only holder.
    assert count_holders(storage, num_rounds=1) == [1] * 6
    assert not storage.find("leases")


def test_a_takeover_spares_an_owner_that_replaces_the_silent_one_meanwhile(storage, monkeypatch):
    path = "leases/t/spec.json"
    silent = leases.Lease("t", "anna", "elsewhere", 1, time.time(), run="leases/run/hers.json")
    successor = leases.Lease("t", "ben", "elsewhere", 2, time.time())
    storage.write(path, silent.encode())

    # While the takeover waits for anna's workers, she wakes up and releases the lease to ben.
    clock = SimpleNamespace(time=time.time, sleep=lambda _: storage.write(path, successor.encode()))
    monkeypatch.setattr(leases, "time", clock)
    leases._take_over(storage, path, silent.encode())
    assert leases.list_leases(storage) == [successor]


def test_a_lost_lease_is_noticed_and_not_released(storage):
    other_lease = leases.Lease("t", "anna", "elsewhere", 1, time.time(), "her token")
    with leases.hold(storage, "t", "spec", pytest.fail) as confirm:
        confirm()
        # Another process takes the lease over.
        storage.write("leases/t/spec.json", other_lease.encode())
        with pytest.raises(StorageError, match="has lost its lease"):
            confirm()
    assert leases.list_leases(storage) == [other_lease]


def test_the_empty_lease_file_of_a_crashed_owner_is_taken_over(storage, monkeypatch):
    monkeypatch.setattr(leases, "EXPIRY_S", 0.1)
    storage.write("leases/t/spec.json", b"")
    # `pytest.fail` would be called with an owner to wait for. `confirm` raises without the lease.
    with leases.hold(storage, "t", "spec", pytest.fail) as confirm:
        confirm()


def test_runs_and_removals_exclude_each_other(storage, monkeypatch):
    monkeypatch.setattr(leases, "POLL_S", 0.01)
    # Two runs can share a workspace, but a removal is refused meanwhile.
    with leases.use_workspace(storage), leases.use_workspace(storage):
        busy = pytest.raises(WorkspaceBusyError, match="is being updated by")
        with busy, leases.lock_workspace(storage):
            pass

    # A run that starts during a removal waits for its end.
    events = []
    is_waiting = threading.Event()
    monkeypatch.setattr(leases, "_report_removal", lambda _: is_waiting.set())

    def run():
        with leases.use_workspace(storage):
            events.append("run")

    with ThreadPoolExecutor(1) as pool:
        with leases.lock_workspace(storage):
            future = pool.submit(run)
            assert is_waiting.wait(60)
            events.append("removal")
        future.result()
    assert events == ["removal", "run"]


def test_a_suspended_run_does_not_continue_after_a_removal(tmp_path):
    storage = Storage(str(tmp_path))
    with leases.use_workspace(storage) as confirm:
        [(path, *_)] = storage.find("leases")
        # The lease looks expired, as if its run had been suspended for a long time.
        os.utime(storage.path(path), (0, 0))
        with leases.lock_workspace(storage):
            pass
        with pytest.raises(StorageError, match="has lost its lease"):
            confirm()


@pytest.fixture
def quick_fences(monkeypatch):
    monkeypatch.setattr(fence, "VALID_S", 0.0)


@pytest.mark.promise
def test_a_worker_cannot_change_files_after_its_run(storage, quick_fences):
    with leases.use_workspace(storage):
        # A worker gets pickled fences, which allow changes only while the run holds its lease.
        fences = pickle.loads(pickle.dumps(fence.current_fences()))
        fence.call_fenced(fences, storage.write, "a/old", b"1")

    # After the run has ended, every kind of change is refused.
    changes = [(storage.write, "a/new", b"2"), (storage.write_quickly, "a/old", b"2")]
    changes += [(storage.create, "a/new", b"2")]
    for change in [*changes, (storage.remove, "a/old")]:
        with pytest.raises(LeaseLostError):
            fence.call_fenced(fences, *change)
    assert [path for path, *_ in storage.find()] == ["a/old"]
    assert storage.read("a/old") == b"1"


def test_taking_a_table_over_ends_the_run_of_its_silent_owner(storage, quick_fences, monkeypatch):
    # Leases expire long before their next heartbeat, so the first owner looks silent.
    monkeypatch.setattr(leases, "EXPIRY_S", 0.2)
    monkeypatch.setattr(leases, "BEAT_S", 600.0)
    with leases.use_workspace(storage), leases.hold(storage, "t", "spec", pytest.fail):
        storage.write("t/part", b"first")
        # A second run takes the table over, so the first run may no longer write.
        with leases.use_workspace(storage), leases.hold(storage, "t", "spec", lambda _: None):
            storage.write("t/part", b"second")
        with pytest.raises(LeaseLostError):
            storage.write("t/part", b"first")
    assert storage.read("t/part") == b"second"
    assert not storage.find("leases")


def test_an_outage_of_the_store_does_not_make_a_lease_expire(tmp_path, monkeypatch):
    """Our request waits for longer than a lease lasts, and is answered before the next beat."""
    storage = Storage(str(tmp_path))
    read = Storage.read
    # The second read takes 1 s, which is twice as long as the expiry time.
    delays_s = [0, 1.0, 0, 0]
    monkeypatch.setattr(leases, "EXPIRY_S", 0.5)
    monkeypatch.setattr(leases, "POLL_S", 0.01)
    storage.write("lease.json", leases.Lease("t", "anna", "elsewhere", 1, 0.0).encode())

    def read_slowly(self, path):
        if not delays_s:
            raise FileNotFoundError  # The owner has finished.
        time.sleep(delays_s.pop(0))
        return read(self, path)

    monkeypatch.setattr(Storage, "read", read_slowly)
    # None means that the owner has released the lease, and that it has not expired.
    assert leases._wait_for_owner(storage, "lease.json", lambda _: None) is None
