"""The paper's recipes, from files to packs to training steps, through the command line.

All scores are computed. The rules that read a model's score are left out, because its weights are
random, and so are the rules against duplicates, because the media repeat.
"""

import io
import json
import os
import statistics
import subprocess
import sys
import tarfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import yaml
from PIL import Image

import nextscale
from benchmarks.gpu.media import write_clips, write_tars
from benchmarks.gpu.networks import PLAIN_SIGLIP_ROWS, load_plain_siglip, to_plain_input
from benchmarks.gpu.setup import DEVICE, Setup, print_rates, print_row
from nextscale.infra.tables.accounting import padded_fraction

ROOT = Path(nextscale.__path__[0])
HEURISTIC_RULES = ("small", "ruined_jpeg", "ruined_tones", "blurred", "too_long", "still")
TABLES_WITH_NETWORKS = ("scores/", "frames/", "captions/", "tokens/")
CAPTION_SENTENCES = 12
TRAINING_STEPS = 3


class Sample(NamedTuple):
    """A reading of nvidia-smi."""

    unix_s: float
    busy: float  # The fraction of the latest interval in which a kernel was running.


def measure_images(setup: Setup) -> None:
    """Score web images, and take a part of them to packs of level 256."""
    folder = setup.folder / "images"
    num_images = setup.scale * setup.choose(16_000, tiny=8)
    write_tars(folder / "data", num_images, short_sides=(384, 512))
    recipe = _read_recipe(setup, "images", folder)
    recipe["documents"]["level"] = setup.choose(256, tiny=64)
    recipe["decide"]["rules"].append({"name": "half", "top": 0.5, "by": "clarity"})
    runs = _pack(recipe, folder, "images", setup.overrides)

    scores = runs["scores/photos/heuristics"]  # The models' scores are computed in the same pass.
    print_rates(
        "images scored per second; the plain script only runs SigLIP 2",
        num_images / _count_working_s(scores),
        _embed_plainly(sorted((folder / "data").iterdir())),
    )
    _train(folder)


def measure_large_images(setup: Setup) -> None:
    """Take images to packs at the recipe's own level of 1024."""
    folder = setup.folder / "large_images"
    num_images = setup.scale * setup.choose(800, tiny=4)
    write_tars(folder / "data", num_images, short_sides=(1100, 1400))
    recipe = _read_recipe(setup, "images", folder)
    recipe["documents"]["level"] = setup.choose(1024, tiny=64)
    _pack(recipe, folder, "large images", setup.overrides)


def measure_clips(setup: Setup) -> None:
    folder = setup.folder / "clips"
    write_clips(folder / "data", setup.scale * setup.choose(64, tiny=1))
    recipe = _read_recipe(setup, "videos", folder)
    recipe["sources"] = [{"name": "clips", "kind": "folder", "path": str(folder / "data")}]
    del recipe["clips"]["given"]
    recipe["documents"]["level"] = setup.choose(512, tiny=64)
    _pack(recipe, folder, "clips", setup.overrides)
    _train(folder)


def _read_recipe(setup: Setup, name: str, folder: Path) -> dict[str, Any]:
    """Return a recipe of the paper for the data in a folder, without rules that need weights."""
    recipe = yaml.safe_load((ROOT / f"pipelines/{name}.yaml").read_text(encoding="utf-8"))
    recipe["workspace"] = str(folder / "workspace")
    recipe["sources"][0]["path"] = str(folder / "data")
    tokenizer = setup.tokenizer
    recipe["tokenizer"] |= {"model": tokenizer.model, "calibration": tokenizer.calibration}
    rules = [rule for rule in recipe["decide"]["rules"] if rule["name"] in HEURISTIC_RULES]
    recipe["decide"] = {"rules": rules}
    del recipe["duplicates"], recipe["hold_out"]
    recipe["train"]["steps"] = TRAINING_STEPS
    recipe["train"]["compile"] = False  # Compiling would take longer than these steps.
    return recipe


