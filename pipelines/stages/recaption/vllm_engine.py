"""Check and configure the vLLM engines for `recaption.vllm`.

Engine arguments follow ``vllm.AsyncEngineArgs``, and requests follow the API of `vllm serve`.
"""

import contextlib
import difflib
import importlib
import inspect
import warnings
from collections.abc import Collection, Iterable, Iterator
from textwrap import shorten
from typing import Any

from nextscale.infra.cluster import wait_for_workers
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import without_revision
from nextscale.infra.user_errors import require_packages
from nextscale.operators.vlm.caption import Caption
from nextscale.pipelines.engine.session import start_ray
from nextscale.pipelines.recipes.images import Vllm

MAX_BATCH_RETRIES = 2  # Each retry waits for a new engine, which takes minutes to start.


def check_vllm(caption: Caption, vllm: Vllm) -> None:
    """Raise MissingExtraError without vLLM, and ConfigError if its settings are invalid."""
    require_packages("vllm")
    from vllm import AsyncEngineArgs

    engine_gpus(caption)  # This validates the parallelism settings.
    known = inspect.signature(AsyncEngineArgs).parameters
    _check_names("engine_kwargs", caption.engine_kwargs, known)
    try:
        engine_config(caption, vllm)
    except ValueError as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"captions.operator.engine_kwargs: {reason}") from None
    if caption.extra_body:
        _check_extra_body(caption)


def _check_extra_body(caption: Caption) -> None:
    """Raise ConfigError for request fields that vLLM would ignore, or refuse for every image."""
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.exceptions import VLLMClientError

    _check_names("extra_body", caption.extra_body, ChatCompletionRequest.model_fields)
    for style in caption.all_styles:
        body = caption.question(style, style.prompt, images=()).body()
        try:
            request = ChatCompletionRequest(**body)
            request.to_sampling_params(style.max_tokens, default_sampling_params={})
        except (ValueError, VLLMClientError) as error:
            raise ConfigError(f"captions.operator.extra_body: {shorten(str(error), 300)}") from None


def _check_names(section: str, names: Iterable[str], known: Collection[str]) -> None:
    """Raise ConfigError if a section of the operator has a setting that is not in ``known``."""
    for name in names:
        if name not in known:
            similar = difflib.get_close_matches(str(name), known, n=1)
            hint = f"did you mean `{similar[0]}`?" if similar else "see vLLM's documentation"
            raise ConfigError(f"captions.operator: unknown setting `{section}.{name}`: {hint}")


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


def phase_cpus(caption: Caption, vllm: Vllm) -> int:
    """Return the number of CPUs: one for each worker and each GPU, and one to store answers."""
    return vllm.cpu_workers + vllm.engines * engine_gpus(caption) + 1


def require_vllm(caption: Caption, vllm: Vllm) -> None:
    """Start Ray and wait for the CPUs and GPUs of all engines. Raises ConfigError if too few."""
    gpus = engine_gpus(caption)
    start_ray()
    # Ray would wait forever for actors that do not fit.
    wait_for_workers(
        "captions by vLLM", vllm.engines, num_cpus=0, num_gpus=gpus, min_workers=vllm.engines
    )
    num_cpus = phase_cpus(caption, vllm)
    wait_for_workers("captions by vLLM", num_cpus, num_cpus=1, num_gpus=0, min_workers=num_cpus)


def engine_config(caption: Caption, vllm: Vllm) -> Any:
    """Build the `ray.data.llm` configuration from a caption operator and its resource settings."""
    with ray_llm() as llm:
        return llm.vLLMEngineProcessorConfig(
            model_source=without_revision(caption.model),
            # Each request has one image, so vLLM need not reserve memory for more.
            engine_kwargs={"limit_mm_per_prompt": {"image": 1}, **caption.vllm_arguments},
            concurrency=vllm.engines,
            batch_size=vllm.batch_rows,
            max_concurrent_batches=vllm.batches,
            accelerator_type=vllm.accelerator_type,
            # `ChatEngine` does the work of these stages.
            prepare_multimodal_stage=False,
            chat_template_stage=False,
            tokenize_stage=False,
            detokenize_stage=False,
        )


def vllm_processor(caption: Caption, vllm: Vllm) -> Any:
    """Build the `ray.data.llm` processor that maps a dataset of caption requests to answers."""
    config = engine_config(caption, vllm)
    with ray_llm() as llm:
        # The import is late because it loads PyTorch and vLLM.
        from nextscale.pipelines.stages.recaption.vllm_chat import ChatEngine

        processor = llm.build_processor(config)
    stage = processor.get_stage_by_name("vLLMEngineStage")
    stage.fn = ChatEngine
    # By default, Ray would repeat a batch forever, even if it ends every engine.
    stage.map_batches_kwargs["max_task_retries"] = MAX_BATCH_RETRIES
    return processor


@contextlib.contextmanager
def ray_llm() -> Iterator[Any]:
    """Import `ray.data.llm`, which takes a second, and yield it."""
    with warnings.catch_warnings():
        # Ray 2.60 declares its settings with deprecated features of pydantic.
        warnings.simplefilter("ignore", DeprecationWarning)
        yield importlib.import_module("ray.data.llm")
