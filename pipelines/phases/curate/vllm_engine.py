"""The vLLM engine of `pipelines.phases.curate.vllm`: its checks, its configuration and its rows.

Engine arguments are those of ``vllm.AsyncEngineArgs``. Rows have the columns of Ray 2.60's stages.
"""

import contextlib
import difflib
import importlib
import importlib.util
import inspect
import json
import warnings
from collections.abc import Iterator
from typing import Any

from nextscale.infra.cluster import wait_for_workers
from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.caption import Caption
from nextscale.pipelines.engine.session import start_ray
from nextscale.pipelines.recipes.images import Vllm


def check_vllm(caption: Caption, vllm: Vllm) -> None:
    """Raise ConfigError if vLLM is not installed or its settings are invalid."""
    if importlib.util.find_spec("vllm") is None:
        raise ConfigError(
            "captions.operator.engine is `vllm`, which is not installed: run "
            "pip install 'ray[llm]' on every node with a GPU"
        )
    engine_gpus(caption)
    known = inspect.signature(importlib.import_module("vllm").AsyncEngineArgs).parameters
    for name in caption.engine_kwargs:
        if name not in known:
            near = difflib.get_close_matches(str(name), known, n=1)
            hint = f"did you mean `{near[0]}`?" if near else "see vLLM's engine arguments"
            raise ConfigError(f"captions.operator: unknown setting `engine_kwargs.{name}`: {hint}")
    try:
        engine_config(caption, vllm)
    except ValueError as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"captions.operator.engine_kwargs: {reason}") from None


def engine_gpus(caption: Caption) -> int:
    """Return the number of GPUs of one engine. Raises ConfigError for invalid settings."""
    gpus = 1
    for name in ("tensor_parallel_size", "pipeline_parallel_size"):
        size = caption.engine_kwargs.get(name, 1)
        if not isinstance(size, int) or size < 1:
            raise ConfigError(
                f"captions.operator: `engine_kwargs.{name}` is {size!r}: use an integer from 1"
            )
        gpus *= size
    return gpus


def require_vllm(caption: Caption, vllm: Vllm) -> None:
    """Raise ConfigError if the Ray session has too few CPUs or GPUs for all engines."""
    gpus = engine_gpus(caption)
    start_ray()
    # Ray would wait forever for actors that do not fit. One CPU prepares questions, and three
    # stages run before the engine.
    num_cpus = 3 * vllm.cpu_workers + 1
    wait_for_workers("captions by vLLM", num_cpus, 1, 0, min_workers=num_cpus)
    wait_for_workers("captions by vLLM", vllm.engines, 0, gpus, min_workers=vllm.engines)


def engine_config(caption: Caption, vllm: Vllm) -> Any:
    """Return the `ray.data.llm.vLLMEngineProcessorConfig` of these settings."""
    stage = {"enabled": True, "concurrency": vllm.cpu_workers, "num_cpus": 1.0}
    light = {**stage, "num_cpus": 0.5}
    with ray_llm() as llm:
        return llm.vLLMEngineProcessorConfig(
            model_source=caption.model,
            # Each question has one image, so that vLLM does not reserve memory for more.
            engine_kwargs={"limit_mm_per_prompt": {"image": 1}, **caption.engine_kwargs},
            concurrency=vllm.engines,
            batch_size=vllm.batch_rows,
            max_concurrent_batches=vllm.batches,
            accelerator_type=vllm.accelerator_type,
            should_continue_on_error=True,  # a failed question only fails its row
            prepare_multimodal_stage=stage,
            chat_template_stage=light,
            tokenize_stage=light,
            detokenize_stage=False,  # the engine returns text
        )


def vllm_processor(caption: Caption, vllm: Vllm) -> Any:
    """Return a `ray.data.llm` processor from QUESTIONS to rows for `keep_answers`."""
    config = engine_config(caption, vllm)
    with ray_llm() as llm:
        return llm.build_processor(config, preprocess=to_vllm, postprocess=from_vllm)


@contextlib.contextmanager
def ray_llm() -> Iterator[Any]:
    """Import `ray.data.llm`, which takes a second, and yield it."""
    with warnings.catch_warnings():
        # Ray 2.60 declares its settings with deprecated features of pydantic.
        warnings.simplefilter("ignore", DeprecationWarning)
        yield importlib.import_module("ray.data.llm")


def to_vllm(row: dict[str, Any]) -> dict[str, Any]:
    """Return the columns that the engine's stages read, without the large request."""
    request = json.loads(row["request"])
    sampling = {name: value for name, value in request.items() if name not in ("model", "messages")}
    return {"messages": request["messages"], "sampling_params": sampling, "request": ""}


def from_vllm(row: dict[str, Any]) -> dict[str, Any]:
    """Return a row for `keep_answers` from the engine's columns."""
    generated = int(row["num_generated_tokens"])
    return {
        "folder": row["folder"],
        "sample_id": row["sample_id"],
        "key": row["key"],
        "text": row["generated_text"],
        "num_tokens": generated,
        # Ray does not pass on the engine's reason.
        "finish_reason": "length" if generated >= row["max_tokens"] else "stop",
        "num_prompt_tokens": int(row["num_input_tokens"]),
        "latency_s": float(row["time_taken_llm"]),
    }
