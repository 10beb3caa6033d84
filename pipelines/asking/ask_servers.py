"""Get all answers that a phase needs from a server, before its operators run.

    rows to compute -> questions without a stored answer -> server -> answers/ -> the phase

The requests flow continuously, across batches and parts. They never wait for the phase's networks,
and vLLM's engines have released their GPUs when those start.

The rows are divided into *spans* (see `questions`). A finished span leaves a file, so a resumed run
does not even read its rows. Each server starts with one worker, which is an actor on Ray. An
address may stand for many GPUs, so the workers double while they cannot keep their servers busy.
The spans of a worker that dies go to the others, because its node may never be replaced.
"""

import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from typing import Any

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.errors import NextscaleError, WorkerError
from nextscale.infra.tables.answer_files import warn_of_damage
from nextscale.operators.vlm.request import RequestParameters
from nextscale.pipelines.asking.ask_worker import AskWorker, Report
from nextscale.pipelines.asking.questions import Span
from nextscale.pipelines.engine.idle_workers import release_idle_workers
from nextscale.pipelines.engine.in_process import hold_crash_marker, start_ray_after_crash
from nextscale.pipelines.engine.job import Job
from nextscale.pipelines.engine.pool import RunCosts
from nextscale.pipelines.engine.progress import Progress, per_second
from nextscale.pipelines.engine.session import count_workers, start_ray, uses_ray

logger = logging.getLogger(__name__)

SPAN_ROWS = 256
# A worker has this many spans at once, so that it fills a server even if the parts have few rows.
OPEN_SPANS = 128
MIN_ROWS_FOR_RAY = 10_000  # For fewer rows, a second worker does not justify starting Ray.
IDLE_REPORTS = 10  # More workers start once a server was idle in this many reports in a row.
MAX_CRASHES = 2  # A span is repeated this often if its worker dies, and so is a worker's start.
REPORT_S = 1.0
CLOSE_S = 60.0

Worker = Callable[..., Future[Any]]
"""Starts the method of an `AskWorker` that its first argument names, and returns its future."""


class _WorkerDiedError(Exception):
    """A worker has died, or has lost its node."""


def ask_servers(job: Job, row_counts: Mapping[int, int], costs: RunCosts) -> None:
    """Store the answers for all operators of a phase that ask a server.

    Args:
        job: The phase and its workspace.
        row_counts: The number of rows to compute, by the number of their part.
        costs: An accumulator to which the tokens and the workers' time are added.

    Raises:
        ServerUnavailableError: No server has answered for the operator's ``wait_s``.
        FailedRowsError: More answers are unusable than `max_failed` allows.
        ConfigError: vLLM does not start, or the session has too few GPUs for it.
    """
    num_rows = sum(row_counts.values())
    for index, operator in enumerate(job.phase.operators):
        if not num_rows or not operator.asks_server:
            continue
        assert isinstance(operator, RequestParameters)
        start_ray_after_crash(job)
        num_workers = _count_ask_workers(job, operator, num_rows)
        spans = _list_open_spans(job, index, row_counts, ceil_div(num_rows, num_workers))
        if spans:
            with _open_pool(job, index, operator) as start_worker:
                _run_spans(job, operator, spans, min(num_workers, len(spans)), start_worker, costs)


def require_engines(table: str, operator: RequestParameters, *, is_needed: bool = True) -> None:
    """Start Ray, and wait for the GPUs of all vLLM engines. Raises ConfigError if too few exist."""
    from nextscale.infra.nodes import wait_for_workers  # This imports Ray.

    start_ray()
    engines = operator.engines
    num_cpus, num_gpus = _count_resources(operator)
    wait_for_workers(f"vLLM for {table}", engines, num_cpus, num_gpus, engines, is_needed=is_needed)


def _count_resources(operator: RequestParameters) -> tuple[int, int]:
    """Return the CPUs and GPUs that a worker reserves. GPU nodes may offer no CPUs."""
    return (0 if operator.gpus_per_engine else 1), operator.gpus_per_engine


def _count_ask_workers(job: Job, operator: RequestParameters, num_rows: int) -> int:
    """Return the number of engines, or else the pool's `workers`, or else one for each server."""
    table = job.phase.table
    if operator.engine == "vllm":
        require_engines(table, operator)
        return operator.engines
    wanted = job.phase.pool.workers or len(operator.addresses)
    if wanted > 1 and num_rows >= MIN_ROWS_FOR_RAY:
        start_ray()
    return count_workers(f"phase {table}", wanted, num_cpus=1, num_gpus=0) if uses_ray() else 1


def _count_more_workers(job: Job, operator: RequestParameters, num_workers: int) -> int:
    """Return how many workers to add for an idle server. A limit that the user has set holds."""
    has_limit = job.phase.pool.workers or operator.concurrency < RequestParameters.concurrency
    if has_limit or operator.engine == "vllm" or not uses_ray():
        return 0
    table = job.phase.table
    return count_workers(f"phase {table}", 2 * num_workers, num_cpus=1, num_gpus=0) - num_workers


