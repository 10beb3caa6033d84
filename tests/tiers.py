"""A plugin that assigns tests to the tiers of CONTRIBUTING.md, by marks and by measured time."""

from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any

import pytest

from tests.durations import QUICK_S, DurationRecorder, load_durations, name_of

INTEGRATION_FIXTURES = {"ray_session", "siglip2", "smolvlm", "sd_vae"}  # Ray, or published models
SLICE_S = 480.0  # CPU seconds of the nightly tests in one CI run, unless one case takes longer.
MAX_CASE_S = 1200.0  # A longer case is in no slice, because CI could exceed its time limit.
ALTERNATING_S = 2.0  # CI runs an integration case of this many CPU seconds every second day.
UNMEASURED_NIGHTLY_S = 30.0  # Assumed for a case until its duration is stored.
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


def is_nightly(item: pytest.Item) -> bool:
    return item.get_closest_marker("nightly") is not None


def is_integration(item: pytest.Item, durations: Mapping[str, float]) -> bool:
    """Return whether a test is too heavy for `make test`, even without the mark `integration`."""
    if is_nightly(item) or INTEGRATION_FIXTURES.intersection(getattr(item, "fixturenames", ())):
        return True
    is_slow = durations.get(name_of(item), 0.0) >= QUICK_S
    return is_slow and not item.get_closest_marker("smoke")


def expected_seconds(item: pytest.Item, durations: Mapping[str, float]) -> float:
    """Return the CPU time of a case. Quick cases count as 0."""
    return durations.get(name_of(item), UNMEASURED_NIGHTLY_S if is_nightly(item) else 0.0)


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
    items: Sequence[pytest.Item], durations: Mapping[str, float], day: int
) -> tuple[list[pytest.Item], str]:
    """Return all tests but the nightly ones of other days, and a description of this day's slice.

    Consecutive days get consecutive slices, and the first one follows the last one. The description
    also names the cases that are too long for any slice.
    """
    too_long = [item for item in items if expected_seconds(item, durations) > MAX_CASE_S]
    nightly = [item for item in items if is_nightly(item) and item not in too_long]
    slices = assign_slices(expected_seconds(item, durations) for item in nightly)
    num_slices = max(slices, default=0) + 1
    todays_index = day % num_slices
    chosen = {item for item, index in zip(nightly, slices, strict=True) if index == todays_index}

    cases_by_file = Counter(item.location[0] for item in chosen)
    files = ", ".join(f"{count} of {file}" for file, count in sorted(cases_by_file.items()))
    description = f"nightly slice {todays_index} (of 0 to {num_slices - 1}): {files}"
    for item in too_long:
        description += f"\nonly in `make test-nightly`: {name_of(item)}"
    return [item for item in items if item in chosen or not is_nightly(item)], description


def select_half(
    items: Sequence[pytest.Item], durations: Mapping[str, float], day: int
) -> tuple[list[pytest.Item], str]:
    """Return all tests but the slow integration cases of the next day, and a description.

    Promises run every day. The other slow cases form two halves of neighbours with equal times.
    """
    slow = [
        item
        for item in items
        if expected_seconds(item, durations) >= ALTERNATING_S
        and not any(map(item.get_closest_marker, ("nightly", "promise", "smoke")))
    ]
    seconds = [expected_seconds(item, durations) for item in slow]
    half_s = sum(seconds) / 2
    num_first = sum(end_s <= half_s for end_s in accumulate(seconds))
    left_out = set(slow[:num_first] if day % 2 else slow[num_first:])
    description = f"day {day} leaves out {len(left_out)} of {len(slow)} slow integration cases"
    return [item for item in items if item not in left_out], description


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
    parser.addoption("--nightly-slice", type=int, help="Run only the tests of this day of CI.")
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
    for item in items:
        if is_integration(item, durations):
            item.add_marker(pytest.mark.integration)
        if is_nightly(item) and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(NIGHTLY_TIMEOUT_S))
        item.add_marker(pytest.mark.xdist_group(group_of(item)))

    day = config.getoption("nightly_slice")
    if day is not None:
        items[:], slice_description = select_slice(items, durations, day)
        items[:], half_description = select_half(items, durations, day)
        description = f"{slice_description}\n{half_description}"
        config.stash[_SLICE] = description
        if hasattr(config, "workeroutput"):
            config.workeroutput["nightly_slice"] = description
    yield

    if hasattr(config, "workeroutput"):  # All processes of xdist should end at the same time.
        seconds: dict[str, float] = defaultdict(float)
        for item in items:
            seconds[group_of(item)] += expected_seconds(item, durations)
        items.sort(key=lambda item: -seconds[group_of(item)])


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Take the slice's description from a worker of xdist, because only workers collect tests."""
    description = getattr(node, "workeroutput", {}).get("nightly_slice")
    if description:
        node.config.stash[_SLICE] = description


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if _SLICE in config.stash:
        terminalreporter.write_line(config.stash[_SLICE])
