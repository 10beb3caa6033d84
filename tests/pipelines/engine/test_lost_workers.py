"""Helpers of a phase on a cluster that changes: those that send requests, and side workers."""

from concurrent.futures import Future
from unittest.mock import Mock

import psutil
import pytest

from nextscale.infra.errors import WorkerError
from nextscale.pipelines.asking import ask_servers
from nextscale.pipelines.asking.ask_worker import Report
from nextscale.pipelines.asking.questions import Span
from nextscale.pipelines.engine import side_tasks
from nextscale.pipelines.engine.pool import RunCosts
from tests.clusters.servers import wait_until

SPANS = [Span(part, 0, 4) for part in range(10)]


def run_engines(*fates):
    """Return the spans that each engine has answered. An engine works, dies or gets no node."""
    answered = [[] for _ in fates]
    engines = zip(fates, answered, strict=True)

    def start_engine():
        fate, spans = next(engines)

        def call(method, *arguments):
            future = Future()
            if fate == "dies" and method != "confirm_start":
                future.set_exception(ask_servers._WorkerDiedError())
            elif fate != "has no node":
                spans.extend(arguments)
                future.set_result(Report(ask_servers.Counter(), 0, "", frozenset()))
            return future

        return call

    operator = Mock(engine="vllm", gpus_per_engine=1)
    ask_servers._run_spans(
        Mock(phase=Mock(table="t")), operator, SPANS, 2, start_engine, RunCosts()
    )
    return answered


def test_the_requests_of_a_lost_engine_go_to_the_others():
    _, answered, _ = run_engines("dies", "works", "has no node")
    assert sorted(answered) == SPANS


def test_engines_share_the_requests():
    assert list(map(len, run_engines("works", "works"))) == [5, 5]


def test_engines_that_keep_dying_stop_the_run():
    with pytest.raises(WorkerError, match="keep dying"):
        run_engines(*["dies"] * 20)


@pytest.mark.usefixtures("ray_session")
def test_side_workers_follow_the_clusters_size_and_end_with_their_phase(monkeypatch):
    def find_process(job, part):
        return psutil.Process().pid

    monkeypatch.setattr(side_tasks, "RESIZE_S", 0)
    tasks = side_tasks.SideTasks(type("Job", (), {"fences": ()})())
    assert set(tasks.map(find_process, range(4)).values()) == {psutil.Process().pid}
    monkeypatch.setattr(side_tasks, "CPUS_PER_SIDE_WORKER", 2)  # The session has 4 CPUs.
    processes = set(tasks.map(find_process, range(4)).values()) - {psutil.Process().pid}
    assert len(processes) == 2
    tasks.close()
    wait_until(lambda: not any(map(psutil.pid_exists, processes)), timeout_s=60)
