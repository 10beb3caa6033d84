"""Runs on a cluster that starts empty, grows and shrinks. Its GPUs are only numbers."""

import io
import itertools
import json
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import nextscale
from nextscale.examples.demo.photographs import read_photographs
from nextscale.infra.image.pixels import encode_jpeg
from nextscale.infra.store.storage import Storage
from tests.chat_server import chat_server, completion
from tests.clusters.autoscaler import autoscaled_cluster
from tests.clusters.runs import Command, contents, write_photos
from tests.clusters.servers import wait_until

pytestmark = pytest.mark.nightly

OPERATORS = """
import itertools, os, pathlib, time
from dataclasses import dataclass

import pyarrow as pa
import ray

import nextscale

@dataclass(frozen=True)
class HasGpu(nextscale.Operator):
    reads = ("width",)
    writes = pa.schema([("has_gpu", pa.bool_())])
    needs_device = True

    def __call__(self, batch):
        has_gpu = bool(os.environ.get("CUDA_VISIBLE_DEVICES"))
        return batch.append_column("has_gpu", pa.array([has_gpu] * len(batch)))

row_numbers = itertools.count()

@dataclass(frozen=True)
class SlowOnGpu(HasGpu):
    def __call__(self, batch):
        node_id = ray.get_runtime_context().get_node_id()
        pathlib.Path(f"gpu-{node_id}-{ray.get_gpu_ids()[0]}").touch()
        for _ in range(len(batch)):
            # Ray Data only doubles its request after a first block, so that one is faster.
            if not os.path.exists("continue"):
                time.sleep(0.02 if next(row_numbers) < 128 else 0.4)
        return super().__call__(batch)

def wait(batch):
    pathlib.Path("waiting").touch()
    while not os.path.exists("continue"):
        time.sleep(0.2)
    return batch.append_column("one", pa.array([1] * len(batch), pa.int32()))
"""
STEP = """
import os, sys, time
from nextscale.infra.cluster import session
from nextscale.pipelines.engine.tasks import parallel_map

with session(sys.argv[1], wait_s=300):
    for _ in parallel_map(time.sleep, [(2,)] * 1000):
        if os.path.exists("continue"):
            break
"""


def write_recipe(folder, *groups):
    write_photos(Storage(str(folder)), 8)
    (folder / "own.py").write_text(OPERATORS)
    recipe = {"dataset": "photos", "workspace": "ws", "documents": {"level": 64}}
    recipe["sources"] = [{"name": "a", "kind": "folder", "path": "source"}]
    recipe["scores"] = [{"name": "model", "operators": [{"use": "own:HasGpu"}]}, *groups]
    (folder / "recipe.yaml").write_text(json.dumps(recipe))


def count_on_gpu(folder):
    with nextscale.connect(folder / "ws") as con:
        [(count,)] = con.sql("SELECT count_if(has_gpu) FROM scores_model").fetchall()
    return count


def test_a_gpu_node_runs_only_while_a_model_needs_it(tmp_path):
    # The gate keeps the second group out of the first group's pass.
    waits = {"use": "own:wait", "reads": ["width"], "columns": {"one": "int32"}}
    pool = {"unit_rows": 1, "workers": 8}
    write_recipe(tmp_path, {"name": "slow", "gate": "has_gpu", "operators": [waits], "pool": pool})
    with autoscaled_cluster(tmp_path / "head.txt", idle_s=10, cpu=3, gpu=2) as cluster:
        line = f"curate recipe.yaml --ray {cluster.address}"
        command = Command(tmp_path, line, **cluster.variables)
        wait_until(lambda: command.poll() is not None or (tmp_path / "waiting").exists())
        assert command.poll() is None, command.log.read_text()
        # The waiting phase wants more CPUs than the group has.
        wait_until(lambda: len(cluster.list_nodes("cpu")) == 3 and not cluster.list_nodes("gpu"))
        num_gpu_nodes = len(cluster.list_nodes("gpu", with_ended=True))
        (tmp_path / "continue").touch()
        command.finish()
        assert len(cluster.list_nodes("gpu", with_ended=True)) == num_gpu_nodes
    assert count_on_gpu(tmp_path) == 8


