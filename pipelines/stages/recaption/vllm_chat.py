"""The Ray Data actor that answers requests with the code of `vllm serve`, but without HTTP.

Ray's own stages for prompts are not used, because they answer differently from a server. They
ignore the revision and the model's sampling defaults, and only accept sampling parameters.
This module uses internals of Ray and vLLM, so the extra `vllm` selects one release of them.
"""

import asyncio
import json
import os
import time
from collections.abc import AsyncIterator
from dataclasses import asdict, replace
from textwrap import shorten
from typing import Any

from ray.llm._internal.batch.stages.vllm_engine_stage import vLLMEngineStageUDF

from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.chat_completions import answer_in
from nextscale.operators.vlm.stored_answers import Answer


class ChatEngine(vLLMEngineStageUDF):
    """Adds the fields of `Answer` and ``__inference_error__`` to rows with a JSON ``request``."""

    def __init__(self, **settings: Any) -> None:
        settings["expected_input_keys"] = ["request"]
        self.start_failure = ""
        try:
            super().__init__(**settings)
        except (ValueError, OSError, RuntimeError) as error:
            # The first batch reports this, because Ray prints the tracebacks of a constructor.
            self.start_failure = shorten(f"{type(error).__name__}: {error}", 400).rstrip(".")
        else:
            self.handler = _chat_handler(self.llm.engine, self.model)

    async def udf(self, batch: list[dict[str, Any]]) -> AsyncIterator[dict[str, Any]]:  # type: ignore[override, misc]
        """Answer the requests of a batch concurrently. Raises ConfigError without an engine."""
        if self.start_failure:
            raise ConfigError(
                f"captions.operator: vLLM did not start: {self.start_failure}. Check `model` and "
                "`engine_kwargs`: `vllm serve` with the same settings prints the details\n"
            )
        for row in await asyncio.gather(*map(self._answer_row, batch)):
            yield row

    async def _answer_row(self, row: dict[str, Any]) -> dict[str, Any]:
        message = ""
        try:
            answer = await self._ask(json.loads(row["request"]))
        except Exception as error:  # noqa: BLE001 (As in a server, only this request fails.)
            if self.llm.engine.errored:
                os._exit(1)  # Ray replaces the actor and its dead engine, and repeats the batch.
            answer = Answer(text="", num_tokens=None, finish_reason=None)
            message = f"{type(error).__name__}: {error}"
        # The request is cleared, so that its large image is not passed on.
        return row | asdict(answer) | {"request": "", "__inference_error__": message}

    async def _ask(self, body: dict[str, Any]) -> Answer:
        from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest

        started_s = time.monotonic()
        body["model"] = self.model  # The recipe's name may have a revision or be a relative path.
        response = await self.handler.create_chat_completion(ChatCompletionRequest(**body))
        completion = response.model_dump()
        if "error" in completion:
            raise ValueError(completion["error"]["message"])
        return replace(answer_in(completion), latency_s=time.monotonic() - started_s)


def _chat_handler(engine: Any, model: str) -> Any:
    """Return vLLM's handler of /v1/chat/completions for an engine."""
    from vllm.entrypoints.openai.chat_completion.serving import OpenAIServingChat
    from vllm.entrypoints.openai.models.protocol import BaseModelPath
    from vllm.entrypoints.openai.models.serving import OpenAIServingModels
    from vllm.renderers.online_renderer import OnlineRenderer

    settings = {
        "request_logger": None,
        "chat_template": None,
        "chat_template_content_format": "auto",
        "reasoning_parser": engine.vllm_config.structured_outputs_config.reasoning_parser,
        "trust_request_chat_template": True,  # All requests come from the user's own recipe.
    }
    renderer = OnlineRenderer(
        engine.model_config, engine.renderer, trust_request_mm_kwargs=True, **settings
    )
    models = OpenAIServingModels(engine, [BaseModelPath(name=model, model_path=model)])
    return OpenAIServingChat(
        engine, models, response_role="assistant", online_renderer=renderer, **settings
    )
