"""Measure the CPU time of tests, and store it in durations.json: `pytest --store-durations`.

The file has the mean seconds per case of each test function that is slow or nightly. A case's time
includes other processes, and an equal part of each fixture that it shares with other cases. Cases
that fail or are skipped end early, so they are not measured.
"""

import fcntl
import json
import os
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from statistics import mean

import psutil
import pytest

FILE = Path(__file__).with_name("durations.json")
QUICK_S = 0.5  # A test whose cases need less CPU time on average belongs to `make test`.


def name_of(item: pytest.Item) -> str:
    """Return the name under which a test is stored. It survives a move to another folder."""
    return f"{item.path.name}::{getattr(item, 'originalname', item.name)}"


def load_durations() -> dict[str, float]:
    return json.loads(FILE.read_text())


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its descendants, including ended ones."""
    times = os.times()
    seconds = time.process_time() + times.children_user + times.children_system
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            seconds += sum(child.cpu_times()[:4])
    return seconds


class DurationRecorder:
    """A plugin that measures the tests of one process, and updates their entries at its end."""

    def __init__(self, file: Path = FILE) -> None:
        self.file = file
        self.own_seconds: dict[pytest.Item, float] = {}  # These exclude shared fixtures.
        self.fixture_seconds: dict[object, float] = defaultdict(float)
        self.unfinished: set[pytest.Item] = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef) -> Generator[None]:
        if fixturedef.scope == "function":
            return (yield)
        started_s = self._unshared_seconds()
        try:
            return (yield)
        finally:
            elapsed_s = self._unshared_seconds() - started_s
            self.fixture_seconds[fixturedef] += elapsed_s

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None]:
        started_s = self._unshared_seconds()
        try:
            return (yield)
        finally:
            # The time of a process is lost if nobody waits for it, as with Ray's workers.
            self.own_seconds[item] = max(0.0, self._unshared_seconds() - started_s)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if not report.passed:
            self.unfinished.add(item)
        return report

    def _unshared_seconds(self) -> float:
        """Return a CPU clock that omits the finished setups of shared fixtures."""
        return cpu_seconds() - sum(self.fixture_seconds.values())

    def pytest_sessionfinish(self) -> None:
        num_users = Counter(fixture for item in self.own_seconds for fixture in _fixtures_of(item))
        case_seconds = defaultdict(list)
        for item, seconds in self.own_seconds.items():
            if item in self.unfinished:
                continue
            for fixture in _fixtures_of(item):
                seconds += self.fixture_seconds.get(fixture, 0.0) / num_users[fixture]
            case_seconds[name_of(item)].append(seconds)
        nightly = {name_of(item) for item in self.own_seconds if item.get_closest_marker("nightly")}

        with self.file.open("r+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # The other processes of xdist update it too.
            durations = json.load(file)
            for name, seconds in case_seconds.items():
                durations.pop(name, None)
                if mean(seconds) >= QUICK_S or name in nightly:
                    durations[name] = round(mean(seconds), 1)
            file.seek(0)
            file.truncate()
            file.write(json.dumps(durations, indent=0, sort_keys=True) + "\n")


def _fixtures_of(item: pytest.Item) -> list[object]:
    """Return the definitions of the fixtures that a test uses. pytest has no public list."""
    return [definitions[-1] for definitions in item._fixtureinfo.name2fixturedefs.values()]
