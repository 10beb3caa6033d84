"""Models that cannot be used give one line with a fix, with a real HTTP server as the hub."""

import errno
import hashlib
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import huggingface_hub
import numpy as np
import pytest
from huggingface_hub import constants
from safetensors.numpy import save

from nextscale.docs.examples.demo.__main__ import choose_models
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.downloads import HubOfflineError
from nextscale.operators.models.hub import Checkpoint, find_checkpoint

COMMIT = "0123456789abcdef0123456789abcdef01234567"
WEIGHTS = save({"weight": np.ones(100, np.float32)})


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    return tmp_path


@pytest.fixture
def hub(monkeypatch):
    """Answers for lab/STATUS-CODE with this status and the hub's error code."""

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self):
            status, code = self.path.split("/")[2].split("-")
            self.send_response(int(status))
            self.send_header("X-Error-Code", code)
            self.end_headers()

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/{{repo_id}}/resolve/{{revision}}/{{filename}}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        yield
        server.shutdown()


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize(
    ("model", "fix"),
    [
        ("lab/403-GatedRepo", "Accept its terms"),
        ("lab/404-RepoNotFound", "Check `model`"),
        ("lab/404-RevisionNotFound", "does not have this `revision`"),
        ("lab/404-EntryNotFound", "not in the format of transformers or open_clip"),
    ],
)
def test_answers_of_the_hub(model, fix):
    with pytest.raises(ConfigError, match=fix) as caught:
        find_checkpoint(model)
    assert "\n" not in str(caught.value)
    assert not isinstance(caught.value, HubOfflineError)


def test_without_the_hub_only_the_demo_changes_its_model(monkeypatch, capsys):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(HubOfflineError, match="not reachable"):
        find_checkpoint("lab/model")
    assert choose_models([]).encoder is None
    assert capsys.readouterr().out.count("\n") == 1


def test_a_full_disk(monkeypatch):
    def download(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    with pytest.raises(ConfigError, match="set HF_HOME to another disk"):
        find_checkpoint("lab/model")


def test_damaged_weights(cache):
    repository = cache / "models--lab--damaged"
    folder, blob = repository / "snapshots" / COMMIT, cache / hashlib.sha256(WEIGHTS).hexdigest()
    folder.mkdir(parents=True)
    (folder / "config.json").write_text("{}")
    (folder / "model.safetensors").symlink_to(blob)
    blob.write_bytes(WEIGHTS)
    checkpoint = find_checkpoint("lab/damaged", COMMIT)
    assert checkpoint.identity == f"lab/damaged@{COMMIT}"
    checkpoint.check()
    blob.write_bytes(WEIGHTS[:-1] + b"!")
    os.utime(blob, (1, 1))  # the clock may not have moved
    with pytest.raises(ConfigError, match=f"is damaged: delete {blob}"):
        checkpoint.check()
    (folder / "model.safetensors").unlink()
    (folder / "model.safetensors").write_bytes(WEIGHTS[:-10])
    with pytest.raises(ConfigError, match="copy it again"):
        Checkpoint(str(folder)).check()
