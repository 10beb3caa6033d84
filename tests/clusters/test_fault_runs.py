"""Photos and videos become a mixture and a model, on three hosts and S3, with all kinds of faults.

The seed chooses their order, moments, hosts and durations. NEXTSCALE_SEEDS=20 runs more seeds.
"""

import json
import math
import os
import random
import threading
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from nextscale.examples.demo.clips import encode_clip
from nextscale.infra.global_settings import STORE_WAIT, STORE_WAIT_S
from nextscale.infra.sql.catalog import connect
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.checkpoint import checkpoint_name, newest_checkpoint, read_state
from nextscale.infra.training.log import read_log
from tests.clusters.hosts import NAMES, Hosts
from tests.clusters.runs import HASHES, POOL, Command, contents, write_photos, write_recipe
from tests.clusters.servers import wait_until
from tests.clusters.store import PASSING, Proxy, new_bucket

pytestmark = pytest.mark.nightly

SEEDS = range(int(os.environ.get("NEXTSCALE_SEEDS", "1")))
NUM_PHOTOS = 12
NUM_VIDEOS = 3
SHOT_S = 3
NUM_STEPS = 24
CHECKPOINT_EVERY = 4
CLARITY = {"name": "heuristics", "operators": ["clarity"], "pool": POOL}
TOKENS = {
    "tokenizer": "nextscale",
    "documents": {"level": 64, "pool": POOL},
    "tokenize": {"operator": {"level": 64}, "pool": POOL},
}
PHOTOS = {"scores": [HASHES, CLARITY], "captions": {"operator": {"engine": "given"}, "pool": POOL}}
VIDEOS = {
    "media": "video",
    "dataset": "clips",
    "clips": {"shots": {}, "pool": {"unit_rows": 1, "batch_rows": 1}},
    "scores": [{"name": "footage", "operators": ["clarity"], "pool": POOL}],
    "frames": {"every_s": 1, "max_frames": 2, "flow": {"method": "dis"}, "pool": POOL},
}
MIXTURE = {
    "kind": "mixture",
    "name": "mixed",
    "components": [
        {"name": "photos", "recipe": "recipe.yaml", "share": 1, "max_epochs": 2},
        {"name": "clips", "recipe": "videos.yaml", "share": 1, "max_epochs": 2},
    ],
    "packing": {"tokens_per_pack": 256},
    "cost_model": "qwen2.5-0.5b",
}
TRAINING = {
    "kind": "decoder_training",
    "steps": NUM_STEPS,
    "epochs": NUM_STEPS,
    "checkpoint_every": CHECKPOINT_EVERY,
    "model": {"hidden_size": 32, "intermediate_size": 32, "num_layers": 1, "num_heads": 2},
    "restrict_text_vocabulary": True,
    "num_threads": 1,
}


def make_video(seed: int) -> bytes:
    """Return a video with a dark and a bright shot, in which a patch moves in a circle."""
    generator = np.random.default_rng(seed)
    patch = Image.fromarray(generator.integers(0, 256, (6, 6, 3), np.uint8)).resize((40, 40))
    backgrounds = [generator.integers(low, low + 120, (8, 8, 3), np.uint8) for low in (20, 130)]

    def paint(time_s: float) -> Image.Image:
        frame = Image.fromarray(backgrounds[time_s >= SHOT_S]).resize((128, 128))
        angle = 1.6 * time_s
        frame.paste(patch, (round(44 + 35 * np.cos(angle)), round(44 + 35 * np.sin(angle))))
        return frame

    return encode_clip(paint, 2 * SHOT_S)


def write_recipes(folder: Path, sources: Storage, workspace: Storage) -> None:
    """Write the recipes of both datasets, of their mixture and of a training on it."""
    location = {"workspace": workspace.root}
    write_recipe(folder, sources, num_images=0, **PHOTOS, **TOKENS, **location)
    videos = {"name": "videos", "kind": "folder", "path": sources.path("videos")}
    recipes = {
        "videos": VIDEOS | TOKENS | location | {"sources": [videos]},
        "mixture": MIXTURE | location,
        "training": TRAINING | {"packs": workspace.path("packs/mixed")},
    }
    for name, recipe in recipes.items():
        (folder / f"{name}.yaml").write_text(json.dumps(recipe))


