"""Revisions, the cache, and a fix for each error, with a real HTTP server as the hub."""

import errno
import hashlib
import os
import subprocess
import sys

import huggingface_hub
import numpy as np
import pytest
from huggingface_hub import constants
from safetensors.numpy import save

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import Checkpoint, HubOfflineError, _download, find_checkpoint
from nextscale.infra.tables.records import canonical
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import SIGLIP2, default_threshold
from nextscale.pipelines.engine.phase_spec import check_weights

COMMIT = "0123456789abcdef0123456789abcdef01234567"
WEIGHTS = save({"weight": np.ones(100, np.float32)})


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    return tmp_path


@pytest.fixture
def model(tmp_path):
    folder = tmp_path / "model"
    (folder / "onnx").mkdir(parents=True)
    for name in ("config.json", "onnx/config.json", "pytorch_model.bin"):
        (folder / name).write_text("{}")
    (folder / "model.safetensors").write_bytes(WEIGHTS)
    return folder


def test_all_files_come_from_one_commit_and_are_cached_for_offline_use(hub, model, monkeypatch):
    # A commit that is published between two downloads does not change the checkpoint.
    first_commit = hub.publish("lab/model", model, "v1")
    checkpoint = find_checkpoint("lab/model")
    checkpoint.download(("config.json",), also=())
    (model / "model.safetensors").write_bytes(b"second")
    second_commit = hub.publish("lab/model", model, "v2")
    files = {file.name: file.read_bytes() for file in checkpoint.download().iterdir()}
    assert files == {"config.json": b"{}", "model.safetensors": WEIGHTS}

    # Each revision is resolved, and the second pass needs no request to the hub.
    commits = {
        "": first_commit,
        "@v1": first_commit,
        f"@{first_commit}": first_commit,
        "@v2": second_commit,
    }
    for is_offline in (False, True):
        hub.requests.clear()
        _download.cache_clear()
        for revision, commit in commits.items():
            resolved = find_checkpoint(f"lab/model{revision}")
            assert resolved.identity == f"lab/model@{commit}"
            weights = (resolved.download() / "model.safetensors").read_bytes()
            assert weights == hub.commits[commit]["model.safetensors"]
        assert bool(hub.requests) != is_offline

    # In offline mode, only the cached files are available.
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert find_checkpoint("lab/model", "v2").download(("model.*",)).name == second_commit
    with pytest.raises(HubOfflineError):
        checkpoint.download(("*.bin",))


def test_a_revision_in_the_name_of_an_encoder_resolves_to_its_commit(hub, model):
    commit = hub.publish(SIGLIP2, model, "v1")
    # A later commit must not be chosen instead of the tag v1.
    hub.publish(SIGLIP2, model)
    encoder = ImageFeatures(f"{SIGLIP2}@v1")
    assert encoder.identity == f"{SIGLIP2}@{commit}"
    assert canonical(encoder) == canonical(ImageFeatures(SIGLIP2, revision=commit))
    # The encoder is still recognized as SigLIP 2, and gets this model's caption threshold.
    assert default_threshold(encoder.model, "caption", "") == 0.05


def test_a_commit_needs_neither_the_hub_nor_pytorch():
    code = (
        "import sys; from nextscale.infra.networks.hub import find_checkpoint;"
        f"find_checkpoint('lab/model@{COMMIT}').identity;"
        "assert not {'torch', 'huggingface_hub'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("name", "fix"),
    [
        (["lab/gated"], "Accept its terms at hf.co/lab/gated,"),
        (["lab/unknown"], "Check the name"),
        (["lab/model@v7"], "lab/model@v7: it does not have this revision"),
        ([f"lab/model@{COMMIT}"], "does not have this revision"),
        (["lab/model@main", "v1"], "remove `revision`"),
        (["lab/other"], "has no config.json or open_clip_config.json"),
        (["lab/empty"], r"has no model\*.safetensors or"),
    ],
)
def test_each_error_of_the_hub_is_reported_with_its_fix_in_one_line(hub, model, name, fix):
    # The hub gets a complete model, a gated one, one without weights, and one without a config.
    hub.publish("lab/model", model)
    hub.publish("lab/gated", model)
    hub.publish("lab/empty", model / "onnx")
    (model / "config.json").unlink()
    hub.publish("lab/other", model)
    with pytest.raises(ConfigError, match=fix) as caught:
        find_checkpoint(*name).check()
    assert "\n" not in str(caught.value)
    assert not isinstance(caught.value, HubOfflineError)


def test_an_unreachable_hub_can_be_told_from_other_errors(monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(HubOfflineError, match="not reachable"):
        find_checkpoint("lab/model")

    # The demo falls back to the bundled models when the check of its recipe raises this type.
    with pytest.raises(HubOfflineError, match="operator ImageEmbedding"):
        check_weights([ImageEmbedding(encoder=ImageFeatures("lab/model"))])


def test_a_full_disk_is_reported_with_the_advice_to_set_hf_home(monkeypatch):
    def download(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(huggingface_hub, "snapshot_download", download)
    with pytest.raises(ConfigError, match="set HF_HOME"):
        find_checkpoint("lab/model", COMMIT).download()


def test_damaged_weights_are_reported_with_their_remedy(cache):
    # In the hub's cache, the file of the weights is named by its hash.
    repository = cache / "models--lab--damaged"
    folder = repository / "snapshots" / COMMIT
    blob = cache / hashlib.sha256(WEIGHTS).hexdigest()
    folder.mkdir(parents=True)
    (folder / "config.json").write_text("{}")
    (folder / "model.safetensors").symlink_to(blob)
    blob.write_bytes(WEIGHTS)
    checkpoint = find_checkpoint("lab/damaged", COMMIT)
    assert checkpoint.identity == f"lab/damaged@{COMMIT}"
    checkpoint.check()

    # One changed byte no longer matches the hash.
    blob.write_bytes(WEIGHTS[:-1] + b"!")
    # The modification time must change, even if the clock has not advanced.
    os.utime(blob, (1, 1))
    with pytest.raises(ConfigError, match=f"is damaged: delete {blob}"):
        checkpoint.check()

    # A truncated file in a local folder is also detected.
    (folder / "model.safetensors").unlink()
    (folder / "model.safetensors").write_bytes(WEIGHTS[:-10])
    with pytest.raises(ConfigError, match="copy it again"):
        Checkpoint(str(folder)).check()
