"""The configuration of the vLLM engine, and its checks before the start."""

import sys
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import pytest

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError, MissingExtraError
from nextscale.operators.vlm.caption import Caption
from nextscale.pipelines.recipes.images import Vllm
from nextscale.pipelines.stages.recaption.vllm_engine import check_vllm, engine_config

VLLM = Vllm(batch_rows=4, batches=1)


def test_the_settings_become_rays_engine_configuration() -> None:
    caption = Caption(
        engine="vllm",
        model="Qwen/Qwen2.5-VL-7B-Instruct",
        engine_kwargs={"tensor_parallel_size": 2, "max_model_len": 8192},
    )
    vllm = build(
        Vllm, {"engines": 3, "batch_rows": 16, "cpu_workers": 4, "accelerator_type": "H100"}
    )
    config = engine_config(caption, vllm)
    assert type(config).__name__ == "vLLMEngineProcessorConfig"
    assert config.model_source == "Qwen/Qwen2.5-VL-7B-Instruct"
    # The user's two arguments are extended by two defaults.
    assert config.engine_kwargs == {
        "tensor_parallel_size": 2,
        "max_model_len": 8192,
        "limit_mm_per_prompt": {"image": 1},
        "task_type": "generate",
    }
    # By default, an engine processes 8 batches concurrently.
    assert (config.concurrency, config.batch_size, config.max_concurrent_batches) == (3, 16, 8)
    assert config.accelerator_type == "H100"
    # The caption's own settings are not modified.
    assert caption.engine_kwargs == {"tensor_parallel_size": 2, "max_model_len": 8192}


@pytest.mark.parametrize(
    "settings", [{"model": "lab/m@v2"}, {"revision": "v2"}, {"engine_kwargs": {"revision": "v2"}}]
)
def test_a_revision_reaches_the_engine_and_the_keys_of_answers(settings: dict[str, Any]) -> None:
    latest = Caption(engine="vllm", model="lab/m")
    caption = replace(latest, **settings)
    config = engine_config(caption, VLLM)
    assert (config.model_source, config.engine_kwargs["revision"]) == ("lab/m", "v2")
    # Stored answers are found by `prompt_hash`, so another revision does not reuse them.
    [style] = caption.all_styles
    assert caption.prompt_hash(style) != latest.prompt_hash(style)


def test_two_revisions_are_refused() -> None:
    with pytest.raises(ConfigError, match="revisions v1 and v2: set only one"):
        Caption(engine="vllm", model="lab/m@v1", revision="v2")


def test_zero_engines_and_a_missing_vllm_package_are_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(ConfigError, match="engines is 0: use at least 1"):
        build(Vllm, {"engines": 0})

    # vLLM appears to be missing, so the message shows how to install the extra.
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(MissingExtraError, match=r"\[vllm\].* --constraint .*constraints-vllm.txt"):
        check_vllm(Caption(engine="vllm", model="m"), VLLM)


def test_invalid_engine_arguments_are_reported_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    @dataclass
    class AsyncEngineArgs:
        """Replaces the class of vLLM, which is not installed."""

        max_model_len: int = 0
        tensor_parallel_size: int = 1
        pipeline_parallel_size: int = 1

    monkeypatch.setattr("importlib.util.find_spec", lambda name: name)
    monkeypatch.setitem(sys.modules, "vllm", SimpleNamespace(AsyncEngineArgs=AsyncEngineArgs))

    def check(settings: dict[Any, Any]) -> None:
        check_vllm(Caption(engine="vllm", model="m", engine_kwargs=settings), VLLM)

    # Valid arguments pass. A wrong type, a wrong value and a misspelt name do not.
    check({"tensor_parallel_size": 2, "max_model_len": 8192})
    for settings, message in (
        ({"tensor_parallel_size": "two"}, "`engine_kwargs.tensor_parallel_size` is 'two'"),
        (
            {"pipeline_parallel_size": 0},
            "`engine_kwargs.pipeline_parallel_size` is 0: use an integer",
        ),
        ({"max_model_length": 8192}, "`engine_kwargs.max_model_length`: did you mean `max_model_"),
    ):
        with pytest.raises(ConfigError, match=message) as raised:
            check(settings)
        assert "\n" not in str(raised.value)

    # The patch lets a numeric key pass our own check, so that Ray's configuration rejects it.
    monkeypatch.setattr("inspect.signature", lambda function: SimpleNamespace(parameters={1: None}))
    with pytest.raises(ConfigError, match="valid string") as raised:
        check({1: 2})
    assert "\n" not in str(raised.value)
