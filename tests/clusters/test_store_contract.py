"""A folder, S3, Google's store and Azure's store keep the same contract."""

import gzip
import os
import random
import subprocess
import sys
import time
import uuid

import pytest
from azure.storage.blob import BlobClient, ContentSettings

from nextscale.infra.errors import StoreUnavailableError
from nextscale.infra.global_settings import STORE_WAIT
from nextscale.infra.store import cloud, outages, refusals
from nextscale.infra.store.folders import download_files, upload_files
from nextscale.infra.store.providers import provider_of
from nextscale.infra.store.s3 import S3Client
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import leases
from nextscale.pipelines.sources.compressed import SourceStorage
from nextscale.tools.commands.cli import main
from tests.clusters.clouds import azure_variables, azurite, google_emulator, google_variables
from tests.clusters.runs import Command, count_rows, slow_scores, write_recipe
from tests.clusters.store import PASSING, Proxy, new_bucket
from tests.lease_race import count_holders, owners_after_a_repeated_release

pytestmark = [pytest.mark.integration, pytest.mark.nightly]
on_object_stores = pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
on_all_stores = pytest.mark.parametrize("scheme", ["folder", "s3", "gs", "az"])


@pytest.fixture(scope="module")
def s3_url(store):
    return os.environ["AWS_ENDPOINT_URL"]


@pytest.fixture(scope="module")
def gs_url(tmp_path_factory):
    with google_emulator(tmp_path_factory.mktemp("google")) as url:
        yield url


@pytest.fixture(scope="module")
def az_url(tmp_path_factory):
    with azurite(tmp_path_factory.mktemp("azurite")) as url:
        yield url


@pytest.fixture
def proxy(scheme, request, tmp_path, monkeypatch):
    """The proxy through which all clients reach the store."""
    with Proxy(upstream=request.getfixturevalue(f"{scheme}_url")) as proxy:
        variables = proxy.variables | azure_variables(proxy.url)
        if scheme == "gs":
            variables = google_variables(proxy.url, tmp_path)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(refusals, "NEIGHBOUR_PAUSE_S", 0.01)
        S3Client.clear_instance_cache()
        cloud.CloudClient.clear_instance_cache()
        yield proxy


@pytest.fixture
def bucket(scheme, request, tmp_path):
    if scheme == "folder":
        return Storage(str(tmp_path / "store"))
    request.getfixturevalue("proxy")
    return new_bucket() if scheme == "s3" else Storage(f"{scheme}://data/{uuid.uuid4().hex}")


@pytest.fixture
def run(bucket, tmp_path, monkeypatch, capsys):
    """Runs a command on a recipe with 4 images, checks its exit status, and returns its output."""
    write_recipe(tmp_path, bucket, 4)
    monkeypatch.chdir(tmp_path)

    def run_command(command, *options, status=0):
        actual_status = main([*command.split(), "recipe.yaml", *options])
        output = "".join(capsys.readouterr())
        assert actual_status == status, output
        return output

    return run_command


def list_paths(storage, *arguments, **options):
    return [path for path, *_ in storage.find(*arguments, **options)]


@on_all_stores
def test_files_are_listed_and_removed_on_every_store(bucket, monkeypatch):
    # With two entries per page, a listing needs several pages.
    monkeypatch.setattr(cloud, "PAGE_ENTRIES", 2)
    paths = ["a/1", "a/2 #ü?x=%41+", "a/3", "a/b/4", "ab"]
    for path in paths:
        bucket.write(path, path.encode())
    assert [bucket.read(path).decode() for path in list_paths(bucket)] == paths
    assert list_paths(bucket, "a", is_deep=False) == paths[:3]
    assert bucket.names() == ["a", "ab"]
    assert bucket.names("none") == bucket.find("none") == []

    # "a" is a folder, "ab" is a file, and "abc" does not exist.
    assert [bucket.exists(path) for path in ("a", "ab", "abc")] == [True, True, False]
    assert [bucket.is_file(path) for path in ("a", "ab", "abc")] == [False, True, False]

    # All 5 files were written just now, within a tolerance of 15 minutes.
    assert [time_s for *_, time_s in bucket.ages()] == pytest.approx([time.time()] * 5, abs=900)

    # Removing a missing path is not an error.
    for path in ("a", "none"):
        bucket.remove(path)
    assert list_paths(bucket) == ["ab"]


