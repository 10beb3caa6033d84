"""A table whose operators may ask a model. This is all that connects asking to the engine."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar, Self

from nextscale.infra.failures import NEARLY_ALL
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.vlm.stored_answers import StoredAnswers
from nextscale.pipelines.asking.answer_loader import AnswerLoader, LoadAnswered
from nextscale.pipelines.asking.ask_servers import ask_servers
from nextscale.pipelines.asking.paid_work import paying
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.loader import Prefetcher
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.pool import Retry, RunCosts


@dataclass(frozen=True)
class AskingPhase(Phase, Prefetcher):
    """A phase that stores the answers of models, and asks servers before its units run."""

    load_answered: LoadAnswered | None = None
    # The workspace with the answers of models, if the table is in a temporary one.
    answers_in: Storage | None = None

    # A retry has discarded the answers of these rows. If it is interrupted, any run asks for them.
    pending: ClassVar[Retry] = Retry(stage="caption", type="bad_answer")

    def update(self, storage: Storage, retry: Retry | None, costs: RunCosts | None) -> TableRecord:
        with paying(storage, self, self.answers_in):
            return super().update(storage, retry, costs)

    @property
    def has_prefetch(self) -> bool:
        return any(operator.asks_server for operator in self.operators)

    def prefetch(self, job: Job, row_counts: Mapping[int, int], costs: RunCosts) -> None:
        ask_servers(job, row_counts, costs)

    def open_loader(self, job: Job) -> AnswerLoader:
        if self.answers_in is None:
            stored = StoredAnswers(job.storage, self.table)
        else:
            stored = StoredAnswers(self.answers_in)
        return AnswerLoader(job, stored, self.load_answered, has_prefetch=self.has_prefetch)

    def with_max_failed(self, of_recipe: float) -> Self:
        """Return the phase with one limit for its failed rows and answers.

        An operator's limit precedes the pool's limit, which precedes ``of_recipe``.
        """
        askers = [item for item in self.operators if isinstance(item, RequestParameters)]
        limits = (asker.max_failed for asker in askers if asker.max_failed is not None)
        limit = next(limits, super().with_max_failed(of_recipe).max_failed)
        operators = tuple(
            replace(item, max_failed=limit) if item in askers and limit != NEARLY_ALL else item
            for item in self.operators
        )
        return replace(self, operators=operators, max_failed=limit)
