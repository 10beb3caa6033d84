"""Runs on a real S3 server that fails, refuses requests, or ignores conditions."""

import errno
import gc
import gzip
import os
import random
import subprocess
import sys
import threading
import time
import zipfile

import pytest

from nextscale.infra.errors import StoreUnavailableError
from nextscale.infra.store.providers import S3
from nextscale.infra.store.s3 import S3Client
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.sources.compressed import SourceStorage
from tests.clusters.runs import Command, contents, count_rows, run_in_process, write_recipe
from tests.clusters.servers import require_root, wait_until
from tests.clusters.store import PASSING, new_bucket
from tests.lease_race import count_holders, owners_after_a_repeated_release

pytestmark = pytest.mark.integration

# The recipe has 12 images, so `count_rows` returns (12, 0) if no row has failed.
# `finish(2)` expects the exit status 2, and returns the last line of the output.
# Most runs with faults have their own process, because its output shows the errors of all threads.


@pytest.fixture
def curate(tmp_path, bucket, proxy):
    write_recipe(tmp_path, bucket)
    return lambda options="", **variables: Command(
        tmp_path, f"curate recipe.yaml {options}", **proxy.variables, **variables
    )


@pytest.fixture
def behind_proxy(bucket, proxy):
    client = S3Client(endpoint_url=proxy.variables["AWS_ENDPOINT_URL"], use_listings_cache=False)
    return bucket.with_client(client)


def outage_in_a_query(duration_s):
    """Return a rule whose outage begins when DuckDB reads the scores for the decisions."""
    times = {}

    def rule(method, path):
        if method == "PUT" and "/leases/decisions-" in path:
            times.setdefault("deciding", time.monotonic())
        if "deciding" in times and "/scores/" in path and path.endswith(".pq"):
            times.setdefault("end", time.monotonic() + duration_s)
        return "SlowDown" if time.monotonic() < times.get("end", 0) else None

    return rule


def refuse_files(suffix, code):
    """Return a rule that answers the requests for all paths with this suffix with an error code."""
    return lambda _, path: code if path.endswith(suffix) else None


@pytest.mark.nightly
def test_duckdb_waits_for_an_outage_of_55_s(curate, proxy, workspace):
    proxy.rule = outage_in_a_query(55)
    curate().finish()
    assert proxy.counts["SlowDown"] > 10

    # All 12 images have become documents, and no row has failed.
    assert count_rows(workspace) == (12, 0)


def test_an_outage_does_not_count_towards_the_time_limit_of_a_decoder(bucket, proxy, monkeypatch):
    bucket.write("clip.mp4", b"frames")
    monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.variables["AWS_ENDPOINT_URL"])
    with VideoProcess() as process:
        # The first call imports the S3 client in the child process.
        process.call(bucket.read, "clip.mp4")
        # The outage lasts 12 s, which is longer than the limit of 10 s.
        end_s = time.monotonic() + 12
        proxy.rule = lambda *_: "SlowDown" if time.monotonic() < end_s else None
        assert process.call(bucket.read, "clip.mp4", limit_s=10) == b"frames"
    assert proxy.counts["SlowDown"]


@pytest.mark.nightly
def test_a_long_outage_stops_the_run_and_the_next_run_finishes_it(
    curate, proxy, workspace, tmp_path
):
    # The outage lasts 10,000 s, but the run waits for only 3 s and then exits with status 2.
    proxy.rule = outage_in_a_query(10_000)
    last_line = curate(NEXTSCALE_STORE_WAIT_S="3").finish(2)
    assert " 3 s (503" in last_line
    assert S3.address in last_line

    # After the outage, all 12 images become documents and no row fails.
    run_in_process(tmp_path, "curate recipe.yaml")
    assert count_rows(workspace) == (12, 0)
    assert not workspace.find("leases")


@pytest.mark.nightly
def test_faults_in_a_tenth_of_the_requests_do_not_change_the_tables(
    curate, proxy, workspace, bucket, tmp_path
):
    run_in_process(tmp_path, f"curate recipe.yaml workspace={bucket.path('undisturbed')}")
    # `PASSING` lists transient faults, such as throttling and reset connections.
    rng = random.Random(0)
    proxy.rule = lambda *_: rng.choice(PASSING) if rng.random() < 0.1 else None
    curate().finish()
    assert all(proxy.counts[fault] for fault in PASSING)
    assert contents(workspace) == contents(Storage(bucket.path("undisturbed")))
    assert not workspace.find("leases")


@pytest.mark.nightly
def test_refusing_all_files_stops_the_run_instead_of_failing_its_rows(
    curate, proxy, workspace, tmp_path
):
    # The store refuses all files with a suffix, so each run exits with status 2.
    # The captions come first, because they are not read again once the index is complete.
    for suffix, code, fix in (
        (".txt", "AccessDenied", "policy"),
        (".jpg", "AccessDenied", "policy"),
        (".jpg", "ExpiredToken", "renew"),
    ):
        proxy.rule = refuse_files(suffix, code)
        last_line = curate().finish(2)
        assert S3.credentials in last_line
        assert fix in last_line

    # With access restored, all 12 images become documents and no row fails.
    run_in_process(tmp_path, "curate recipe.yaml")
    assert count_rows(workspace) == (12, 0)


