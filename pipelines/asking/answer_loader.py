"""Hand the answers of models to the operators of a phase."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import lru_cache, partial

import pyarrow as pa

from nextscale.infra.schema import FILE_HASH, hash_file
from nextscale.infra.store.storage import Storage
from nextscale.operators.vlm.stored_answers import StoredAnswers, use_answers
from nextscale.pipelines.asking.questions import FILE_FACTS, align_spans, read_spans, with_answers
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.loader import Loader, open_loader
from nextscale.pipelines.engine.row_inputs import content_digests

LoadAnswered = Callable[[Storage, pa.Table], pa.Table | None]
"""Loads rows that a server has answered without reading their files again, or returns None."""


class AnswerLoader(Loader):
    """Adds the answers that servers have given before the phase, and opens the stored ones."""

    def __init__(
        self,
        job: Job,
        stored: StoredAnswers,
        load_answered: LoadAnswered | None,
        *,
        has_prefetch: bool,
    ) -> None:
        super().__init__(job)
        self.stored = stored
        self._load_answered = load_answered
        self._has_prefetch = has_prefetch
        self._read_spans = lru_cache(maxsize=1)(partial(read_spans, job))

    def load(self, part: int, rows: pa.Table) -> pa.Table:
        """Add the media to some rows, unless only the questions to a server have needed them."""
        loaded = self._load_without_files(part, rows)
        return super().load(part, rows) if loaded is None else loaded

    def complete(self, part: int, changed: pa.Table) -> pa.Table:
        return with_answers(changed, self._read_spans(part)) if self._has_prefetch else changed

    def operator_context(self) -> AbstractContextManager[None]:
        return use_answers(self.stored)

    def describe_files(self, loaded: pa.Table) -> pa.Table:
        """Return the `FILE_FACTS` of loaded rows, or nulls if `load` reads their files anyway."""
        if self._load_answered is None:
            return pa.Table.from_pylist([{}] * len(loaded), FILE_FACTS)
        hashes = [hash_file(data) if data else None for data in loaded["bytes"].to_pylist()]
        digests = content_digests(loaded, self.job.read_columns(loaded))
        return pa.table([digests, hashes], FILE_FACTS)

    def _load_without_files(self, part: int, rows: pa.Table) -> pa.Table | None:
        """Load rows with their `FILE_FACTS` instead of files, or return None if one is needed."""
        if self._load_answered is None:
            return None
        facts = align_spans(self._read_spans(part), rows)
        if facts[FILE_HASH].null_count:
            return None
        loaded = self._load_answered(self.job.storage, rows)
        if loaded is None:
            return None
        for name in FILE_FACTS.names:
            loaded = loaded.append_column(name, facts[name])
        return loaded


def open_answers(job: Job) -> AnswerLoader:
    """Return the loader of an `AskingPhase`. Keep the result, because it caches indexes."""
    loader = open_loader(job)
    assert isinstance(loader, AnswerLoader)
    return loader