class FaultRun:
    """The processes of a command that writes ``num_files`` files, and the faults that they meet."""

    last_file: str  # The last fault happens during the first write to a path with this text.

    def __init__(
        self, seed: int, folder: Path, line: str, hosts: Hosts, proxy: Proxy, num_files: int
    ) -> None:
        self.folder = folder
        self.line = line
        self.hosts = hosts
        self.proxy = proxy
        self.choices = random.Random(seed)
        self.errors = random.Random(seed)
        self.written: set[str] = set()
        self.is_away = False
        self.drivers: list[Command] = []
        self.driver_host = "n1"
        self.num_files = num_files
        self.is_near_end = False
        self.may_finish = threading.Event()
        proxy.rule = self.choose_fault

    def choose_fault(self, method: str, path: str) -> str | None:
        if self.is_away:
            return "reset"
        if method == "PUT" and "/leases/" not in path and path not in self.written:
            self.written.add(path)
            if self.last_file in path:
                self.is_near_end = True
            if self.is_near_end:  # A long fault must not outlast the run.
                self.may_finish.wait(60)
        return self.errors.choice(PASSING) if self.errors.random() < 0.05 else None

    def start_driver(self) -> None:
        # Without the variable, a driver that starts during the outage reports a wrong address.
        variables = self.proxy.variables | {
            "RAY_AUTH_MODE": "disabled",
            STORE_WAIT: str(STORE_WAIT_S),
        }
        prefix = self.hosts.on(self.driver_host)
        self.drivers.append(Command(self.folder, self.line, prefix, **variables))

    def wait_for(self, condition: Callable[[], bool]) -> None:
        def is_met() -> bool:
            for driver in self.drivers:
                assert driver.poll() is None, driver.log.read_text()
            return condition()

        wait_until(is_met)

    def wait_for_files(self, count: float) -> None:
        self.wait_for(lambda: len(self.written) >= count or self.is_near_end)

    def outage(self) -> None:
        self.is_away = True
        time.sleep(self.choices.uniform(2, 15))
        self.is_away = False

    def cut_and_heal(self, host: str) -> None:
        self.hosts.cut(host)
        time.sleep(self.choices.uniform(2, 30))
        self.hosts.heal(host)

    def run_with(self, faults: list[Callable[[], None]]) -> None:
        """Run the command to its end, and let the faults happen in a random order."""
        self.start_driver()
        self.choices.shuffle(faults)
        moments = sorted(self.choices.sample(range(3, self.num_files * 3 // 4), len(faults) - 1))
        for moment, fault in zip([*moments, math.inf], faults, strict=True):
            self.wait_for_files(moment)
            print(f"{fault.__name__} after {len(self.written)} files")
            fault()
        self.may_finish.set()
        for driver in self.drivers:
            driver.finish()


class RayRun(FaultRun):
    """A command on Ray, whose drivers are on the host of the head."""

    last_file = "/shard-"  # The packs of the mixture.

    def cut_worker(self) -> None:
        self.cut_and_heal(self.choices.choice(NAMES[1:]))

    def kill_worker(self) -> None:
        host = self.choices.choice(NAMES[1:])
        self.hosts.kill(host)
        self.hosts.start_ray(host)

    def kill_head(self) -> None:
        """The drivers die with it. Workers keep running until the new head has started."""
        self.hosts.kill("n1")
        killed = self.drivers
        self.drivers = []
        for driver in killed:
            driver.wait()
            assert "Traceback" not in driver.log.read_text()
        self.hosts.start_ray("n1")
        for host in NAMES[1:]:
            self.hosts.kill(host)
            self.hosts.start_ray(host)
        for _ in killed:
            self.start_driver()


class TrainingRun(FaultRun):
    """A training with one rank, which continues on another host whenever it has been stopped."""

    last_file = checkpoint_name(NUM_STEPS - CHECKPOINT_EVERY)

    def cut_trainer(self) -> None:
        self.cut_and_heal(self.driver_host)

    def kill_trainer(self) -> None:
        self.hosts.kill(self.driver_host)
        self.drivers.pop().finish(status=-9)
        self.requeue()

    def preempt_trainer(self) -> None:
        trainer = self.drivers.pop()
        trainer.terminate()
        self.may_finish.set()  # The trainer writes a checkpoint before it ends.
        trainer.finish(status=130)
        self.may_finish.clear()
        self.requeue()

    def requeue(self) -> None:
        self.driver_host = self.choices.choice([host for host in NAMES if host != self.driver_host])
        num_written = len(self.written)
        self.start_driver()
        # The next fault must not happen while Python is still starting.
        self.wait_for(lambda: len(self.written) > num_written)


def run_undisturbed(folder: Path, line: str) -> int:
    """Run a command in one process, and return the number of files that it writes."""
    written = set()
    with Proxy() as proxy:
        proxy.rule = lambda method, path: written.add(path) if method == "PUT" else None
        Command(folder, line, **proxy.variables).finish()
    return sum("/leases/" not in path and "in-process" not in path for path in written)


def read_training(workspace: Storage, run: str) -> dict[str, object]:
    """Return a run's losses, the checksums of its last checkpoint, and its trace."""
    output = Storage(workspace.path(run))
    query = """SELECT step, doc_id, loss FROM training_documents
        WHERE training_run = ? ORDER BY ALL"""
    with connect(workspace, query=query) as connection:
        trace = connection.execute(query, [run]).fetchall()
    checkpoint = newest_checkpoint(output.root)
    return {
        "losses": [entry["loss"] for entry in read_log(output.path("log.jsonl"))],
        "checksums": read_state(checkpoint)["checksums"],
        "trace": trace,
    }


@pytest.fixture(scope="module")
def sources(store):
    bucket = new_bucket()
    write_photos(bucket, NUM_PHOTOS)
    for number in range(NUM_VIDEOS):
        bucket.write(f"videos/{number}.mp4", make_video(number))
    return bucket


@pytest.fixture(scope="module")
def packed(sources, tmp_path_factory):
    """The folder of the recipes, and the workspace and number of files of an undisturbed run."""
    folder = tmp_path_factory.mktemp("recipes")
    workspace = Storage(sources.path("ws"))
    write_recipes(folder, sources, workspace)
    return folder, workspace, run_undisturbed(folder, "pack mixture.yaml")


@pytest.fixture(scope="module")
def trained(packed):
    """The results and the number of files of an undisturbed training."""
    folder, workspace, _ = packed
    num_files = run_undisturbed(folder, f"train training.yaml output={workspace.path('reference')}")
    return read_training(workspace, "reference"), num_files


@pytest.mark.parametrize("seed", SEEDS)
def test_faults_do_not_change_a_byte_of_the_tables_and_packs(
    seed, sources, packed, hosts, workspace, tmp_path
):
    # The `packed` fixture has run the same recipes without any faults.
    _, undisturbed, num_files = packed
    expected = contents(undisturbed)
    assert expected["packs"]
    assert expected["shots/videos"]
    write_recipes(tmp_path, sources, workspace)
    for host in NAMES:
        hosts.start_ray(host)
    line = f"pack mixture.yaml --ray {hosts.ray}"
    with Proxy(hosts.gateway) as proxy:
        # The faults happen in a random order. `start_driver` starts a second, competing run.
        run = RayRun(seed, tmp_path, line, hosts, proxy, num_files)
        run.run_with([run.outage, run.kill_worker, run.cut_worker, run.kill_head, run.start_driver])
    assert contents(workspace) == expected
    assert not workspace.find("leases")


@pytest.mark.parametrize("seed", SEEDS)
def test_faults_do_not_change_the_losses_and_weights_of_a_training(seed, packed, trained, hosts):
    folder, workspace, _ = packed
    # The `trained` fixture has run the same training without any faults.
    expected, num_files = trained
    assert len(expected["losses"]) == NUM_STEPS
    # Each video has two shots, and each photo and each shot becomes a document.
    assert len({doc_id for _, doc_id, _ in expected["trace"]}) == NUM_PHOTOS + 2 * NUM_VIDEOS

    # The training meets four faults in a random order, and resumes after each stop.
    name = f"seed-{seed}"
    line = f"train training.yaml output={workspace.path(name)}"
    with Proxy(hosts.gateway) as proxy:
        run = TrainingRun(seed, folder, line, hosts, proxy, num_files)
        run.run_with([run.outage, run.cut_trainer, run.kill_trainer, run.preempt_trainer])
    assert read_training(workspace, name) == expected
    assert not workspace.find(f"{name}/leases")
