"""The planner at one and ten million documents, beside TRL's `bfd` packer on the same lengths.

    python -m venv peer && peer/bin/pip install trl datasets
    python -m benchmarks.planner [--peer-python peer/bin/python] [--documents 1_000_000 ...]

Lengths: the simulated mixture of packing_strategies.py, packs of 20,480 tokens. In one dimension
(tokens) both solve the same task: ours moves numbers, TRL the tokens themselves, here of one byte
each and in memory, without the files that its `pack_dataset` writes. It gets a million documents at
most, in batches of 1,000 (its default) and of 100,000, which take 2 GB. ``pack_lengths`` packs all
documents at once, for the simulator. ``blend, plan_windows`` is what a mixture of any size goes
through: a stream of batches of each of the four kinds of documents, blended in shares of tokens,
packed and summed up; its last number is how far any 1% of the packs is off the quotas. Every line
is a process of its own; memory is what its peak adds to the input. Times are of one CPU core,
without imports and compilation.
"""

import argparse
import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pyarrow as pa

from benchmarks.packing_strategies import KINDS, SAMPLES, lengths_of, mixture
from nextscale.packing.blend import blend
from nextscale.packing.cost import Coefficients, cost, flop_coefficients, qwen2_5
from nextscale.packing.lower_bound import LowerBound
from nextscale.packing.plan import MANIFEST, plan_windows
from nextscale.packing.simulate import Lengths, pack_lengths
from nextscale.packing.strategies import Packing
from nextscale.packing.summary import PlanSummary
from tests.packing.manifests import default_budget

MIB = 1024
PEER_DOCUMENTS = 1_000_000
PEER_BATCHES = (1_000, 100_000)
WAYS = {
    "pack_lengths, tokens": Packing("fixed_length"),
    "pack_lengths, compute, cap 1.0": Packing(token_slack=1.0),
    "pack_lengths, compute, cap 1.25": Packing(token_slack=1.25),
}
STREAMED = {
    "blend, plan_windows, cap 1.0": Packing(token_slack=1.0),
    "blend, plan_windows, cap 1.25": Packing(token_slack=1.25),
}
BATCH = 1 << 15

MEMORY = """
def peak_kib(reset=False):
    if reset:
        with open("/proc/self/clear_refs", "w") as file:
            file.write("5")
    with open("/proc/self/status") as file:
        return int(file.read().split("VmHWM:")[1].split()[0])
"""

THEIRS = (
    MEMORY
    + """
import json, sys, time
import numpy as np
import pyarrow as pa
from trl.data_utils import _pack_bfd
lengths, capacity, batch = np.load(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
def table(of):
    offsets = np.append(0, np.cumsum(of)).astype(np.int32)
    values = pa.array(np.zeros(int(offsets[-1]), np.int8))
    return pa.table({"input_ids": pa.ListArray.from_arrays(pa.array(offsets), values)})
_pack_bfd(table(lengths[:100]), capacity)
packs, seconds, peak = 0, 0.0, 0
for start in range(0, len(lengths), batch):
    tokens = table(lengths[start : start + batch])
    before = peak_kib(reset=True)
    started = time.process_time()
    packs += len(_pack_bfd(tokens, capacity))
    seconds += time.process_time() - started
    peak = max(peak, peak_kib() - before)
print(json.dumps({"seconds": seconds, "packs": packs, "peak_kib": peak}))
"""
)


def peak_kib(reset: bool = False) -> int:
    scope: dict = {}
    exec(MEMORY, scope)  # one definition for both processes
    return scope["peak_kib"](reset)


def one(way: str, lengths: Lengths, of: Coefficients) -> dict[str, float]:
    """Pack once in this process."""
    packing = WAYS[way]
    few = Lengths(*(counts[:100] for counts in vars(lengths).values()))
    pack_lengths(few, packing, of)  # compiled before the clock
    before = peak_kib(reset=True)
    started = time.process_time()
    packed = pack_lengths(lengths, packing, of)
    seconds = time.process_time() - started
    return {
        "seconds": seconds,
        "packs": packed.num_packs,
        "peak_kib": peak_kib() - before,
        "bound": packed.lower_bound,
        "lost": sum(packed.left_out.values()),
        "imbalance": float(packed.document_cost.max() / packed.document_cost.mean()),
    }