@pytest.mark.nightly
def test_a_forbidden_source_stops_the_run_even_if_the_workspace_is_readable(
    curate, proxy, bucket, tmp_path
):
    workspace = new_bucket()
    is_scoring = threading.Event()

    # The source's bucket is forbidden from the moment at which the run takes a lease for scores.
    def rule(_, path):
        if "/leases/scores-" in path:
            is_scoring.set()
        is_source = path.startswith(bucket.root.removeprefix("s3:/"))
        return "AccessDenied" if is_scoring.is_set() and is_source else None

    proxy.rule = rule
    last_line = curate(f"workspace={workspace.root}").finish(2)
    assert bucket.path("source") in last_line
    assert "policy" in last_line

    # With access restored, all 12 images become documents and no row fails.
    run_in_process(tmp_path, f"curate recipe.yaml workspace={workspace.root}")
    assert count_rows(workspace) == (12, 0)


def test_a_file_alone_in_its_folder_fails_only_its_row_if_its_type_was_readable(
    behind_proxy, proxy
):
    for path in ("all/rows.jsonl", "1/photo.jpg", "2/photo.jpg"):
        behind_proxy.write(path, b"1")
    behind_proxy.read("1/photo.jpg")
    proxy.rule = lambda _, path: "AccessDenied" if path.endswith(("jsonl", "2/photo.jpg")) else None
    # No other JSONL file shows that the store is still readable.
    with pytest.raises(StoreUnavailableError):
        behind_proxy.read("all/rows.jsonl")
    # Another JPEG was readable, so only the row of this file fails.
    with pytest.raises(PermissionError):
        behind_proxy.read("2/photo.jpg")


@pytest.mark.parametrize(
    ("code", "error"), [("ExpiredToken", StoreUnavailableError), ("AccessDenied", PermissionError)]
)
def test_a_refused_archive_is_not_reported_as_damaged(behind_proxy, proxy, code, error):
    with behind_proxy.writing("a.zip") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("a.txt", "text")
    behind_proxy.write("a.jsonl.gz", gzip.compress(b"{}"))
    behind_proxy.write("README", b"a readable neighbour")
    source = SourceStorage(behind_proxy.root)
    # The source must use the client that sends its requests through the proxy.
    vars(source)["fs"] = behind_proxy.fs
    proxy.rule = lambda m, path: code if m == "GET" and path.endswith((".zip", ".gz")) else None
    with pytest.raises(error):
        source.members("a.zip")
    with pytest.raises(error):
        source.read("a.jsonl.gz")


@pytest.mark.nightly
def test_ten_temporary_refusals_do_not_fail_any_row(bucket, proxy, workspace, tmp_path):
    write_recipe(tmp_path, bucket)
    answers = iter(["AccessDenied"] * 10)
    proxy.rule = lambda _, path: next(answers, None) if path.endswith(".jpg") else None
    run_in_process(tmp_path, "curate recipe.yaml", **proxy.variables)
    assert proxy.counts["AccessDenied"] == 10
    # All 12 images have become documents, and no row has failed.
    assert count_rows(workspace) == (12, 0)


def test_a_single_forbidden_file_is_a_failed_row(bucket, proxy, workspace, tmp_path):
    write_recipe(tmp_path, bucket)
    proxy.rule = refuse_files("photo0003.jpg", "AccessDenied")
    run_in_process(tmp_path, "curate recipe.yaml", **proxy.variables)
    # The other 11 of the 12 images have become documents.
    assert count_rows(workspace)[0] == 11


def test_a_store_that_ignores_conditional_writes_is_refused(bucket, proxy, workspace, tmp_path):
    write_recipe(tmp_path, bucket)
    # The proxy turns each conditional write into a plain one, so the run exits with status 2.
    proxy.rule = lambda method, _: "unconditional" if method == "PUT" else None
    assert "If-None-Match" in run_in_process(tmp_path, "curate recipe.yaml", 2, **proxy.variables)
    assert not workspace.find()


@pytest.mark.parametrize(
    "fault", ["InternalError", pytest.param("reset", marks=pytest.mark.nightly)]
)
def test_a_failing_store_does_not_look_empty(behind_proxy, proxy, monkeypatch, fault):
    monkeypatch.setenv("NEXTSCALE_STORE_WAIT_S", "1")
    behind_proxy.write("a/b", b"1")
    proxy.rule = lambda *_: fault
    for operation in (
        behind_proxy.exists,
        behind_proxy.is_file,
        behind_proxy.names,
        behind_proxy.find,
    ):
        with pytest.raises(StoreUnavailableError):
            operation("a/b")
    with pytest.raises(StoreUnavailableError):
        behind_proxy.find("a", is_deep=False)


def test_an_emptied_folder_is_not_a_file(bucket):
    bucket.write("a/b/c", b"1")
    bucket.remove("a/b/c")
    assert bucket.find("a") == bucket.find() == []


