"""How busy a simulated GPU is with three stages, and with one fused stage.

    python -m benchmarks.gpu_stages decode     # real JPEGs of 3 megapixels, on 2 cores
    python -m benchmarks.gpu_stages model      # the same with an ImageModel, and default settings
    python -m benchmarks.gpu_stages nodes      # slow preparation, 12 CPUs on two nodes
    python -m benchmarks.gpu_stages index      # 64 tars on S3 with 50 ms of latency

A number after the name sets the number of images or tars.

The simulated device only waits. Busy shares count from its first to its last batch.
"""

import io
import logging
import os
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import ray
from PIL import Image
from skimage import data

from nextscale.infra.cluster import session
from nextscale.infra.image.pixels import decode, images_of, resize_crop
from nextscale.infra.networks import devices
from nextscale.operators.models.image_model import ImageModel
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine import on_ray, small_phases
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from tests.pipelines.scoring import score_source


@dataclass(frozen=True)
class Device(Operator):
    reads = ("image",)
    writes = pa.schema([("mean", pa.float32())])
    needs_device = True
    version = 1

    log: str
    device_s: float  # per image
    prepare_s: float = 0.0

    def preprocess(self, batch):
        time.sleep(self.prepare_s * len(batch))
        return [resize_crop(image, 224, 224)[0] for image in images_of(batch)]

    def infer(self, batch, inputs):
        started_s = time.time()
        time.sleep(self.device_s * len(batch))
        with open(self.log, "a") as file:
            file.write(f"{started_s} {time.time()}\n")
        return batch.append_column("mean", pa.array([x[0, 0, 0] for x in inputs], pa.float32()))


@dataclass(frozen=True)
class Model(ImageModel):
    columns = ("mean",)
    version = 1

    log: str = ""
    device_s: float = 0.0  # per image

    def to_input(self, image):
        return resize_crop(image, 224, 224)[0]

    def load(self, device):
        return time.sleep

    def infer(self, batch, inputs):
        with patch.object(devices, "has_reserved_gpu", return_value=False):  # It is simulated.
            return super().infer(batch, inputs)

    def score(self, network, inputs):
        started_s = time.time()
        network(self.device_s * len(inputs))
        with open(self.log, "a") as file:
            file.write(f"{started_s} {time.time()}\n")
        return inputs[:, 0, 0, 0]


def write_images(folder: Path, count: int, size: tuple[int, int]) -> bytes:
    folder.mkdir()
    image = np.asarray(Image.fromarray(data.astronaut()).resize(size, Image.Resampling.BICUBIC))
    noise = np.random.default_rng(0).normal(0, 6, image.shape)  # as of a camera
    Image.fromarray((image + noise).clip(0, 255).astype(np.uint8)).save(
        folder / "0.jpg", quality=92
    )
    for number in range(1, count):
        os.link(folder / "0.jpg", folder / f"{number}.jpg")
    return (folder / "0.jpg").read_bytes()


def fused_dataset(*arguments, num_blocks: int):
    """Return the dataset in which one actor does all stages. It chooses its own blocks."""
    return on_ray._dataset(*arguments)


def busy_fraction(
    folder: Path, name: str, device: Device | Model, unit_rows: int | None = None
) -> float:
    device = replace(device, log=str(folder / f"{name}.log"))
    group = {"name": name, "operators": [device], "pool": {"unit_rows": unit_rows}}
    source = {"name": "images", "kind": "folder", "path": str(folder / "images")}
    tree = {"dataset": "a", "workspace": str(folder / "ws"), "sources": [source], "scores": [group]}
    recipe = build_recipe(tree)
    [samples] = index_sources(Run(recipe))
    dataset = fused_dataset if name == "fused" else on_ray._staged_dataset
    with (
        patch.object(on_ray, "_staged_dataset", dataset),
        patch.object(small_phases, "MAX_UNITS", 0),
    ):
        started_s = time.time()
        score_source(recipe, recipe.sources[0], samples)
    starts, ends = np.loadtxt(device.log, ndmin=2).T
    share = (ends - starts).sum() / (ends.max() - starts.min())
    whole = (ends - starts).sum() / (time.time() - started_s)
    print(f"{name:<8} busy {share:.0%}, and {whole:.0%} with the start and the end of the phase")
    return float(share)


