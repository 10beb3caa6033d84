"""Look after the store of paid results while a phase asks a model."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import answer_files
from nextscale.infra.tables.answer_files import ANSWERS
from nextscale.infra.tables.leases import Lease, hold
from nextscale.infra.tables.names import Tables
from nextscale.operators.vlm.request import RequestParameters
from nextscale.operators.vlm.trial import draw_image
from nextscale.pipelines.engine.phase_spec import PhaseSpec
from nextscale.pipelines.engine.tasks import parallel_map

logger = logging.getLogger(__name__)


@contextmanager
def paying(storage: Storage, phase: PhaseSpec, answers_in: Storage | None) -> Iterator[None]:
    """Wait for other runs with the same questions about a source, and merge the new files after.

    Two copies of a recipe that start together would otherwise both pay for each answer.
    ``answers_in`` is the workspace with the answers, if ``storage`` is a temporary one.
    """
    if not any(operator.asks_model for operator in phase.operators):
        yield
        return
    storage = answers_in or storage

    def log_waiting(lease: Lease) -> None:
        logger.info(f"  {phase.table:<28} waiting: the same questions are asked by {lease}")

    with ExitStack() as leases:
        # An estimate must not wait for days. All runs sort the names, so none waits in a circle.
        for name in () if answers_in else sorted(_name_questions(phase)):
            leases.enter_context(hold(storage, ANSWERS, name, log_waiting))
        yield
    _merge_small_files(storage)


def _name_questions(phase: PhaseSpec) -> set[str]:
    """Return a hash for each combination of a source with a prompt and a model."""
    sources = [record.table for record in phase.inputs if Tables.SAMPLES.includes(record.table)]
    image = draw_image(0)[:1, :1]
    names = set()
    for operator in phase.operators:
        if isinstance(operator, RequestParameters) and operator.asks_model:
            for question in operator.example_questions(image):
                names |= {digest(source, question.key.question) for source in sources}
    return names


def _merge_small_files(storage: Storage) -> None:
    """Merge the files that the workers of all runs have left."""
    refused: set[answer_files.AnswerFile] = set()  # One file of their group is damaged or gone.
    with hold(storage, ANSWERS, "", wait=lambda lease: None):
        while groups := answer_files.plan_merges({*answer_files.list_files(storage)} - refused):
            results = parallel_map(answer_files.merge_files, ((storage, files) for files in groups))
            for files, merged in zip(groups, results, strict=True):
                refused.update(() if merged else files)
