"""Runs that are killed and resumed write the same bytes as one run."""

import pickle

import numpy as np
import pytest

from nextscale.infra.sequence.segments import Text
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients
from nextscale.packing.strategies import Packing
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.write_packs import PackTable
from tests.processes import run_code

RUN = """
import os, pickle, signal, sys
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine import exchange
from nextscale.pipelines.stages.pack import manifest
from nextscale.pipelines.stages.pack import plan as plan_packs
from nextscale.pipelines.stages.pack import write_shards
from nextscale.tokenize_offline import checkpoint  # Otherwise every child would import it.

manifest.FILE_ROWS, plan_packs.PLAN_PART_ROWS, write_shards.PACKS_PER_SHARD = 30, 64, 8
exchange.MAX_SECTIONS = 3  # several passes
storage, packs = pickle.load(open(sys.argv[1], "rb"))
write, left = Storage.write, [0]

def dies(self, relative, data):
    left[0] -= 1
    if not left[0]:
        os.kill(os.getpid(), signal.SIGKILL)
    write(self, relative, data)

Storage.write, status, runs = dies, signal.SIGKILL, 0
while status == signal.SIGKILL:
    runs += 1
    child = os.fork()  # before any threads start
    if not child:
        left[0] = 4 * runs
        packs.materialize(storage)
        os._exit(0)
    status = os.waitpid(child, 0)[1]
print(status, runs, flush=True)
"""


@pytest.mark.integration
def test_repeatedly_killed_runs_write_the_same_bytes(tmp_path, token_table, monkeypatch):
    """Run n is killed before its write 4n, until a run completes."""

    def packs_in(folder):
        storage = Storage(str(tmp_path / folder))
        rng = np.random.default_rng(0)
        components = []
        for name, size, share in (("a-256", 150, 2.0), ("b-256", 80, 3.0)):
            texts = {
                f"{name}{i:03d}": ("text", [Text(rng.integers(0, 100, int(rng.integers(1, 60))))])
                for i in range(size)
            }
            tokens = token_table(storage, name, texts, part_rows=20)
            components.append(PackComponent(name, tokens, share=share, max_epochs=2))
        packing = Packing(tokens_per_pack=100, window=50)
        return storage, PackTable("all", tuple(components), packing, Coefficients(1, 0.01, 0.5))

    def content(storage, packs):
        paths = [path for path, _, _ in storage.find(packs.folder)]
        return {path: storage.read(path) for path in [*paths, f"{packs.table}/_table.json"]}

    # An uninterrupted run writes the reference, with the same small sizes as `RUN`.
    storage, packs = packs_in("whole")
    monkeypatch.setattr("nextscale.pipelines.stages.pack.manifest.FILE_ROWS", 30)
    monkeypatch.setattr("nextscale.pipelines.stages.pack.plan.PLAN_PART_ROWS", 64)
    monkeypatch.setattr("nextscale.pipelines.stages.pack.write_shards.PACKS_PER_SHARD", 8)
    packs.materialize(storage)
    expected_files = content(storage, packs)

    # The reference has several plan parts and shards, so kills can occur between them.
    names = [path.rpartition("/")[2] for path in expected_files]
    assert sum(name.startswith("part-") for name in names) > 2
    assert sum(name.startswith("shard-") for name in names) > 5
    numbered_prefixes = (
        "part-",
        "shard-",
        "00-part.",
        "01-part.",
    )  # The last two contain versions.
    other_names = sorted(name for name in names if not name.startswith(numbered_prefixes))
    assert other_names == [
        "README.md",
        "_table.json",
        "index.parquet",
        "packs.json",
        "provenance.json",
    ]

    # The script `RUN` kills and resumes the same job in another workspace.
    killed_storage, packs = packs_in("killed")
    job = tmp_path / "job"
    job.write_bytes(pickle.dumps((killed_storage, packs)))
    output = run_code(RUN, job)
    # The script prints the exit status of its last run, and the number of runs.
    status, num_runs = map(int, output.splitlines()[-1].split())
    assert (status, num_runs > 3) == (0, True)
    assert content(killed_storage, packs) == expected_files
