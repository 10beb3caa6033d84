"""Find paid results under the keys of earlier formats.

No migration can convert these keys, because they cover decoded pixels or a recipe's settings, or
lack a row's id.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Protocol

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import digest, sample_id
from nextscale.infra.tables.answer_files import ANSWERS
from nextscale.infra.tables.answer_store import AnswerStore, Row
from nextscale.infra.tables.records import canonical

PIXEL_KEYS = f"{ANSWERS}/_pixel_keys.json"
"""This file lists the `max_tokens` of the answers from format 7, if the store has such answers."""


class Question(Protocol):
    """What the keys of format 7 need of an `operators.vlm.request.Question`."""

    @property
    def max_tokens(self) -> int: ...

    def hash_requests(self, token_limits: Sequence[int]) -> list[str]: ...


class OldAnswers:
    """The answers in a store that format 7 has paid for."""

    def __init__(self, store: AnswerStore) -> None:
        self._store = store

    @cached_property
    def _token_limits(self) -> list[int] | None:
        try:
            limits: list[int] = self._store.storage.read_json(PIXEL_KEYS)
        except FileNotFoundError:
            return None
        return limits

    @property
    def draws_by_sample(self) -> bool:
        """Whether the ids of samples must draw the styles of captions, as for these answers."""
        return self._token_limits is not None

    def find(self, questions: Sequence[Question]) -> Iterator[tuple[int, Row]]:
        """Yield the index of each answered question with its answer. This decodes their images."""
        if self._token_limits is None:
            return
        candidates = {}
        for index, question in enumerate(questions):
            limits = sorted({question.max_tokens, *self._token_limits})
            with suppress(DecodeError):
                for key, limit in zip(question.hash_requests(limits), limits, strict=True):
                    candidates[key] = index, limit
        found = {row["subject"]: row for row in self._store.find("subject", set(candidates))}
        for key, row in found.items():
            index, limit = candidates[key]
            yield index, row | {"max_tokens": limit}


def add_memory_settings(
    engine_settings: tuple[str, ...], memory_settings: Mapping[str, Any]
) -> tuple[str, ...]:
    """Return a question's ``engine_settings`` as up to 0.4.0, with vLLM's memory settings."""
    if not memory_settings:
        return engine_settings
    engine, arguments = engine_settings
    return engine, json.dumps({**json.loads(arguments), **memory_settings}, sort_keys=True)


def name_image_question(subject: str, settings: Mapping[str, Any], draw: Sequence[Any]) -> str:
    """Return the question under which format 8 stores a generated image."""
    request = [settings[name] for name in ("model", "size", "options")]
    return digest(canonical([subject, *request, *draw]))


def find_edit_question(
    subject: str, settings: Mapping[str, Any], sample_key: str, paid: Mapping[str, Sequence[Row]]
) -> str | None:
    """Return the question under which a row has paid for its edit before questions had its id.

    ``paid`` has the stored results about the subject, by their question.
    """
    question = name_image_question(subject, settings, draw=())
    for row in paid[question]:
        _, _, source = row["table"].partition("/")
        if row["sample_id"] == sample_id(source, sample_key):
            return question
    return None