def test_a_phase_gets_all_allowed_gpu_nodes_although_it_asks_for_more(tmp_path):
    # Ray Data doubles its request from 4 GPUs to 8, but the group only allows 6.
    num_images = 6_000  # The phase must have enough blocks for all workers, and outlast the growth.
    image = encode_jpeg(np.zeros((32, 32, 3), np.uint8))
    with tarfile.open(tmp_path / "photos.tar", "w") as tar:
        for number in range(num_images):
            member = tarfile.TarInfo(f"{number}.jpg")
            member.size = len(image)
            tar.addfile(member, io.BytesIO(image))
    (tmp_path / "own.py").write_text(OPERATORS)
    recipe = {"dataset": "photos", "workspace": "ws", "documents": {"allow_no_text": True}}
    recipe["sources"] = [{"name": "a", "kind": "webdataset", "path": "photos.tar"}]
    operators = [{"use": "own:SlowOnGpu"}]
    recipe["scores"] = [{"name": "model", "operators": operators, "pool": {"unit_rows": 128}}]
    (tmp_path / "recipe.yaml").write_text(json.dumps(recipe))

    def count_used_gpus():
        return len(list(tmp_path.glob("gpu-*")))

    limits = {"gpus_per_node": 2, "cpu": 1, "gpu": 3}
    with autoscaled_cluster(tmp_path / "head.txt", idle_s=300, **limits) as cluster:
        line = f"curate recipe.yaml --ray {cluster.address} --yes"
        command = Command(tmp_path, line, **cluster.variables)
        try:
            wait_until(lambda: command.poll() is not None or count_used_gpus() == 6)
        finally:
            (tmp_path / "continue").touch()
            command.finish()
    assert count_used_gpus() == 6
    assert "infeasible" not in command.log.read_text()
    assert count_on_gpu(tmp_path) == num_images


def test_a_cluster_without_gpus_grows_for_plain_tasks_and_runs_models_on_cpus(tmp_path):
    write_recipe(tmp_path)
    with autoscaled_cluster(tmp_path / "head.txt", idle_s=300, cpu=4) as cluster:
        variables = [f"{name}={value}" for name, value in cluster.variables.items()]
        arguments = ["env", *variables, sys.executable, "-c", STEP, cluster.address]
        with subprocess.Popen(arguments, cwd=tmp_path) as step:
            try:
                wait_until(lambda: step.poll() is not None or len(cluster.list_nodes("cpu")) == 4)
            finally:
                (tmp_path / "continue").touch()
        assert step.returncode == 0
        line = f"curate recipe.yaml --ray {cluster.address}"
        Command(tmp_path, line, **cluster.variables).finish()
    assert count_on_gpu(tmp_path) == 0


@pytest.mark.usefixtures("siglip2", "sd_vae")
def test_the_papers_recipe_survives_the_loss_of_a_cpu_node_and_a_gpu_node(bucket, tmp_path):
    for photograph in itertools.islice(read_photographs(), 8):
        bucket.write(f"photos/{photograph.stem}.jpg", photograph.read())
        bucket.write(f"photos/{photograph.stem}.txt", f"a photo: {photograph.stem}".encode())

    answer = completion("A photograph that shows its subject in daylight, from the front.")
    with chat_server(lambda request: (200, answer)) as url, ThreadPoolExecutor() as threads:
        options = f"--paper --server {url} -w {bucket.path('ws')}"
        Command(tmp_path, f"init images {bucket.path('photos')} {options}").finish()
        pack = "pack images.yaml documents.level=64 decide.balance=null captions.rules=[] --yes"
        with autoscaled_cluster(tmp_path / "head.txt", idle_s=300, cpu=2, gpu=1) as cluster:
            run = Command(tmp_path, f"{pack} --ray {cluster.address}", **cluster.variables)

            def kill_when(group, is_due):
                wait_until(lambda: run.poll() is not None or is_due(), timeout_s=900)
                assert run.poll() is None, run.log.read_text()
                cluster.kill_node(group)

            # The CPU node dies while it prepares images, and the GPU node while it tokenizes.
            kills = [
                threads.submit(kill_when, "cpu", lambda: cluster.has_actor_on("gpu")),
                threads.submit(
                    kill_when,
                    "gpu",
                    lambda: "extract_codes" in run.log.read_text() and cluster.has_actor_on("gpu"),
                ),
            ]
            run.finish()
            assert [kill.result() for kill in kills] == [None, None]
            for group in ("cpu", "gpu"):
                assert len(cluster.list_nodes(group, with_ended=True)) > len(
                    cluster.list_nodes(group)
                )
        Command(tmp_path, f"{pack} --num-cpus 1 workspace={bucket.path('alone')}").finish()

    shards = [contents(Storage(bucket.path(name)))["packs"] for name in ("ws", "alone")]
    assert shards[0]
    assert shards[0] == shards[1]
    with nextscale.connect(bucket.path("ws")) as con:
        on_gpus = con.sql('SELECT DISTINCT "table" FROM runs WHERE gpu_s > 0').fetchall()
    assert {table.partition("/")[0] for (table,) in on_gpus} >= {"scores", "tokens"}
