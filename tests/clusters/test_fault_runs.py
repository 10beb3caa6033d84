"""A recipe from sources to packs on three hosts and S3, with all kinds of faults in each run.

The seed chooses their order, moments, hosts and durations. NEXTSCALE_SEEDS=20 runs more seeds.
"""

import os
import random
import threading
import time
from pathlib import Path

import pytest

from nextscale.infra.global_settings import STORE_WAIT, STORE_WAIT_S
from nextscale.infra.store.storage import Storage
from tests.clusters.hosts import NAMES, Hosts
from tests.clusters.runs import HASHES, POOL, Command, contents, write_recipe
from tests.clusters.servers import wait_until
from tests.clusters.store import PASSING, Proxy, new_bucket

pytestmark = pytest.mark.nightly

SEEDS = range(int(os.environ.get("NEXTSCALE_SEEDS", "2")))
SETTINGS = {
    "scores": [HASHES, {"name": "heuristics", "operators": ["clarity"], "pool": POOL}],
    "captions": {"operator": {"engine": "given"}, "pool": POOL},
    "documents": {"level": 64, "pool": POOL},
    "tokenize": {"operator": {"level": 64}, "pool": POOL},
    "pack": {"packing": {"tokens_per_pack": 512}, "cost_model": "qwen2.5-0.5b"},
}


class FaultRun:
    """The drivers of a recipe on the host of the head, and the faults that they meet."""

    def __init__(self, seed: int, folder: Path, hosts: Hosts, proxy: Proxy, num_files: int) -> None:
        self.folder, self.hosts, self.proxy = folder, hosts, proxy
        self.line = f"pack recipe.yaml workspace={{}} --ray {hosts.ray}"
        self.choices, self.errors = random.Random(seed), random.Random(seed)
        self.written: set[str] = set()
        self.is_away, self.drivers = False, []
        self.last_moment, self.may_finish = num_files * 4 // 5, threading.Event()
        proxy.rule = self.choose_fault

    def choose_fault(self, method: str, path: str) -> str | None:
        if self.is_away:
            return "reset"
        if method == "PUT" and "/leases/" not in path:
            self.written.add(path)
            if len(self.written) > self.last_moment:  # or a long fault could outlast the run
                self.may_finish.wait(60)
        return self.errors.choice(PASSING) if self.errors.random() < 0.05 else None

    def start(self, workspace: Storage) -> None:
        self.line = self.line.format(workspace.root)
        for host in NAMES:
            self.hosts.start_ray(host)
        self.start_driver()

    def start_driver(self) -> None:
        # Without the variable, a driver that starts during the outage reports a wrong address.
        variables = self.proxy.variables | {
            "RAY_AUTH_MODE": "disabled",
            STORE_WAIT: str(STORE_WAIT_S),
        }
        self.drivers.append(Command(self.folder, self.line, self.hosts.on("n1"), **variables))

    def wait_for_files(self, count: int) -> None:
        def has_written() -> bool:
            for driver in self.drivers:
                assert driver.poll() is None, driver.log.read_text()
            return len(self.written) >= count

        wait_until(has_written)

    def outage(self) -> None:
        self.is_away = True
        time.sleep(self.choices.uniform(2, 15))
        self.is_away = False

    def kill_worker(self) -> None:
        host = self.choices.choice(NAMES[1:])
        self.hosts.kill(host)
        self.hosts.start_ray(host)

    def cut_and_heal(self) -> None:
        host = self.choices.choice(NAMES[1:])
        self.hosts.cut(host)
        time.sleep(self.choices.uniform(2, 30))
        self.hosts.heal(host)

    def kill_head(self) -> None:
        """The drivers die with it. Workers keep running until the new head has started."""
        self.hosts.kill("n1")
        killed, self.drivers = self.drivers, []
        for driver in killed:
            driver.wait()
            assert "Traceback" not in driver.log.read_text()
        self.hosts.start_ray("n1")
        for host in NAMES[1:]:
            self.hosts.kill(host)
            self.hosts.start_ray(host)
        for _ in killed:
            self.start_driver()

    def inject_faults(self) -> None:
        """Let each fault happen at a random moment, before the run has written all of its files."""
        faults = [self.outage, self.kill_worker, self.cut_and_heal, self.kill_head]
        faults.append(self.start_driver)
        self.choices.shuffle(faults)
        moments = sorted(self.choices.sample(range(3, self.last_moment), len(faults)))
        for moment, fault in zip(moments, faults, strict=True):
            self.wait_for_files(moment)
            print(f"{fault.__name__} after {len(self.written)} files")
            fault()
        self.may_finish.set()


@pytest.fixture(scope="module")
def undisturbed(store, tmp_path_factory):
    """The folder of the recipe, and the contents and number of files of a run in one process."""
    folder, bucket, written = tmp_path_factory.mktemp("recipe"), new_bucket(), set()
    write_recipe(folder, bucket, 24, **SETTINGS)
    with Proxy() as proxy:
        proxy.rule = lambda method, path: written.add(path) if method == "PUT" else None
        Command(folder, "pack recipe.yaml", **proxy.variables).finish()
    num_files = sum("/leases/" not in path and "in-process" not in path for path in written)
    return folder, contents(Storage(bucket.path("ws"))), num_files


@pytest.mark.parametrize("seed", SEEDS)
def test_faults_do_not_change_a_byte(seed, undisturbed, hosts, workspace):
    folder, expected, num_files = undisturbed
    with Proxy(hosts.gateway) as proxy:
        run = FaultRun(seed, folder, hosts, proxy, num_files)
        run.start(workspace)
        run.inject_faults()
        for driver in run.drivers:
            driver.finish()
    assert expected["packs"]
    assert contents(workspace) == expected
    assert not workspace.find("leases")
