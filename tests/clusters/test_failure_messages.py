"""The wording of the errors that the slow tests of this folder cause with real servers."""

import asyncio
import signal
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from azure.core.exceptions import ResourceExistsError

from nextscale.infra.errors import ConfigError, StorageError, StoreUnavailableError
from nextscale.infra.global_settings import STORE_WAIT
from nextscale.infra.store import outages, refusals
from nextscale.infra.store.azure_blobs import AzureContainer
from nextscale.infra.store.object_versions import Version
from nextscale.infra.store.providers import S3
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.exports import exports_elsewhere
from nextscale.tools.commands import cli
from nextscale.tools.forget import purge_versions


def test_a_long_outage_is_reported_with_its_cause(monkeypatch):
    monkeypatch.setenv(STORE_WAIT, "0")
    monkeypatch.setattr(outages, "_unavailable_hosts", set())
    message = r"at host has failed for 0 s \(503\): .* run the same command again$"
    with pytest.raises(StoreUnavailableError, match=message):
        outages.Retries(S3, "host").next_delay_s("503")


def test_refused_credentials_are_reported():
    message = str(refusals.credentials_error(S3, "expired"))
    assert message.startswith("the store refuses the credentials (expired)")
    assert message.endswith("run the same command again")


def test_a_refused_folder_is_reported(monkeypatch):
    monkeypatch.setattr(refusals, "NEIGHBOUR_PAUSE_S", 0)
    client = SimpleNamespace(provider=S3, list_first_keys=AsyncMock(side_effect=PermissionError))
    message = r"s3://refused/a\.jpg and the files next to it .* run the same command again$"
    with pytest.raises(StoreUnavailableError, match=message):
        asyncio.run(
            refusals.require_readable_neighbour(client, "refused", "a.jpg", PermissionError())
        )


def test_a_missing_bucket_is_reported(monkeypatch):
    monkeypatch.setattr(Storage, "exists", Mock(side_effect=FileNotFoundError))
    monkeypatch.setattr(Storage, "fs", Mock())
    with pytest.raises(ConfigError, match="its bucket does not exist"):
        Storage("s3://missing/ws").check()


def test_the_user_is_asked_to_delete_snapshots():
    error = ResourceExistsError()
    error.error_code = "SnapshotsPresent"
    container = SimpleNamespace(_container=Mock(delete_blob=AsyncMock(side_effect=error)))
    with pytest.raises(ConfigError, match="delete the snapshots"):
        asyncio.run(AzureContainer.delete(container, "a"))


def test_an_unreadable_export_is_reported(tmp_path, monkeypatch):
    workspace = Storage(str(tmp_path))
    workspace.write_json("exports/_elsewhere/a.json", {"path": "/out"})
    monkeypatch.setattr(Storage, "exists", Mock(side_effect=ConfigError("expired")))
    with pytest.raises(StorageError, match="cannot look at the export in /out"):
        exports_elsewhere(workspace)


def test_versions_that_cannot_be_listed_or_deleted_are_reported(tmp_path, monkeypatch):
    workspace = Storage(str(tmp_path))
    monkeypatch.setattr(purge_versions, "earlier_versions", Mock(side_effect=PermissionError))
    with pytest.raises(StorageError, match="Allow s3:GetBucketVersioning, s3:List"):
        purge_versions._purge(workspace, is_wanted=bool)

    monkeypatch.setattr(purge_versions, "earlier_versions", lambda *_: [Version("a", "7", 1)])
    monkeypatch.setattr(purge_versions, "remove_versions", Mock(side_effect=PermissionError))
    message = r"1 earlier versions of files that may contain the samples, such as a \(version 7\)"
    with pytest.raises(StorageError, match=message):
        purge_versions._purge(workspace, is_wanted=bool)


def test_sigterm_is_reported_as_a_cancelled_job():
    message = "^ by SIGTERM, as when a job is cancelled or preempted$"
    with pytest.raises(KeyboardInterrupt, match=message), cli._interrupt_at_sigterm():
        signal.raise_signal(signal.SIGTERM)
