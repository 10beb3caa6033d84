"""Check and configure the vLLM engine for `phases.curate.vllm`, and convert rows to and from it.

Engine arguments follow ``vllm.AsyncEngineArgs``. Column names follow the LLM stages of Ray 2.60.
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

# Ray prepares the images, applies the chat template and tokenizes before the engine runs.
_NUM_CPU_STAGES = 3


def check_vllm(caption: Caption, vllm: Vllm) -> None:
    """Raise ConfigError if vLLM is not installed or its settings are invalid."""
    if importlib.util.find_spec("vllm") is None:
        raise ConfigError(
            "captions.operator.engine is `vllm`, which is not installed: run "
            "pip install 'ray[llm]' on every node with a GPU"
        )
    engine_gpus(caption)  # This validates the parallelism settings.

    known = inspect.signature(importlib.import_module("vllm").AsyncEngineArgs).parameters
    for name in caption.engine_kwargs:
        if name not in known:
            suggestions = difflib.get_close_matches(str(name), known, n=1)
            hint = (
                f"did you mean `{suggestions[0]}`?"
                if suggestions
                else "see vLLM's engine arguments"
            )
            raise ConfigError(f"captions.operator: unknown setting `engine_kwargs.{name}`: {hint}")

    try:
        engine_config(caption, vllm)
    except ValueError as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"captions.operator.engine_kwargs: {reason}") from None


def engine_gpus(caption: Caption) -> int:
    """Return how many GPUs one vLLM engine needs. Raises ConfigError for invalid parallel sizes."""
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
    """Start Ray and wait for the CPUs and GPUs of all engines. Raises ConfigError if too few."""
    gpus = engine_gpus(caption)
    start_ray()
    # Ray would wait forever for actors that do not fit. One more CPU builds the requests.
    num_cpus = _NUM_CPU_STAGES * vllm.cpu_workers + 1
    wait_for_workers("captions by vLLM", num_cpus, num_cpus=1, num_gpus=0, min_workers=num_cpus)
    wait_for_workers(
        "captions by vLLM", vllm.engines, num_cpus=0, num_gpus=gpus, min_workers=vllm.engines
    )


def engine_config(caption: Caption, vllm: Vllm) -> Any:
    """Build the `ray.data.llm` configuration from a caption operator and its resource settings."""
    stage = {"enabled": True, "concurrency": vllm.cpu_workers, "num_cpus": 1.0}
    light_stage = {**stage, "num_cpus": 0.5}
    with ray_llm() as llm:
        return llm.vLLMEngineProcessorConfig(
            model_source=caption.model,
            # Each request has one image, so vLLM need not reserve memory for more.
            engine_kwargs={"limit_mm_per_prompt": {"image": 1}, **caption.engine_kwargs},
            concurrency=vllm.engines,
            batch_size=vllm.batch_rows,
            max_concurrent_batches=vllm.batches,
            accelerator_type=vllm.accelerator_type,
            should_continue_on_error=True,  # A failed request only fails its own row.
            prepare_multimodal_stage=stage,
            chat_template_stage=light_stage,
            tokenize_stage=light_stage,
            detokenize_stage=False,  # The engine already returns text.
        )


def vllm_processor(caption: Caption, vllm: Vllm) -> Any:
    """Build the `ray.data.llm` processor that maps a dataset of caption requests to answers."""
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
    """Convert a row with a chat completion request to the input columns of `ray.data.llm`.

    The column ``request`` is cleared, so that its large image is not passed along twice.
    """
    request = json.loads(row["request"])
    sampling = {name: value for name, value in request.items() if name not in ("model", "messages")}
    return {"messages": request["messages"], "sampling_params": sampling, "request": ""}


def from_vllm(row: dict[str, Any]) -> dict[str, Any]:
    """Convert an output row of `ray.data.llm` to an answer that `keep_answers` can store."""
    num_generated = int(row["num_generated_tokens"])
    return {
        "folder": row["folder"],
        "sample_id": row["sample_id"],
        "key": row["key"],
        "text": row["generated_text"],
        "num_tokens": num_generated,
        # Ray does not pass on the engine's finish reason, so it is inferred from the length.
        "finish_reason": "length" if num_generated >= row["max_tokens"] else "stop",
        "num_prompt_tokens": int(row["num_input_tokens"]),
        "latency_s": float(row["time_taken_llm"]),
    }