def _list_open_spans(
    job: Job, index: int, row_counts: Mapping[int, int], max_rows: int
) -> list[Span]:
    """Divide the rows into spans, and return those that no earlier run has finished."""
    finished = {path for path, _, _ in job.storage.find(job.prefetched_root)}
    step = min(SPAN_ROWS, max_rows)
    spans = []
    for part, num_rows in row_counts.items():
        starts = range(0, num_rows, step)
        spans += [Span(part, start, min(step, num_rows - start)) for start in starts]
    return [span for span in spans if not finished or span.path(job, index) not in finished]


@contextmanager
def _open_pool(job: Job, index: int, operator: RequestParameters) -> Iterator[Callable[[], Worker]]:
    """Yield a function that starts an actor, or without Ray returns the worker in this process."""
    num_threads = OPEN_SPANS + 2  # The reports and `close` need threads too.
    if not uses_ray():
        worker = AskWorker(job, index)
        with hold_crash_marker(job), ThreadPoolExecutor(num_threads) as threads:

            def call_here(method: str, *arguments: Any) -> Future[Any]:
                return threads.submit(getattr(worker, method), *arguments)

            yield lambda: call_here
        return

    import ray

    def start_actor() -> Worker:
        actor = actor_class.remote(reference, index)
        actors.append(actor)

        def call(method: str, *arguments: Any) -> Future[Any]:
            future: Future[Any] = getattr(actor, method).remote(*arguments).future()
            return future

        return call

    num_cpus, num_gpus = _count_resources(operator)
    if num_gpus:
        release_idle_workers()
    actor_class = ray.remote(AskWorker).options(
        num_cpus=num_cpus,
        num_gpus=num_gpus,
        accelerator_type=operator.accelerator_type,
        max_concurrency=num_threads,
    )
    reference = ray.put(job)
    actors: list[Any] = []
    try:
        yield start_actor
    finally:
        for actor in actors:
            ray.kill(actor)


def _run_spans(
    job: Job,
    operator: RequestParameters,
    spans: Sequence[Span],
    num_workers: int,
    start_worker: Callable[[], Worker],
    costs: RunCosts,
) -> None:
    """Keep the workers supplied with spans until all are done, and close them in any case."""
    meter = _Meter(job.phase.table, sum(span.num_rows for span in spans), costs)
    workers = _Workers(job.phase.table, start_worker, meter)
    waiting = deque(spans)
    running: dict[Future[None], tuple[Worker, Span]] = {}
    num_crashes: Counter[Span] = Counter()
    try:
        workers.add(num_workers)
        while waiting or running:
            workers.admit_started()
            loads = Counter(worker for worker, _ in running.values())
            # A share of the spans is left for the workers that are still starting.
            max_load = min(OPEN_SPANS, ceil_div(len(waiting) + len(running), len(workers)))
            for worker in workers.ready:
                for _ in range(min(max_load - loads[worker], len(waiting))):
                    span = waiting.popleft()
                    running[worker("ask", span)] = worker, span

            done, _ = wait([*running, *workers.starting], REPORT_S, FIRST_COMPLETED)
            for future in done & running.keys():
                worker, span = running.pop(future)
                try:
                    _get_result(future)
                except _WorkerDiedError:
                    workers.replace(worker)
                    num_crashes[span] += 1
                    if num_crashes[span] <= MAX_CRASHES:
                        waiting.append(span)
                    else:
                        _skip_span(job, operator)
            meter.update()
            if waiting and not workers.starting and meter.num_idle_reports >= IDLE_REPORTS:
                meter.num_idle_reports = 0
                workers.add(_count_more_workers(job, operator, len(workers)))
        for worker in workers.ready:
            with suppress(_WorkerDiedError):
                _get_result(worker("finish"))
    finally:
        meter.close_workers(operator.gpus_per_engine)
    meter.progress.close(meter.describe_totals())


class _Workers:
    """The workers of a phase. One only gets spans once it runs, because it may lack a node."""

    def __init__(self, table: str, start_worker: Callable[[], Worker], meter: "_Meter") -> None:
        self.ready: list[Worker] = []
        self.starting: dict[Future[None], Worker] = {}
        self._table = table
        self._start_worker = start_worker
        self._meter = meter
        self._num_failed_starts = 0  # They count since the last successful one.

    def __len__(self) -> int:
        return len(self.ready) + len(self.starting)

    def add(self, count: int) -> None:
        for _ in range(count):
            worker = self._start_worker()
            self.starting[worker("confirm_start")] = worker

    def replace(self, worker: Worker) -> None:
        """Start another worker for one that has died, unless this has been done."""
        if worker in self.ready:
            self.ready.remove(worker)
            self._meter.remove_worker(worker)
            logger.warning(f"  {self._table:<28} a worker died: another one gets its requests")
            self.add(1)

    def admit_started(self) -> None:
        """Make the workers ready that have started. Raises WorkerError if they keep dying."""
        for future in [future for future in self.starting if future.done()]:
            worker = self.starting.pop(future)
            try:
                _get_result(future)
            except _WorkerDiedError as error:
                self._num_failed_starts += 1
                if self._num_failed_starts > MAX_CRASHES * (len(self) + 1):
                    raise WorkerError(
                        f"phase {self._table}: the workers that send requests die when they start, "
                        "and Ray's logs state why"
                    ) from error
                self.add(1)
            else:
                self._num_failed_starts = 0
                self.ready.append(worker)
                self._meter.add_worker(worker)


