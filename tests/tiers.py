"""A plugin that assigns tests to the tiers of CONTRIBUTING.md, by marks and by measured time."""

from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any

import pytest

from tests.durations import (
    DurationRecorder,
    Durations,
    is_heavy,
    is_nightly,
    load_durations,
    name_of,
)

# The stored durations of each tier may not exceed these CPU seconds.
BUDGETS_S = {"quick": 610, "integration": 4600, "nightly": 9000}
SLICE_S = 480.0  # CPU seconds of the nightly tests in one CI run, unless one case takes longer.
UNMEASURED_NIGHTLY_S = 30.0  # Assumed for a test until its duration is stored.
NIGHTLY_TIMEOUT_S = 3600  # The default of 900 s is too short for some of them on a busy machine.
_SLICE = pytest.StashKey[str]()


def nightly_except(values: Iterable[Any], *in_every_run: Any) -> list[Any]:
    """Return the cases of a slow test. Only those named here are part of every CI run."""
    values = list(values)
    assert all(value in values for value in in_every_run)
    return [
        pytest.param(
            value, marks=pytest.mark.integration if value in in_every_run else pytest.mark.nightly
        )
        for value in values
    ]


def expect_seconds(items: Sequence[pytest.Item], durations: Durations) -> dict[pytest.Item, float]:
    """Return the CPU time of each case, as an equal part of the stored time of its function."""
    num_cases = Counter((name_of(item), is_nightly(item)) for item in items)
    every_run = durations["quick"] | durations["integration"]
    seconds = {}
    for item in items:
        name = name_of(item)
        if is_nightly(item):
            total_s = durations["nightly"].get(name, UNMEASURED_NIGHTLY_S)
        else:
            total_s = every_run.get(name, 0.0)
        seconds[item] = total_s / num_cases[name, is_nightly(item)]
    return seconds


def assign_slices(seconds: Iterable[float]) -> list[int]:
    """Return the slice of each case. A case above `SLICE_S` is a slice of its own.

    Neighbours stay together, because they often share fixtures.
    """
    slices: list[int] = []
    index = 0
    slice_s = 0.0
    for case_s in seconds:
        if slices and slice_s + case_s > SLICE_S:
            index += 1
            slice_s = 0.0
        slice_s += case_s
        slices.append(index)
    return slices


def select_slice(
    items: Sequence[pytest.Item], seconds: Mapping[pytest.Item, float], day: int
) -> tuple[list[pytest.Item], str]:
    """Return all tests but the nightly ones of other days, and a description of this day's slice.

    Consecutive days get consecutive slices, and the first one follows the last one.
    """
    nightly = [item for item in items if is_nightly(item)]
    slices = assign_slices(seconds[item] for item in nightly)
    num_slices = max(slices, default=0) + 1
    todays_index = day % num_slices
    chosen = {item for item, index in zip(nightly, slices, strict=True) if index == todays_index}

    cases_by_file = Counter(item.location[0] for item in chosen)
    files = ", ".join(f"{count} of {file}" for file, count in sorted(cases_by_file.items()))
    description = f"nightly slice {todays_index} (of 0 to {num_slices - 1}): {files}"
    return [item for item in items if item in chosen or not is_nightly(item)], description


def group_of(item: pytest.Item) -> str:
    """Return a name for the tests of one process: a file, or the users of an expensive fixture."""
    fixtures = getattr(item, "fixturenames", ())
    for name in ("ray_session", "qwen", "demo_clips"):
        if name in fixtures:
            return name
    if "table_runs" in fixtures or hasattr(getattr(item, "module", None), "run_code"):
        return "processes"  # Their server imports PyTorch and DeepSpeed once.
    return str(item.path)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--nightly-slice", type=int, help="Run only this day's nightly tests.")
    parser.addoption("--store-durations", action="store_true", help="Update durations.json.")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("store_durations"):
        config.pluginmanager.register(DurationRecorder())


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None]:
    """Mark the tests before `-m` selects them, and then start the longest groups first."""
    durations = load_durations()
    seconds = expect_seconds(items, durations)
    for item in items:
        if is_nightly(item) or is_heavy(item) or name_of(item) in durations["integration"]:
            item.add_marker(pytest.mark.integration)
        if is_nightly(item) and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(NIGHTLY_TIMEOUT_S))
        item.add_marker(pytest.mark.xdist_group(group_of(item)))

    day = config.getoption("nightly_slice")
    if day is not None:
        items[:], description = select_slice(items, seconds, day)
        config.stash[_SLICE] = description
        if hasattr(config, "workeroutput"):
            config.workeroutput["nightly_slice"] = description
    yield

    if hasattr(config, "workeroutput"):  # All processes of xdist should end at the same time.
        group_seconds: dict[str, float] = defaultdict(float)
        for item in items:
            group_seconds[group_of(item)] += seconds[item]
        items.sort(key=lambda item: -group_seconds[group_of(item)])


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Take the slice's description from a worker of xdist, because only workers collect tests."""
    description = getattr(node, "workeroutput", {}).get("nightly_slice")
    if description:
        node.config.stash[_SLICE] = description


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if _SLICE in config.stash:
        terminalreporter.write_line(config.stash[_SLICE])
