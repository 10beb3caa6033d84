"""Inputs for chains of stages, and the recipes that serve as their references."""

import hashlib
import json
import pickle
import shutil
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa

import nextscale
from nextscale.infra import config
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.trainer.config import TrainConfig
from nextscale.trainer.train import train
from tests.chat_server import completion
from tests.pipelines.projects import TINY_MODEL
from tests.simulated_gpu import simulate_gpu
from tests.tools.init.starter_data import write_event

PHOTOS = ("astronaut.png", "chelsea.png", "china.jpg", "coffee.png", "flower.jpg", "rocket.jpg")


def describe(request):
    """Answer with a text that depends on the images, so that other pixels give other tokens."""
    images = json.dumps(request["messages"]).encode()
    return 200, completion(f"A scene with the number {hashlib.md5(images).hexdigest()[:6]} in it.")


def write_photos(photos, folder, names=PHOTOS):
    """Write photographs, and a file that is not an image."""
    folder.mkdir()
    for name in names:
        shutil.copy(photos / name, folder)
    (folder / "broken.jpg").write_text("<html>")


def write_clips(photos, folder):
    """Write a video, a file that is not a video, and a table with their paths and captions."""
    folder.mkdir()
    write_event(photos, folder / "event.mp4")
    (folder / "broken.mp4").write_text("<html>")
    lines = ["path,caption"]
    for name in ("event", "broken"):
        (folder / f"{name}.txt").write_text("A face flies over a palace.")
        lines.append(f"{folder}/{name}.mp4,A face flies over a palace.")
    (folder.parent / "clips.csv").write_text("\n".join(lines))


def run_recipe(workspace, source, **sections):
    """Pack a source with a recipe that has the names of `add_ids`, and return the packs' folder."""
    tree = {"dataset": "data", "workspace": str(workspace), "tokenize": {}, "pack": {}}
    tree["sources"] = [{"name": "data"} | source]
    return nextscale.run(build_recipe(tree | sections)).packs


def tokens_of(packs):
    """Return the rows of tokens from which the packs in a folder were written, by their ids."""
    workspace, _, name = packs.rpartition("/packs/")
    storage = Storage(workspace)
    paths = load_record(storage, f"tokens/{name}").paths()
    rows = pa.concat_tables(storage.read_table(path) for path in paths).to_pylist()
    return {row["doc_id"]: row for row in rows if not row["error"]}


def shards_of(packs):
    """Return the content of the tars in a folder of packs."""
    storage = Storage(packs)
    return [storage.read(path) for path, *_ in sorted(storage.find("")) if path.endswith(".tar")]


def train_one_step(packs, output):
    """Return the loss of our trainer's first step on packs."""
    settings = {"packs": packs, "output": str(output), "steps": 1, "model": TINY_MODEL}
    train(config.build(TrainConfig, settings | {"restrict_text_vocabulary": True}))
    [line] = Path(output, "log.jsonl").read_text().splitlines()
    return json.loads(line)["loss"]


class LocalDataset:
    """One block that runs each `map_batches` at once. An actor gets the simulated GPU."""

    def __init__(self, rows, calls=()):
        self.rows = rows
        self.context = SimpleNamespace()
        self.calls = calls  # The name of each function so far, and its waits for the GPU.

    def schema(self, fetch_if_missing):
        return SimpleNamespace(base_schema=self.rows.schema)

    def repartition(self, target_num_rows_per_block):
        return self

    def map_batches(self, function, fn_args=(), fn_constructor_args=None, num_gpus=0, **_):
        name = function.__name__
        with simulate_gpu() if num_gpus else nullcontext() as transfers:
            if fn_constructor_args:
                function = function(*pickle.loads(pickle.dumps(fn_constructor_args)))
            rows = function(self.rows, *fn_args)
        return LocalDataset(rows, (*self.calls, (name, transfers and transfers.num_waits)))
