"""Which stage of a phase limits its speed, from the seconds that `RunCosts` adds up."""

import math
from collections.abc import Mapping

from nextscale.infra.tables.accounting import padded_fraction

BUSY = 0.9  # share of the time from which GPUs count as the limit
MAX_PADDING = 0.25  # share of the GPUs' rows from which other batch sizes are advised


def busy_fractions(seconds: Mapping[str, float], pool: Mapping[str, float]) -> str:
    """Return the share of time that the workers have spent in each stage; "" before any work.

    ``pool`` contains the `SizedPool.resources`.
    """
    if not seconds.get("device_s"):
        stages = {name: seconds.get(f"{name}_s", 0.0) for name in ("load", "operators", "write")}
        total = sum(stages.values())
        return ", ".join(f"{name} {s / total:.0%}" for name, s in stages.items() if total)
    gpu_s = seconds["device_s"] + seconds["waited_s"]
    cpu_s = gpu_s / pool["workers"] * pool["cpu_workers"]
    # The first units are prepared before the clocks of the GPUs start.
    prepare = min(1.0, (seconds["load_s"] + seconds["operators_s"]) / cpu_s)
    gpu, write = seconds["device_s"] / gpu_s, seconds["write_s"] / cpu_s
    wasted = gpu * padded_fraction(seconds)
    padding = f" (and {wasted:.0%} on padding)" if wasted >= 0.005 else ""
    return f"busy: prepare {prepare:.0%}, GPU {gpu - wasted:.0%}{padding}, write {write:.0%}"


def advise(seconds: Mapping[str, float], pool: Mapping[str, float]) -> str:
    """Return what would make a phase with GPUs faster; "" for other phases."""
    if not seconds.get("device_s"):
        return ""
    busy = seconds["device_s"] / (seconds["device_s"] + seconds["waited_s"])
    if busy >= BUSY and (padding := padded_fraction(seconds)) > MAX_PADDING:
        advice = "raise `gpu_batch_rows` of the pool, or lower `batch_rows` of the operator"
        return f"{padding:.0%} of the GPUs' work was padding: {advice}"
    if busy >= BUSY:
        return f"GPUs were busy {busy:.0%} of the time: only more GPUs would be faster"
    host_s = seconds["load_s"] + seconds["operators_s"] + seconds["write_s"]
    missing = math.ceil(pool["workers"] * host_s / seconds["device_s"]) - pool["cpu_workers"]
    advice = f"add about {math.ceil(missing * pool['num_cpus']):,} CPU cores"
    if missing <= 0:
        advice = "the CPUs would suffice, so raise `unit_rows`, or check if other jobs use them"
    return f"GPUs waited {1 - busy:.0%} of the time: {advice}"