def test_a_large_file_is_read_completely_despite_truncated_responses(
    behind_proxy, proxy, monkeypatch
):
    # The file is one byte larger than a block of the S3 client, which has 50 MiB by default.
    monkeypatch.setattr(behind_proxy.fs, "default_block_size", 5 << 20)
    data = random.Random(0).randbytes(behind_proxy.fs.default_block_size + 1)
    behind_proxy.write("large", data)
    # The first two responses end after half of their body.
    answers = iter(["half body"] * 2)
    proxy.rule = lambda method, _: next(answers, None) if method == "GET" else None
    assert behind_proxy.read("large") == data
    # A connection that was left open must fail this test, and not a later one.
    gc.collect()


@pytest.mark.promise
def test_leases_exclude_each_other(workspace, monkeypatch):
    monkeypatch.setattr(leases, "POLL_S", 0.05)
    # Each of 6 threads acquires the lease 3 times, and is its only holder each time.
    assert count_holders(workspace, num_rounds=3) == [1] * 18


@pytest.mark.parametrize("has_new_owner", [False, True])
def test_a_delayed_heartbeat_does_not_restore_a_lost_lease(
    bucket, behind_proxy, proxy, monkeypatch, has_new_owner
):
    monkeypatch.setattr(leases, "BEAT_S", 0.05)
    successor = leases.Lease("t", "other", "host", 1, 0.0).encode()
    with leases.hold(behind_proxy, "t", "spec", pytest.fail):
        [(path, *_)] = bucket.find("leases")
        first_content = bucket.read(path)
        # The first heartbeat changes the lease file.
        wait_until(lambda: bucket.read(path) != first_content)

        # The lease is lost while the store delays a heartbeat.
        proxy.rule = lambda method, _: "SlowDown" if method == "PUT" else None
        wait_until(lambda: proxy.counts["SlowDown"])
        bucket.remove(path)
        if has_new_owner:
            bucket.create(path, successor)

        # The store accepts requests again, and the delayed heartbeat arrives.
        methods = []
        proxy.rule = lambda method, _: methods.append(method)
        wait_until(lambda: "PUT" in methods and methods[-1] != "PUT")
        # The bucket contains only the new owner's lease, or no file if there is no new owner.
        assert [bucket.read(path) for path, *_ in bucket.find()] == [successor] * has_new_owner


def test_a_repeated_release_spares_the_lease_of_the_next_owner(behind_proxy, proxy):
    assert owners_after_a_repeated_release(behind_proxy, proxy) == ["anna"]


def test_a_lease_is_released_on_a_store_that_does_not_support_if_match(behind_proxy, proxy):
    # The store rejects the first deletion, which is the conditional one.
    answers = iter(["NotImplemented"])
    with leases.hold(behind_proxy, "t", "spec", pytest.fail):
        proxy.rule = lambda method, _: next(answers, None) if method == "DELETE" else None
    assert proxy.counts["NotImplemented"] == 1
    assert not behind_proxy.find("leases")


def test_a_lease_is_renewed_on_a_store_that_does_not_support_if_match(behind_proxy, proxy):
    behind_proxy.write("lease", b"1")
    # The store rejects the first write, which is the conditional one.
    answers = iter(["NotImplemented"])
    proxy.rule = lambda method, _: next(answers, None) if method == "PUT" else None
    behind_proxy.rewrite("lease", b"2", lambda: None)
    assert behind_proxy.read("lease") == b"2"


def test_a_container_with_the_name_of_its_host_respects_leases(workspace):
    require_root()
    code = "import sys; from nextscale.tools.commands.cli import main; sys.exit(main())"
    workspace.write("catalog.sql", b"")
    # Like a container, the command has the same host name but cannot see our process ids.
    command = ["unshare", "--pid", "--fork", sys.executable, "-c", code, "workspace", "gc"]
    with leases.use_workspace(workspace) as confirm:
        result = subprocess.run([*command, workspace.root], capture_output=True, text=True)
        confirm()
    assert result.returncode == 2
    # The message names the holder of the lease.
    assert f"process {os.getpid()}" in result.stderr


def test_a_full_disk_stops_the_run_and_the_next_run_finishes_it(tmp_path, bucket):
    require_root()
    disk = tmp_path / "disk"
    disk.mkdir()
    write_recipe(tmp_path, bucket, workspace=str(disk))
    # The workspace is on a disk of only 48 KiB, so the run exits with status 2.
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=48k", "none", disk], check=True)
    try:
        assert os.strerror(errno.ENOSPC) in Command(tmp_path, "curate recipe.yaml").finish(2)

        # After the disk has grown to 50 MiB, all 12 images become documents and no row fails.
        subprocess.run(["mount", "-o", "remount,size=50m", disk], check=True)
        run_in_process(tmp_path, "curate recipe.yaml")
        assert count_rows(Storage(str(disk))) == (12, 0)
    finally:
        subprocess.run(["umount", disk], check=True)