@on_all_stores
def test_byte_ranges_are_read_on_every_store(bucket):
    bucket.write("digits", b"0123456789")
    bucket.write("empty", b"")
    assert bucket.read("empty") == b""

    # The arguments are the offset and the length.
    assert bucket.read("digits", 2, 3) == b"234"
    assert bucket.read("digits", 7) == b"789"
    with bucket.open("digits") as file:
        file.seek(-2, os.SEEK_END)
        assert file.read() == b"89"
    paths = [bucket.path(name) for name in ("digits", "empty", "none")]
    # The arguments are the starts and the ends. A range stops at the end of its file.
    *contents, missing = bucket.read_ranges(paths, [8, 0, 0], [20, 5, 5])
    assert contents == [b"89", b""]
    assert isinstance(missing, FileNotFoundError)


@on_all_stores
def test_changes_of_another_process_are_seen(bucket):
    bucket.write("old", b"1")
    old_listing = bucket.find()
    assert bucket.names() == ["old"]
    assert not bucket.exists("new")

    # Another process adds the file "new" and overwrites the file "old".
    code = f"""from nextscale.infra.store.storage import Storage
for name in ("new", "old"):
    Storage({bucket.root!r}).write(name, b"2")"""
    assert subprocess.run([sys.executable, "-c", code], capture_output=True).stderr == b""
    assert bucket.names() == ["new", "old"]
    assert bucket.exists("new")

    # An entry of a listing includes the file's version, which has changed.
    assert old_listing[0] not in bucket.find()


@on_all_stores
def test_leases_exclude_each_other(bucket, monkeypatch):
    monkeypatch.setattr(leases, "POLL_S", 0.2)
    # Each of 6 threads acquires the lease once, and is its only holder.
    assert count_holders(bucket, num_rounds=1) == [1] * 6


@on_object_stores
def test_a_repeated_release_spares_the_lease_of_the_next_owner(bucket, proxy):
    assert owners_after_a_repeated_release(bucket, proxy) == ["anna"]


@on_object_stores
def test_a_rewrite_fails_if_the_file_was_changed_or_removed_meanwhile(bucket):
    bucket.create("lease", b"1")
    bucket.rewrite("lease", b"2", lambda: None)
    assert bucket.read("lease") == b"2"

    # The callback imitates another process that changes the file during the rewrite.
    with pytest.raises(OSError) as raised:
        bucket.rewrite("lease", b"late", lambda: bucket.write("lease", b"3"))
    assert raised.type is not StoreUnavailableError
    assert bucket.read("lease") == b"3"
    with pytest.raises(OSError):
        bucket.rewrite("lease", b"late", lambda: bucket.remove("lease"))
    assert not bucket.exists("lease")


@on_object_stores
def test_transfers_in_chunks_survive_transient_faults(bucket, proxy, tmp_path, monkeypatch):
    monkeypatch.setattr(cloud, "CHUNK_BYTES", 256 << 10)
    # The file has 600 KiB, which is three chunks of up to 256 KiB.
    data = random.Random(0).randbytes(600 << 10)
    (tmp_path / "weights").write_bytes(data)
    # The third and the fifth request of the upload fail.
    faults = iter([None, None, "SlowDown", None, "reset"])
    proxy.rule = lambda *_: next(faults, None)
    upload_files(tmp_path, bucket, ["weights"])
    # The following reads meet each kind of transient fault once.
    faults = iter(PASSING)
    assert bucket.read("weights", length=len(data)) == data
    download_files(bucket, tmp_path / "copy")
    assert (tmp_path / "copy/weights").read_bytes() == data


def azure_blob(bucket, name):
    container, _, key = bucket.path(name).removeprefix("az://").partition("/")
    connection = os.environ["AZURE_STORAGE_CONNECTION_STRING"]
    return BlobClient.from_connection_string(connection, container, key)


