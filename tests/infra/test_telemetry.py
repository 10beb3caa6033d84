"""Libraries start without telemetry. No test lets one start with it, or sends a request."""

import os
import re
from pathlib import Path

import pytest

from nextscale.infra import cluster
from nextscale.infra.networks.hub import explain_download
from nextscale.infra.telemetry import OPT_OUTS, without_telemetry
from nextscale.infra.training.trackers import WeightsAndBiases, check_wandb
from nextscale.pipelines.engine.session import lazy_session
from nextscale.tools.commands import cli
from tests.processes import run_code

ROOT = Path(__file__).parents[2]
# This ends the process before ONNX Runtime's native library is loaded.
LOAD_OCR = """
import os, sys
from nextscale.operators.models.ocr import load_ocr

class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == "onnxruntime.capi":
            print(os.environ.get("ORT_DISABLE_TELEMETRY"), flush=True)
            os._exit(0)

assert "onnxruntime" not in sys.modules
sys.meta_path.insert(0, Finder())
os.environ.pop("ORT_DISABLE_TELEMETRY", None)
load_ocr(0.5)
"""


class StoppedError(Exception):
    """Replaces the start of a library. Its argument has the variables at that time."""


def read_variables():
    return {name: os.environ[name] for name in OPT_OUTS if name in os.environ}


def stop(*_, **__):
    raise StoppedError(read_variables())


@pytest.fixture(autouse=True)
def _without_variables(monkeypatch):
    for name in OPT_OUTS:
        monkeypatch.delenv(name, raising=False)


def test_the_users_variables_win_and_the_others_are_removed_afterwards(monkeypatch):
    monkeypatch.setenv("VLLM_NO_USAGE_STATS", "0")
    with without_telemetry:
        with without_telemetry:
            pass
        assert read_variables() == OPT_OUTS | {"VLLM_NO_USAGE_STATS": "0"}
    assert read_variables() == {"VLLM_NO_USAGE_STATS": "0"}


def test_commands_and_runs_have_no_telemetry(monkeypatch):
    with lazy_session():
        assert read_variables() == OPT_OUTS
    monkeypatch.setattr(cli.Group, "invoke", stop)
    with pytest.raises(StoppedError) as stopped:
        cli.main(["doctor"])
    assert stopped.value.args == (OPT_OUTS,)
    assert not read_variables()


def test_ray_and_the_workers_of_a_cluster_start_without_telemetry(monkeypatch):
    monkeypatch.setattr(cluster.ray, "is_initialized", lambda: False)
    monkeypatch.setattr(cluster.ray, "shutdown", lambda: None)  # Other tests may have a session.
    monkeypatch.setattr(cluster, "_start", stop)
    with pytest.raises(StoppedError) as stopped, cluster.session():
        pass
    assert stopped.value.args == (OPT_OUTS,)

    def join(runtime_env, **_):
        raise StoppedError(runtime_env["env_vars"])

    monkeypatch.setattr(cluster, "_init", join)
    monkeypatch.setattr(cluster, "PACKAGES", ("packing",))  # Copying all code would be slow.
    monkeypatch.setenv("ORT_DISABLE_TELEMETRY", "0")
    with pytest.raises(StoppedError) as stopped, cluster.session("auto"):
        pass
    [worker_variables] = stopped.value.args
    assert worker_variables.items() >= (OPT_OUTS | {"ORT_DISABLE_TELEMETRY": "0"}).items()


@pytest.mark.integration
def test_the_ocr_loads_onnx_runtime_without_telemetry():
    pytest.importorskip("onnx", reason="the extra ocr is not installed")
    assert run_code(LOAD_OCR).split() == ["1"]


def test_downloads_have_no_telemetry_although_the_hubs_client_was_imported_before(monkeypatch):
    from huggingface_hub import constants
    from huggingface_hub.utils import build_hf_headers

    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", False)
    monkeypatch.setattr("huggingface_hub.utils._headers.detect_agent", stop)  # It asks the hub.
    with explain_download("lab/model"):
        assert "torch" not in build_hf_headers(token=False)["user-agent"]
    assert not constants.HF_HUB_DISABLE_TELEMETRY


def test_requests_to_google_do_not_describe_the_caller(monkeypatch):
    from gcsfs.telemetry.context import HTTP_HEADER_KEY
    from gcsfs.telemetry.manager import default_usage_tracker

    from nextscale.infra.store.gcs import _Driver

    monkeypatch.setattr(default_usage_tracker, "warm_up", lambda: None)
    monkeypatch.setattr(default_usage_tracker, "encode_features", lambda: "features")
    driver = _Driver(token="anon")
    assert HTTP_HEADER_KEY not in driver._get_headers(None)
    monkeypatch.setenv("GCSFS_NO_TELEMETRY", "0")
    assert driver._get_headers(None)[HTTP_HEADER_KEY] == "features"


def test_wandb_starts_without_error_reports(monkeypatch, tmp_path):
    monkeypatch.setattr("wandb.setup", stop)
    monkeypatch.setattr("wandb.init", stop)
    tracker = WeightsAndBiases(tmp_path, 0, "photos", {})
    for start in (lambda: check_wandb("photos"), lambda: tracker.write(0, {})):
        with pytest.raises(StoppedError) as stopped:
            start()
        assert stopped.value.args == (OPT_OUTS,)


def test_the_image_and_the_security_policy_have_all_variables():
    for file in ("infra/deploy/Dockerfile", "SECURITY.md"):
        text = (ROOT / file).read_text()
        assert all(f"{name}={value}" in text for name, value in OPT_OUTS.items()), file


def test_scripts_and_guides_start_ray_and_vllm_without_telemetry():
    for script in ("slurm.sh", "slurm-array.sh"):
        text = (ROOT / "infra/deploy" / script).read_text()
        assert "export RAY_USAGE_STATS_ENABLED=${RAY_USAGE_STATS_ENABLED:-0}" in text
    guide = (ROOT / "docs/guides/captions.md").read_text()
    [commands] = re.findall(r"```sh\n([^`]*vllm serve[^`]*)```", guide)
    assert "VLLM_NO_USAGE_STATS=1" in commands
    assert "--max-model-len auto" in commands
