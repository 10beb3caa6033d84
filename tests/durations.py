"""Measure the CPU time of tests, and store it in durations.json: `pytest --store-durations`.

For each tier, the file has the seconds that all cases of a test function need together. A case's
time includes other processes, and an equal part of each fixture that it shares with other cases.
Cases that fail or are skipped end early, so they are not measured.
"""

import fcntl
import json
import os
import re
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
INTEGRATION_FIXTURES = {"ray_session", "siglip2", "smolvlm", "sd_vae"}  # Ray, or published models
Durations = dict[str, dict[str, float]]  # CPU seconds by tier and by the name of a test


def name_of(item: pytest.Item) -> str:
    """Return the name under which a test is stored. It survives a move to another folder."""
    return f"{item.path.name}::{getattr(item, 'originalname', item.name)}"


def list_test_names() -> set[str]:
    """Return the names of all tests, without importing their modules."""
    return {
        f"{file.name}::{function}"
        for file in FILE.parent.rglob("test_*.py")
        for function in re.findall(r"def (test_\w+)", file.read_text())
    }


def is_nightly(item: pytest.Item) -> bool:
    return item.get_closest_marker("nightly") is not None


def is_heavy(item: pytest.Item) -> bool:
    """Return whether a test belongs to the integration tests, however fast it is."""
    has_fixture = not INTEGRATION_FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
    return has_fixture or item.get_closest_marker("integration") is not None


def load_durations() -> Durations:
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

    def __init__(self) -> None:
        # The cases by `name_of` and `is_nightly`, including those that are not selected.
        self.cases: dict[tuple[str, bool], list[pytest.Item]] = defaultdict(list)
        self.heavy: set[pytest.Item] = set()
        self.own_seconds: dict[pytest.Item, float] = {}  # These exclude shared fixtures.
        self.fixture_seconds: dict[object, float] = defaultdict(float)
        self.unfinished: set[pytest.Item] = set()

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self.cases[name_of(item), is_nightly(item)].append(item)
        if is_heavy(item):  # Later, tests with a long stored time have the same mark.
            self.heavy.add(item)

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

    def _measure_cases(self) -> dict[pytest.Item, float]:
        """Return the seconds of each case that has passed, with its part of the shared fixtures."""
        num_users = Counter(fixture for item in self.own_seconds for fixture in _fixtures_of(item))
        case_seconds = {}
        for item, own_s in self.own_seconds.items():
            if item not in self.unfinished:
                shares_s = [self.fixture_seconds[f] / num_users[f] for f in _fixtures_of(item)]
                case_seconds[item] = own_s + sum(shares_s)
        return case_seconds

    def _choose_tier(self, cases: list[pytest.Item], mean_s: float) -> str:
        if is_nightly(cases[0]):
            return "nightly"
        is_slow = mean_s >= QUICK_S and not cases[0].get_closest_marker("smoke")
        return "integration" if is_slow or self.heavy.intersection(cases) else "quick"

    def pytest_sessionfinish(self) -> None:
        case_seconds = self._measure_cases()
        with FILE.open("r+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # The other processes of xdist update it too.
            durations: Durations = json.load(file)
            for (name, runs_at_night), cases in self.cases.items():
                measured_s = [case_seconds[case] for case in cases if case in case_seconds]
                if not measured_s:
                    continue
                for tier in ["nightly"] if runs_at_night else ["quick", "integration"]:
                    durations[tier].pop(name, None)
                tier = self._choose_tier(cases, mean(measured_s))
                total_s = round(mean(measured_s) * len(cases), 1)
                if total_s or runs_at_night:
                    durations[tier][name] = total_s

            existing_names = list_test_names()
            for entries in durations.values():
                for name in entries.keys() - existing_names:
                    del entries[name]
            file.seek(0)
            file.truncate()
            file.write(json.dumps(durations, indent=0, sort_keys=True) + "\n")


def _fixtures_of(item: pytest.Item) -> list[object]:
    """Return the definitions of the fixtures that a test uses. pytest has no public list."""
    return [definitions[-1] for definitions in item._fixtureinfo.name2fixturedefs.values()]