def _get_result(future: Future[Any]) -> Any:
    """Return a future's result, and raise a user's error without the text that Ray adds."""
    error = future.exception()
    if error is not None and uses_ray():
        import ray

        if isinstance(error, ray.exceptions.RayActorError | ray.exceptions.OutOfMemoryError):
            raise _WorkerDiedError from error
        is_from_task = isinstance(error, ray.exceptions.RayTaskError)
        if is_from_task and isinstance(cause := getattr(error, "cause", None), NextscaleError):
            raise cause from None
    return future.result()


def _skip_span(job: Job, operator: RequestParameters) -> None:
    """Leave a span to the phase, which finds the row that crashes, and asks for the others."""
    if operator.engine == "vllm":
        raise WorkerError(
            f"phase {job.phase.table}: the workers of vLLM keep dying, and Ray's logs state why. "
            "If nodes were lost, run the command again"
        )
    logger.warning(f"  {job.phase.table:<28} a worker died: its rows are asked for later")


class _Meter:
    """Collects the reports of the workers, for the progress line and the costs."""

    def __init__(self, table: str, num_rows: int, costs: RunCosts) -> None:
        self.progress = Progress(f"{table}, requests", num_rows)
        self._costs = costs
        self._totals: Counter[str] = Counter()
        self._pending: dict[Worker, Future[Report]] = {}
        self._started_s: dict[Worker, float] = {}
        self.num_idle_reports = 0  # In this many updates in a row, all workers had an idle server.
        self._latest: dict[Worker, Report] = {}
        self._updated_s = time.monotonic()
        self._lost_s = 0.0  # How long the workers that have died were running.

    def add_worker(self, worker: Worker) -> None:
        self._pending[worker] = worker("take_report")
        self._started_s[worker] = time.monotonic()

    def remove_worker(self, worker: Worker) -> None:
        del self._pending[worker]
        self._latest.pop(worker, None)
        self._lost_s += time.monotonic() - self._started_s.pop(worker)

    def update(self) -> None:
        """Read the reports that have arrived, and request new ones, at most once per `REPORT_S`."""
        if time.monotonic() - self._updated_s < REPORT_S:
            return
        self._updated_s = time.monotonic()
        waited_for = self._describe_wait()
        num_done = self._totals["rows"]
        for worker, future in self._pending.items():
            if future.done():
                self._add(worker, future)
                self._pending[worker] = worker("take_report")

        num_idle = sum(report.has_idle_server for report in self._latest.values())
        self.num_idle_reports = self.num_idle_reports + 1 if num_idle == len(self._pending) else 0
        num_open = sum(report.num_open for report in self._latest.values())
        waits_for = self._describe_wait()
        self.progress.note = f"  {self.describe_totals()}, {waits_for or f'{num_open:,} open'}"
        if waits_for and not waited_for and uses_ray():  # The log of an actor is not shown.
            logger.warning(f"  {waits_for}")
        if self._totals["rows"] > num_done:
            self.progress.add(self._totals["rows"] - num_done)
        self.progress.remind()

    def close_workers(self, gpus_per_worker: int) -> None:
        """Let the workers save their answers and end their servers, and add their last costs."""
        closing = {worker: worker("close") for worker in self._pending}
        wait(closing.values(), CLOSE_S)
        for worker, future in (*self._pending.items(), *closing.items()):
            if future.done():
                self._add(worker, future)
        self.progress.done = min(self._totals["rows"], self.progress.total)
        worker_s = sum(time.monotonic() - started_s for started_s in self._started_s.values())
        worker_s += self._lost_s
        self._costs.add_amounts({"reserved_cpu_s": worker_s, "gpu_s": worker_s * gpus_per_worker})

    def describe_totals(self) -> str:
        totals = self._totals
        elapsed_s = max(time.monotonic() - self.progress.started_s, 1e-9)
        rate = totals["answer_tokens"] / elapsed_s
        speed = f", {per_second(rate)} tokens/s" if rate else ""  # Some servers count no tokens.
        return f"{totals['answers']:,} answers{speed}, {totals['retries']:,} retries"

    def _describe_wait(self) -> str:
        if not self._pending:
            return "waiting for a node" if self._lost_s else ""
        return next((report.waits_for for report in self._latest.values() if report.waits_for), "")

    def _add(self, worker: Worker, future: Future[Report]) -> None:
        try:
            report = _get_result(future)
        except _WorkerDiedError:
            return
        self._latest[worker] = report
        self._totals.update(report.counts)
        for path in report.damaged:
            warn_of_damage(path)
        tokens = report.counts["answer_tokens"] + report.counts["prompt_tokens"]
        self._costs.add_amounts({"vlm_tokens": tokens, "cpu_s": report.counts["cpu_ms"] / 1000})
        self._costs.save_at_intervals()