class Stream:
    """Batches of a manifest of one kind of documents, made as they are asked for."""

    def __init__(self, kind: int, n: int, seed: int, of: Coefficients) -> None:
        self.kind, self.n, self.seed, self.of = kind, n, seed, of
        self.seconds = 0.0  # of the CPU, for the input alone

    def counts(self) -> Iterator[tuple[Lengths, np.ndarray]]:
        for start in range(0, self.n, BATCH):
            draw = np.random.default_rng([self.seed, self.kind, start])
            lengths = lengths_of(np.full(min(BATCH, self.n - start), self.kind), draw)
            yield lengths, cost(lengths.counts, self.of)

    def tables(self, packing: Packing, budget: float) -> Iterator[pa.Table]:
        batches = self.counts()
        while True:
            started = time.process_time()
            lengths, costs = next(batches, (None, None))
            if lengths is None:
                return
            n = len(costs)
            known = vars(lengths) | {
                "component": np.full(n, self.kind),
                "doc_id": [f"{i:032x}" for i in range(n)],
                "cost": costs,
            }
            columns = [
                pa.nulls(n, field.type)
                if field.name == "reason"
                else pa.array(known.get(field.name, np.zeros(n))).cast(field.type)
                for field in MANIFEST
            ]
            table = pa.Table.from_arrays(columns, schema=MANIFEST)
            fits = (lengths.num_tokens <= packing.token_cap) & (costs <= budget)
            table = table.filter(pa.array(fits))
            self.seconds += time.process_time() - started
            yield table


def streamed(way: str, n: int, seed: int, of: Coefficients) -> dict[str, float]:
    """Blend and pack streams of `KINDS` in this process, nothing but sums of which is kept."""
    packing = STREAMED[way]
    sample = mixture(1_000_000, seed)
    costs = cost(sample.counts, of)
    budget = default_budget(sample.num_tokens, costs, packing)
    del sample, costs
    streams = [Stream(k, round(n * SAMPLES[k]), seed, of) for k in range(len(KINDS))]
    tokens, lost = [0] * len(KINDS), 0
    for stream in streams:
        for lengths, costs in stream.counts():
            fits = (lengths.num_tokens <= packing.token_cap) & (costs <= budget)
            tokens[stream.kind] += int(lengths.num_tokens[fits].sum())
            lost += int((~fits).sum())
    few = blend([Stream(k, 100, 0, of).tables(packing, budget) for k in range(4)], tokens)
    list(plan_windows(few, packing, budget))  # compiled before the clock
    summary = PlanSummary(packing, budget, tokens)
    before = peak_kib(reset=True)
    started = time.process_time()
    blended = blend([stream.tables(packing, budget) for stream in streams], tokens)
    for table in plan_windows(blended, packing, budget):
        summary.add(table)
    seconds = time.process_time() - started
    return {
        "seconds": seconds - math.fsum(stream.seconds for stream in streams),
        "packs": summary.num_packs,
        "peak_kib": peak_kib() - before,
        "bound": summary.lower_bound,
        "lost": lost,
        "imbalance": summary.imbalance,
        "deviation": float(summary.deviation.max()),
    }


def run(command: list[str]) -> dict[str, float]:
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    return json.loads(done.stdout.splitlines()[-1])


def line(name: str, n: int, result: dict[str, float], bound: float) -> None:
    rest = f"  {result['imbalance']:.4f}  {result['lost']:6,.0f}" if "lost" in result else ""
    rest += f"  {result['deviation']:.3%}" if "deviation" in result else ""
    print(
        f"{name:31} {n:11,} {n / result['seconds']:12,.0f} {result['peak_kib'] / MIB:8,.0f} "
        f"{1024 * result['peak_kib'] / n:8,.0f} {result['packs']:10,.0f} "
        f"{result['packs'] / bound - 1:+8.3%}{rest}",
        flush=True,
    )


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--documents", nargs="+", type=int, default=[1_000_000, 10_000_000])
    options.add_argument("--seed", type=int, default=0)
    options.add_argument("--peer-python", help="a Python that has trl and datasets")
    options.add_argument("--way", choices=WAYS | STREAMED, help=argparse.SUPPRESS)
    args = options.parse_args()
    of = flop_coefficients(qwen2_5("7b"), checkpointing=True)
    if args.way in STREAMED:
        print(json.dumps(streamed(args.way, args.documents[0], args.seed, of)))
        return
    if args.way:
        print(json.dumps(one(args.way, mixture(args.documents[0], args.seed), of)))
        return
    print(
        f"{'planner':31} {'documents':>11} {'documents/s':>12} {'peak MiB':>8} {'B/doc':>8} "
        f"{'packs':>10} {'bound':>8}  cost max/mean, left out, off quota"
    )
    for n in args.documents:
        for way in WAYS | STREAMED:
            ours = [sys.executable, "-m", "benchmarks.planner", "--way", way]
            result = run([*ours, "--documents", str(n), "--seed", str(args.seed)])
            line(way, n, result, result["bound"])
        if args.peer_python and n <= PEER_DOCUMENTS:
            tokens = mixture(n, args.seed).num_tokens
            packing = Packing("fixed_length")
            bound = LowerBound(packing, math.inf)
            bound.add(tokens, np.ones(n))
            with tempfile.TemporaryDirectory() as folder:
                path = str(Path(folder, "lengths.npy"))
                np.save(path, tokens)
                for batch in PEER_BATCHES:
                    result = run(
                        [args.peer_python, "-c", THEIRS, path, str(packing.token_cap), str(batch)]
                    )
                    line(f"trl bfd, batches of {batch:,}", n, result, bound.num_packs)


if __name__ == "__main__":
    main()