def _pack(
    recipe: dict[str, Any], folder: Path, name: str, overrides: Sequence[str]
) -> dict[str, dict[str, Any]]:
    """Run a recipe, print its phases with networks, and return its rows of `runs` by table."""
    captions = recipe.get("captions") or recipe["transitions"]
    with _serve_captions() as url, _watch_gpu() as samples:
        captions["operator"] |= {"base_url": url, "min_match": 0}
        captions.pop("rules", None)
        # One worker would take all requests of so small a job, and be slower than this server.
        captions["pool"] = {"workers": max(1, os.cpu_count() // 2)}
        (folder / "recipe.yaml").write_text(yaml.safe_dump(recipe), encoding="utf-8")
        started_s = time.time()
        _run_command(folder, "pack", *overrides, "--yes")
        duration_s = time.time() - started_s

    query = f"FROM runs WHERE started_unix_s > {started_s} ORDER BY started"
    output = _run_command(folder, "sql", query, "--format", "json")
    runs = {run["table"]: run for run in map(json.loads, output.splitlines())}
    print_row(f"{name}: the whole run, s", f"{duration_s:.0f}")
    for table, run in runs.items():
        if table.startswith(TABLES_WITH_NETWORKS) and run["units"]:
            rate = run["rows_computed"] / _count_working_s(run)
            note = _describe_phase(run, samples)
            print_row(f"{name}: `{table}`, rows/s", f"{rate:,.1f}", note=note)
    return runs


def _count_working_s(run: dict[str, Any]) -> float:
    """Return the seconds from the first batch of a phase's GPU workers to their last."""
    return (run["device_s"] + run["waited_s"]) / run["pool"]["workers"] or run["duration_s"]


def _describe_phase(run: dict[str, Any], samples: Sequence[Sample]) -> str:
    """Describe a phase's size, and how busy the GPU was between its first and last kernel."""
    cpu_ms = 1000 * run["cpu_s"] / run["rows_computed"]
    text = f"{run['rows_computed']:,} rows in {run['duration_s']:.0f} s with the start"
    text += f", {cpu_ms:,.1f} CPU ms each"
    start_s = run["started_unix_s"]
    during = [sample for sample in samples if 0 <= sample.unix_s - start_s <= run["duration_s"]]
    active = [index for index, sample in enumerate(during) if sample.busy > 0.2]
    if not active:
        return text
    busy = statistics.mean(sample.busy for sample in during[active[0] : active[-1] + 1])
    return f"{text}; GPU busy {busy:.0%}, padding {padded_fraction(run):.0%}"


def _train(folder: Path) -> None:
    _run_command(folder, "train")
    [log] = (folder / "workspace").rglob("log.jsonl")
    entries = [json.loads(line) for line in log.read_text(encoding="utf-8").splitlines()]
    losses = ", ".join(f"{entry['loss']:.2f}" for entry in entries)
    print_row(f"{folder.name}: training steps", str(len(entries)), note=f"losses {losses}")


def _run_command(folder: Path, command: str, *arguments: str) -> str:
    """Run a command for a folder's recipe, and return its output. A failure ends the process."""
    call = [sys.executable, "-m", "nextscale", command, "recipe.yaml", *arguments]
    result = subprocess.run(call, cwd=folder, capture_output=True, text=True, check=False)
    if result.returncode:
        sys.exit(f"nextscale {command} has failed:\n{result.stdout}{result.stderr}")
    return result.stdout


@contextmanager
def _serve_captions() -> Iterator[str]:
    """Start a server that answers at once, and yield its address."""
    call = [sys.executable, "-m", "benchmarks.web_scale.server", str(CAPTION_SENTENCES)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(call, cwd=ROOT, text=True, **pipes) as server:
        yield server.stdout.readline().strip()


@contextmanager
def _watch_gpu() -> Iterator[list[Sample]]:
    """Yield a list to which a thread appends the GPU's utilization. Without one, it stays empty."""
    samples: list[Sample] = []
    if DEVICE.type != "cuda":
        yield samples
        return

    gpu = f"GPU-{torch.cuda.get_device_properties(DEVICE).uuid}"
    call = ["nvidia-smi", f"--id={gpu}", "--query-gpu=utilization.gpu", "--loop-ms=100"]
    call.append("--format=csv,noheader,nounits")
    with subprocess.Popen(call, stdout=subprocess.PIPE, text=True) as process:

        def read() -> None:
            for line in process.stdout:
                samples.append(Sample(time.time(), int(line) / 100))

        reader = threading.Thread(target=read)
        reader.start()
        try:
            yield samples
        finally:
            process.terminate()
            reader.join()


def _read_tar(path: Path) -> torch.Tensor:
    """Return the images of a tar, resized to [n, 224, 224, 3]."""
    with tarfile.open(path) as tar:
        files = [tar.extractfile(member).read() for member in tar if member.name.endswith(".jpg")]
    images = [Image.open(io.BytesIO(file)).convert("RGB") for file in files]
    resized = [image.resize((224, 224), Image.Resampling.BILINEAR) for image in images]
    return torch.from_numpy(np.stack(resized))


def _embed_plainly(tars: Sequence[Path]) -> float:
    """Return the images per second of a DataLoader that uses all cores, and feeds SigLIP 2."""
    network = load_plain_siglip()
    loader = torch.utils.data.DataLoader(
        tars,
        batch_size=None,
        collate_fn=_read_tar,
        num_workers=min(len(tars), torch.multiprocessing.cpu_count()),
        multiprocessing_context="fork",  # Other workers would spend seconds on imports.
    )
    num_images = 0
    started_s = time.monotonic()
    for images in loader:
        for batch in images.split(PLAIN_SIGLIP_ROWS):
            num_images += len(network(to_plain_input(batch.numpy())).pooler_output.cpu())
    return num_images / (time.monotonic() - started_s)
