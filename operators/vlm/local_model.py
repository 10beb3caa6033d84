"""Answers of a vision-language model that runs in this process, with Hugging Face transformers."""

import json
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Any

import torch
import transformers
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.devices import choose_device, choose_dtype
from nextscale.infra.networks.hub import explain_loading, quiet_transformers
from nextscale.infra.networks.memory import cache_models, max_batch_rows
from nextscale.operators.models.transformers_encoder import load_weights
from nextscale.operators.vlm.request import Question, RequestParameters, shrink
from nextscale.operators.vlm.stored_answers import Answer

# An answer loops if it ends with the same tokens three times, and these are not very few.
LOOP_REPEATS = 3
MIN_LOOP_TOKENS = 18


@dataclass(frozen=True)
class LocalModel:
    """A loaded model. ``options`` are passed to its processor."""

    network: Any
    processor: Any
    options: Mapping[str, Any]

    def generate(self, questions: Sequence[Question], options: Mapping[str, Any]) -> list[Answer]:
        """Answer questions with equal parameters. ``options`` are those of ``generate``."""
        parameters = questions[0].parameters
        inputs = self._inputs(questions)
        start = inputs["input_ids"].shape[1]
        sampling: dict[str, Any] = {"do_sample": parameters["temperature"] > 0}
        if sampling["do_sample"]:
            sampling["temperature"] = parameters["temperature"]
        is_seeded = sampling["do_sample"] and "seed" in parameters

        def stop_loops(ids: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
            return torch.tensor([is_loop(row) for row in ids[:, start:].tolist()]).to(ids.device)

        tokenizer = self.processor.tokenizer
        gpus = [self.network.device] if self.network.device.type == "cuda" else []
        with torch.random.fork_rng(gpus, enabled=is_seeded):  # keeps the caller's random numbers
            if is_seeded:
                torch.manual_seed(parameters["seed"])
            output = self.network.generate(
                **inputs,
                **{"pad_token_id": tokenizer.pad_token_id, **sampling, **options},
                max_new_tokens=parameters["max_tokens"],
                stopping_criteria=[stop_loops],
                tokenizer=tokenizer,  # for the option `stop_strings`
            )
        answers = []
        for row, mask in zip(output[:, start:].tolist(), inputs["attention_mask"], strict=True):
            ids = [id_ for id_ in row if id_ != tokenizer.pad_token_id]
            reason = "length" if len(ids) >= parameters["max_tokens"] else "stop"
            text = tokenizer.decode(ids, skip_special_tokens=True)
            reason = "loop" if is_loop(ids) else reason
            answers.append(Answer(text, len(ids), reason, int(mask.sum())))
        return answers

    def choose(self, questions: Sequence[Question]) -> list[Answer]:
        """Return the probabilities of the choices, which all questions share, as JSON."""
        choices, tokenizer = questions[0].choices, self.processor.tokenizer

        def tokens(text: str) -> list[int]:
            return list(tokenizer(text, add_special_tokens=False)["input_ids"])

        # Models may have learned to start with this word, so the choice would not come first.
        start = "Answer:" if self._prompt(questions[0])[-1].isspace() else " Answer:"
        forms = [tokens(f" {choice}") for choice in choices]
        # The space is a token of its own before a digit, for most tokenizers.
        inputs = self._inputs(questions, start + " " * (len(forms[0]) > 1))
        output = self.network.generate(
            **inputs,
            max_new_tokens=1,
            do_sample=False,
            output_logits=True,
            return_dict_in_generate=True,
            pad_token_id=tokenizer.pad_token_id,
        )
        shares = output.logits[0][:, [form[-1] for form in forms]].float().softmax(-1)
        return [
            Answer(json.dumps([dict(zip(choices, row, strict=True))]), 1, "stop", int(mask.sum()))
            for row, mask in zip(shares.tolist(), inputs["attention_mask"], strict=True)
        ]

    def _prompt(self, question: Question) -> str:
        messages = question.messages([{"type": "image"}] * len(question.images))
        return str(self.processor.apply_chat_template(messages, add_generation_prompt=True))

    def _inputs(self, questions: Sequence[Question], end: str = "") -> Any:
        prompts = [self._prompt(question) + end for question in questions]
        start = self.processor.tokenizer.bos_token
        inputs = self.processor(
            text=prompts,
            images=[[Image.fromarray(shrink(image)) for image in q.images] for q in questions],
            add_special_tokens=not (start and prompts[0].startswith(start)),
            padding=True,
            return_tensors="pt",
            **self.options,
        )
        return inputs.to(self.network.device, dtype=self.network.dtype)


def load_model(parameters: RequestParameters, device: str | None = None) -> LocalModel:
    """Return the model of these parameters, which is loaded once. Raises ConfigError."""
    folder = parameters.checkpoint.download()
    network, processor = _load(folder, str(choose_device(device or parameters.device)))
    known = processor.image_processor.to_dict()
    if unknown := [name for name in parameters.processor_options if name not in known]:
        raise ConfigError(
            f"processor_options.{unknown[0]} is unknown: choose one of {', '.join(known)}"
        )
    # SmolVLM would enlarge each image to 2,048 pixels, and encode 17 tiles instead of one.
    defaults = {"do_image_splitting": False} if "do_image_splitting" in known else {}
    return LocalModel(network, processor, defaults | parameters.processor_options)


def answer_all(
    parameters: RequestParameters, questions: Mapping[str, Question]
) -> Iterator[tuple[str, Answer]]:
    """Yield the answer for each key, as soon as its batch is complete."""
    model, size = load_model(parameters), min(parameters.batch_rows, max_batch_rows())

    def kind(key: str) -> tuple[int, tuple[str, ...]]:
        return questions[key].parameters["max_tokens"], questions[key].choices

    for (_, choices), group in groupby(sorted(questions, key=kind), kind):
        keys = list(group)
        for start in range(0, len(keys), size):
            batch, started_s = keys[start : start + size], time.monotonic()
            asked = [questions[key] for key in batch]
            with torch.inference_mode(), quiet_transformers():
                answers = (
                    model.choose(asked) if choices else model.generate(asked, parameters.extra_body)
                )
            for key, answer in zip(batch, answers, strict=True):
                yield key, replace(answer, latency_s=time.monotonic() - started_s)


def is_loop(ids: Sequence[int]) -> bool:
    """Return whether tokens end in a loop."""
    for period in range(1, len(ids) // LOOP_REPEATS + 1):
        length = max(LOOP_REPEATS * period, MIN_LOOP_TOKENS)
        if length <= len(ids) and ids[-length:-period] == ids[period - length :]:
            return True
    return False


@cache_models(1)
def _load(folder: Path, device: str) -> tuple[Any, Any]:
    with explain_loading(str(folder), "a vision-language model"):
        with quiet_transformers():
            processor = transformers.AutoProcessor.from_pretrained(folder, trust_remote_code=False)  # type: ignore[no-untyped-call]
        class_ = transformers.AutoModelForImageTextToText
        network = load_weights(class_, folder, choose_dtype("auto", device))
    processor.tokenizer.padding_side = "left"  # so that all answers start at the same position
    return network.to(device), processor


def check_model(parameters: RequestParameters) -> None:
    """Raise ConfigError if the model cannot be loaded, or does not know one of the options."""
    parameters.checkpoint.check()
    model = load_model(parameters, "cpu")
    _load.cache_clear()  # this process is not a worker
    known = model.network.generation_config.to_dict()
    if unknown := [name for name in parameters.extra_body if name not in known]:
        raise ConfigError(
            f"extra_body.{unknown[0]} is unknown: use a field of transformers' GenerationConfig, "
            "such as repetition_penalty"
        )