@on_object_stores
def test_a_file_with_a_content_encoding_is_read_as_stored(scheme, bucket):
    data = gzip.compress(b"a line\n" * 1000)
    path = bucket.path("a.gz")
    # Each store has its own way to upload a file with the header `Content-Encoding: gzip`.
    if scheme == "az":
        with azure_blob(bucket, "a.gz") as blob:
            blob.upload_blob(data, content_settings=ContentSettings(content_encoding="gzip"))
    elif scheme == "gs":
        driver = bucket.fs._locate(path)[0]._driver
        driver.pipe_file(path, data, fixed_key_metadata={"content_encoding": "gzip"})
    else:
        bucket.fs.pipe_file(path, data, ContentEncoding="gzip")

    # Neither a byte range nor the whole file is decompressed.
    assert bucket.fs.cat_file(path, start=5, end=20) == data[5:20]
    assert bucket.read("a.gz") == data


@pytest.mark.parametrize("scheme", ["gs", "az"])
def test_a_download_does_not_mix_two_versions(bucket, tmp_path, monkeypatch):
    """The file is replaced after the first of its two chunks of 4 bytes has been downloaded."""
    monkeypatch.setattr(cloud, "CHUNK_BYTES", 4)
    read_chunk = cloud.CloudClient._cat_file
    newer_versions = [b"new"]

    async def read_and_replace(client, path, start, end):
        chunk = await read_chunk(client, path, start, end)
        if newer_versions:
            await client._pipe_file(path, newer_versions.pop())
        return chunk

    bucket.fs.pipe_file(bucket.path("weights"), b"old data", mode="create")
    monkeypatch.setattr(cloud.CloudClient, "_cat_file", read_and_replace)
    download_files(bucket, tmp_path / "copy")
    assert (tmp_path / "copy/weights").read_bytes() == b"new"


@on_object_stores
@pytest.mark.parametrize("fault", ["SlowDown", "reset", "InvalidToken"])
def test_every_operation_reports_an_unavailable_store(bucket, proxy, monkeypatch, fault):
    monkeypatch.setenv(STORE_WAIT, "0.01")
    bucket.write("a", b"1")
    proxy.rule = lambda *_: fault
    operations = [bucket.exists, bucket.is_file, bucket.names, bucket.find, bucket.open]
    operations += [bucket.read, bucket.remove, lambda path: bucket.create(path, b"")]
    operations.append(lambda path: bucket.read_ranges([bucket.path(path)], [0], [1]))
    operations.append(lambda path: bucket.remove_if(path, bool))
    source = SourceStorage(bucket.root)
    operations.append(lambda path: source.read_ranges([source.path(f"{path}.jsonl.gz")], [0], [1]))
    for operation in operations:
        with pytest.raises(StoreUnavailableError):
            operation("a")


@on_object_stores
@pytest.mark.parametrize("variable", ["SLURM_JOB_ID", "RAY_JOB_CONFIG_JSON_ENV_VAR"])
def test_a_batch_job_waits_for_a_store_that_it_has_not_reached_yet(
    bucket, proxy, monkeypatch, variable
):
    # The process has not reached any store yet, so outside a batch job it would not wait.
    monkeypatch.setattr(outages, "SHORT_WAIT_S", 0)
    monkeypatch.setattr(outages, "_reached_hosts", set())
    # The variable marks a job of Slurm or Ray.
    monkeypatch.setenv(variable, "{}")
    faults = iter(["reset"] * 4)
    proxy.rule = lambda *_: next(faults, None)
    bucket.check()
    assert proxy.counts["reset"] == 4


@on_object_stores
def test_only_a_single_forbidden_file_fails_a_row(run, proxy, workspace, monkeypatch):
    monkeypatch.setenv(STORE_WAIT, "0.2")
    # If the fault affects all images, the run stops.
    provider = provider_of(workspace.root)
    settings = {
        "SlowDown": provider.address,
        "AccessDenied": provider.credentials,
        "InvalidToken": provider.credentials,
    }
    for fault, setting in settings.items():
        proxy.rule = lambda _, path, fault=fault: fault if ".jpg" in path else None
        assert setting in run("curate", status=2)

    # If only one of the 4 images is forbidden, the other 3 become documents.
    proxy.rule = lambda _, path: "AccessDenied" if "photo0003.jpg" in path else None
    run("curate")
    assert count_rows(workspace)[0] == 3


