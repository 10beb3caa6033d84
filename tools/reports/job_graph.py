"""The graph of a job's tables, with the rows and the time of each, for `status` and the report.

Each table is a node on its own line, and the lines between them lead down to its readers:

    ●    samples/cats
    ●    scores/cats/heuristics
    │ ●  samples/dogs
    │ ●  scores/dogs/heuristics
    ●─┘  decisions/pets
"""

from collections.abc import Iterable, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Any, NamedTuple

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.engine.bottleneck import advise
from nextscale.pipelines.engine.progress import clock
from nextscale.pipelines.recipes.recipe import Recipe

Run = dict[str, Any]
"""The JSON record of the run that has computed a table."""

# The character at a lane that leads to the line's node, by whether the lane continues, and whether
# the connecting line leaves it to the left and to the right.
_JUNCTIONS = {
    (True, False, True): "├",
    (True, True, False): "┤",
    (True, True, True): "┼",
    (False, False, True): "└",
    (False, True, False): "┘",
    (False, True, True): "┴",
}


class Node(NamedTuple):
    """A computed table in the report's graph."""

    lanes: str
    table: str
    run: Run
    continues_lane: bool  # Whether one of its inputs leads straight down to it.


def draw_lanes(inputs: Mapping[str, Sequence[str]]) -> list[str]:
    """Return a line of equal width for each table. ``inputs`` lists inputs before their readers."""
    readers = _direct_readers(inputs)
    lanes: list[set[str]] = []  # Each lane has the tables that it still leads to.
    lines = []
    for table in inputs:
        arriving = [number for number, lane in enumerate(lanes) if table in lane]
        for number in arriving:
            lanes[number].remove(table)
        # The node continues a lane that ends at it, or else takes a free or a new one.
        free = [number for number in (*arriving, *range(len(lanes))) if not lanes[number]]
        if not free:
            lanes.append(set())
        own = free[0] if free else len(lanes) - 1

        first = min([own, *arriving])
        last = max([own, *arriving])
        line = ""
        for number, lane in enumerate(lanes):
            if number == own:
                line += "●"
            elif number in arriving:
                line += _JUNCTIONS[bool(lane), number > first, number < last]
            else:
                line += "│" if lane else "─" if first < number < last else " "
            line += "─" if first <= number < last else " "
        lines.append(line)
        lanes[own] = readers[table]
    return [line.ljust(2 * len(lanes)) for line in lines]


def _direct_readers(inputs: Mapping[str, Sequence[str]]) -> dict[str, set[str]]:
    """Return the readers of each table, without those that also reach it through another input."""
    ancestors: dict[str, set[str]] = {}
    readers: dict[str, set[str]] = {table: set() for table in inputs}
    for table, names in inputs.items():
        known = ancestors.keys() & names
        indirect = set().union(*(ancestors[name] for name in known))
        ancestors[table] = known | indirect
        for name in known - indirect:
            readers[name].add(table)
    return readers


def latest_runs(storage: Storage, tables: Iterable[str]) -> dict[str, Run]:
    """Return the last run of each table that has one, in the order in which they started."""
    # A file's name is its start time, a hyphen, and its table with hyphens for slashes.
    latest = {name.partition("-")[2]: name for name in storage.names("runs")}
    wanted = set(tables)
    keys = {f"{table.replace('/', '-')}.json" for table in wanted}
    names = sorted(latest[key] for key in keys if key in latest)
    runs = (storage.read_json(f"runs/{name}") for name in names)
    return {run["table"]: run for run in runs if run["table"] in wanted}


def divide_passes(runs: Mapping[str, Run]) -> dict[str, Run]:
    """Divide the duration of each shared pass among its score groups, by their operators' time.

    The first group's run contains the whole pass, and the later ones only collect their results.
    """
    divided = {table: dict(run) for table, run in runs.items()}
    for table, run in runs.items():
        followers = [
            name
            for name in run.get("followers", ())
            if name in runs and runs[name]["started_unix_s"] > run["started_unix_s"]
        ]
        busy_s = {
            name: sum(times["busy_s"] for times in runs[name].get("operator_times", ()))
            for name in (table, *followers)
        }
        for name in followers:
            moved_s = run["duration_s"] * busy_s[name] / (sum(busy_s.values()) or 1)
            divided[name]["duration_s"] += moved_s
            divided[table]["duration_s"] -= moved_s
    return divided


def describe_time(run: Run) -> str:
    """Return the duration of a run, and the CPU and GPU time of its workers."""
    times = [clock(run["duration_s"])]
    for device in ("cpu", "gpu"):
        if run.get(f"{device}_s", 0) >= 1:
            times.append(f"{device.upper()} {clock(run[f'{device}_s'])}")
    return ", ".join(times)


def describe_limit(storage: Storage, tables: Iterable[str], since_unix_s: float) -> str:
    """Name the table and the step that took longest since a time, or return "" without any work."""
    runs = latest_runs(storage, tables).values()
    runs_since = [run for run in runs if run["started_unix_s"] >= since_unix_s]
    if not runs_since:
        return ""
    longest = max(runs_since, key=lambda run: run["duration_s"])
    total_s = sum(run["duration_s"] for run in runs_since)
    duration = f"{clock(longest['duration_s'])} of {clock(total_s)}"
    step = f": {longest['limited_by']}" if longest.get("limited_by") else ""
    advice = advise(longest, longest.get("pool", {}))
    name = longest["table"]
    if Tables.SCORES.includes(name):  # The first group of a source also waits for the others.
        name = f"scoring {parse_table(name).name}"
    return f"The longest step was {name} ({duration}){step}. {advice}".rstrip(". ")


def stored_nodes(recipe: Recipe) -> list[Node]:
    """Return the graph of the tables that a dataset has. Its sources are not listed."""
    last_tables = (
        Tables.DECISIONS.of(recipe.dataset),
        Tables.DOCUMENTS.of(recipe.dataset),
        Tables.TOKENS.of(recipe.tokens_name),
        Tables.PACKS.of(recipe.tokens_name),
    )
    tables: set[str] = set()
    for table in last_tables:
        record = load_record(recipe.storage, table)
        if record is not None:
            tables |= {table, *record.inputs}

    runs = divide_passes(latest_runs(recipe.storage, tables))
    sorter: TopologicalSorter[str] = TopologicalSorter()
    for table, run in runs.items():
        sorter.add(table, *(name for name in run["inputs"] if name in runs and name != table))
    try:
        order = list(sorter.static_order())
    except CycleError:  # Two recipes may have computed shared score groups in opposite orders.
        order = list(runs)
    inputs = {table: runs[table]["inputs"] for table in order}
    nodes = []
    above = ""
    for lanes, table in zip(draw_lanes(inputs), inputs, strict=True):
        has_inputs = bool(runs.keys() & inputs[table])
        continues_lane = bool(above) and has_inputs and above[lanes.index("●")] in "●│├┤┼"
        nodes.append(Node(lanes, table, runs[table], continues_lane))
        above = lanes
    return nodes
