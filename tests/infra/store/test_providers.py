"""Mistakes with stores that need no server. tests/clusters has the contract of all stores."""

import json
import os
import sys

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.cloud import CloudClient
from nextscale.infra.store.providers import provider_of, store_variables
from nextscale.infra.store.storage import Storage
from nextscale.tools.commands.cli import main


@pytest.fixture
def refusal(tmp_path, monkeypatch, capsys):
    """Runs `curate`, which must fail without writing, and returns its only line of output."""
    monkeypatch.chdir(tmp_path)
    CloudClient.clear_instance_cache()

    def curate(workspace="workspace", path="photos"):
        source = {"name": "a", "kind": "folder", "path": path}
        recipe = {"dataset": "a", "workspace": workspace, "sources": [source]}
        recipe["scores"] = [{"name": "hashes", "operators": ["perceptual_hash"]}]
        (tmp_path / "recipe.yaml").write_text(json.dumps(recipe))
        assert main(["curate", "recipe.yaml"]) == 2
        assert os.listdir() == ["recipe.yaml"]
        [line] = "".join(capsys.readouterr()).splitlines()
        return line

    return curate


@pytest.mark.parametrize(
    ("url", "driver", "extra"),
    [("s3://a/b", "s3fs", "s3"), ("gs://a/b", "gcsfs", "gcs"), ("az://a/b", "adlfs", "azure")],
)
def test_a_missing_driver_names_its_extra(refusal, monkeypatch, url, driver, extra):
    # An entry of None in `sys.modules` makes the import fail.
    monkeypatch.setitem(sys.modules, driver, None)
    monkeypatch.setitem(sys.modules, provider_of(url).module, None)
    # `refusal` runs `curate` with this workspace or source path, and returns its error message.
    assert f"[{extra}]" in refusal(workspace=url)
    assert f"[{extra}]" in refusal(path=url)
    with pytest.raises(ConfigError, match=rf"pip install .*\[{extra}\]"):
        Storage(url).check()


@pytest.mark.parametrize(
    ("url", "variable"),
    [
        ("gs://a/b", "GOOGLE_APPLICATION_CREDENTIALS"),
        ("az://a/b", "AZURE_STORAGE_CONNECTION_STRING"),
    ],
)
def test_malformed_credentials_name_their_variable(refusal, monkeypatch, url, variable):
    monkeypatch.setenv(variable, "nonsense")
    # `refusal` runs `curate` with this workspace or source path, and returns its error message.
    assert variable in refusal(workspace=url)
    assert variable in refusal(path=url)


def test_a_key_in_place_of_its_path_is_not_printed(refusal, monkeypatch):
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", '{"private_key": "top-secret"}')
    assert "top-secret" not in refusal(workspace="gs://a/b")


@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
def test_a_url_without_a_bucket_is_refused(refusal, scheme):
    assert "has no bucket" in refusal(workspace=f"{scheme}:///folder")


def test_a_store_that_does_not_support_leases_is_refused_as_workspace(refusal):
    assert "does not support the leases" in refusal(workspace="memory://no-leases")
    assert not Storage("memory://no-leases").find()


def test_workers_get_only_the_secrets_of_stores(tmp_path, monkeypatch):
    key = '{"type": "service_account"}'
    (tmp_path / "key.json").write_text(key)
    store_secrets = {"AWS_REGION": "a", "AZURE_STORAGE_SAS_TOKEN": "b"}
    store_secrets["GOOGLE_APPLICATION_CREDENTIALS"] = str(tmp_path / "key.json")
    other_secrets = {"AZURE_OPENAI_API_KEY": "c", "GOOGLE_API_KEY": "d"}
    monkeypatch.setattr(os, "environ", store_secrets | other_secrets)
    # Workers on other machines also get the content of Google's key file.
    assert store_variables() == store_secrets | {"NEXTSCALE_GOOGLE_KEY": key}


def test_a_wait_time_with_a_unit_suffix_is_refused_before_any_request(refusal, monkeypatch):
    monkeypatch.setenv("NEXTSCALE_STORE_WAIT_S", "10m")
    assert "NEXTSCALE_STORE_WAIT_S is `10m`" in refusal(workspace="s3://a/b")