@on_all_stores
def test_curate_sql_export_and_forget_work_on_every_store(run, workspace, scheme):
    # The caption of each image starts with "colours".
    count_query = (
        "SELECT 'kept=' || count(*) FROM results WHERE status = 'kept' AND caption LIKE 'col%'"
    )
    run("curate")
    # All 4 images have become documents, and no row has failed.
    assert count_rows(workspace) == (4, 0)
    assert "kept=4" in run("sql", count_query)
    for command in ("status", "export", "workspace gc"):
        run(command)
    # Only Google's buckets have soft delete by default.
    output = run("forget", "--where", "key LIKE '%0003%'", "--verify", status=int(scheme == "gs"))
    assert ("soft delete" in output) == (scheme == "gs")
    # One of the 4 images was removed.
    assert "kept=3" in run("sql", count_query)


@on_object_stores
def test_wrong_credentials_are_reported_in_one_line(bucket, workspace, proxy, tmp_path):
    write_recipe(tmp_path, bucket, 1)
    variables = {"AWS_SECRET_ACCESS_KEY": "wrong"} | azure_variables(proxy.url, key="AAAA")
    variables |= google_variables(proxy.url, tmp_path, account="deleted@example.invalid")
    # The source is always in the store. The workspace is there too, or in a local folder.
    for options in ("", "workspace=local"):
        command = Command(tmp_path, f"curate recipe.yaml {options}", **variables)
        # The command exits with status 2, and its message names the credentials of this store.
        assert provider_of(bucket.root).credentials in command.finish(2)
        # On a slow machine, the command first says that it is running.
        lines = command.log.read_text().splitlines()
        assert len([line for line in lines if "`curate` is running" not in line]) == 1, lines
    assert not workspace.find()
    assert not (tmp_path / "local").exists()


def test_ray_workers_get_the_credentials(gs_url, az_url, hosts, tmp_path, monkeypatch):
    """The worker's host has neither the driver's variables nor its file with Google's key."""
    hosts.start_ray("n1")
    hosts.start_ray("n2", hidden=[tmp_path])
    with Proxy(hosts.gateway, gs_url) as google, Proxy(hosts.gateway, az_url) as azure:
        variables = google_variables(google.url, tmp_path) | azure_variables(azure.url)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        cloud.CloudClient.clear_instance_cache()
        workspace = Storage("az://data/ray")
        scores = [slow_scores(tmp_path, hosts.folder)]
        write_recipe(tmp_path, Storage("gs://data/ray"), 4, workspace=workspace.root, scores=scores)
        line = f"curate recipe.yaml --ray {hosts.ray}"
        Command(tmp_path, line, hosts.on("n1"), RAY_AUTH_MODE="disabled").finish()
        assert count_rows(workspace) == (4, 0)

    # The operator creates this file when it runs on the worker n2.
    assert (hosts.folder / "computes-n2").exists()


@pytest.mark.parametrize("scheme", ["az"])
def test_forget_reports_snapshots_and_succeeds_after_they_are_deleted(bucket, run):
    run("curate")
    names = [name for name, _, _ in bucket.find("ws")]
    for name in names:
        with azure_blob(bucket, name) as blob:
            blob.create_snapshot()
    request = ("--where", "key LIKE 'photo0000%'", "--verify")
    assert "snapshots" in run("forget", *request, status=2)
    for name in names:
        with azure_blob(bucket, name) as blob:
            blob.delete_blob(delete_snapshots="only")
    assert "no file" in run("forget", *request)


@pytest.mark.parametrize("scheme", ["gs", "az"])
def test_a_missing_bucket_or_workspace_is_named(scheme, run, tmp_path):
    missing = f"workspace={scheme}://missing/ws"
    output = run("curate", missing, status=2)
    assert f"{scheme}://missing" in output
    assert "its bucket" in output
    for workspace in (missing, "workspace=typo"):
        assert "not exist" in run("forget", workspace, "--where", "true", status=2)
    assert not (tmp_path / "typo").exists()