def write_camera_images(folder: Path, num_images: int) -> float:
    """Write large JPEGs, and return the CPU seconds in which one is decoded and resized."""
    file = write_images(folder / "images", num_images, (2000, 1500))
    started_s = time.process_time()
    for _ in range(50):
        resize_crop(decode(file, 512).rgb, 224, 224)
    image_s = (time.process_time() - started_s) / 50
    print(f"one core needs {image_s * 1000:.1f} ms per image")
    return image_s


def measure_model(folder: Path, num_images: int = 2048) -> None:
    image_s = write_camera_images(folder, num_images)
    # Batches have the size that a GPU gets by default.
    model = Model(str(folder / "images/0.jpg"), batch_rows=32, device_s=image_s)
    with session(num_cpus=2):
        busy_fraction(folder, "stages", model)


def measure_decoding(folder: Path, num_images: int = 2048) -> None:
    image_s = write_camera_images(folder, num_images)
    with session(num_cpus=2):
        for name in ("fused", "stages"):
            busy_fraction(folder, name, Device("", 0.7 * image_s), 64)


def measure_nodes(folder: Path, num_images: int = 3072) -> None:
    write_images(folder / "images", num_images, (64, 64))
    with session(num_cpus=4):
        del os.environ["RAY_OVERRIDE_RESOURCES"]
        address = ray.get_runtime_context().gcs_address
        start = [sys.executable, "-m", "ray.scripts.scripts", "start", "--block", "--num-cpus=8"]
        with subprocess.Popen([*start, "--address", address], stdout=subprocess.DEVNULL) as node:
            while len(ray.nodes()) < 2:
                time.sleep(0.1)
            try:
                staged = busy_fraction(folder, "stages", Device("", 0.015, 0.12), 32)
                for file in sorted((folder / "images").iterdir())[192:]:
                    file.unlink()
                fused = busy_fraction(folder, "fused", Device("", 0.015, 0.12), 32)
                print(f"{staged / fused:.1f} times as many images per GPU hour")
            finally:
                node.terminate()


def measure_indexing(_: Path, num_tars: int = 64) -> None:
    import s3fs
    from moto.moto_server import werkzeug_app as moto
    from werkzeug.serving import make_server

    app = moto.DomainDispatcherApplication(moto.create_backend_app)

    def answer(environ, start_response):
        time.sleep(0.05)
        return app(environ, start_response)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    handler = moto.MotoRequestHandler
    server = make_server("127.0.0.1", 0, answer, threaded=True, request_handler=handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    os.environ["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{server.port}"
    os.environ["AWS_ACCESS_KEY_ID"] = os.environ["AWS_SECRET_ACCESS_KEY"] = "testing"
    archive = io.BytesIO()
    store = s3fs.S3FileSystem()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for number in range(16):
            member = tarfile.TarInfo(f"{number}.jpg")
            member.size = 600_000
            tar.addfile(member, io.BytesIO(bytes(member.size)))
    store.mkdir("bucket")
    store.pipe({f"bucket/tars/{number:02}.tar": archive.getvalue() for number in range(num_tars)})
    seconds = {}
    with session(num_cpus=8):
        for name, workers in ("warm", None), ("one", 1), ("all", None):
            source = {"name": "tars", "kind": "webdataset", "path": "s3://bucket/tars"}
            tree = {"dataset": "a", "workspace": f"s3://bucket/{name}", "sources": [source]}
            recipe = build_recipe(tree)
            phase = index_phase(recipe.storage, recipe.sources[0], list_source(recipe.sources[0]))
            started_s = time.time()
            replace(phase, pool=replace(phase.pool, workers=workers)).materialize(recipe.storage)
            seconds[name] = time.time() - started_s
    one = seconds["one"]
    every = seconds["all"]
    print(f"one worker {one:.1f} s, all {every:.1f} s: {one / every:.1f} times as fast")


if __name__ == "__main__":
    os.environ["RAY_OVERRIDE_RESOURCES"] = '{"GPU": 1}'
    cases = {
        "decode": measure_decoding,
        "model": measure_model,
        "nodes": measure_nodes,
        "index": measure_indexing,
    }
    with tempfile.TemporaryDirectory() as temporary:
        cases[sys.argv[1]](Path(temporary), *map(int, sys.argv[2:]))
