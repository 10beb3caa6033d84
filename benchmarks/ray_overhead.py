"""What Ray costs: the cheap score group over many small images, against plain processes.

    python -m benchmarks.ray_overhead [images] [workers] [unit_rows]

Both read the same tars, run the same operators in the same batches on as many processes and write
Parquet; the phase also cuts units, commits them and compacts. The session's start is left out.
"""

import io
import resource
import shutil
import sys
import tarfile
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image
from skimage import data

from nextscale.infra.cluster import session
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.image.probe import Probe
from nextscale.pipelines.engine.execution import run_phase
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.images import ImageRecipe, default_scores
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.read import load_order, read_media
from nextscale.pipelines.sources.source import Source
from tests.pipelines.scoring import score_source

PER_TAR = 2_000
SIDE = 128
BATCH_ROWS = 64


def write_tars(folder: Path, images: int) -> None:
    """Small JPEGs cut out of photographs, each at another place; all tars hold the same ones.

    Their samples still differ: the tar's name is part of a sample's key.
    """
    rng = np.random.default_rng(0)
    photographs = [data.astronaut(), data.coffee(), data.rocket(), data.chelsea()]
    first = folder / "00000.tar"
    with tarfile.open(first, "w") as tar:
        for i in range(PER_TAR):
            photograph = photographs[i % len(photographs)]
            y, x = (int(rng.integers(0, n - SIDE)) for n in photograph.shape[:2])
            buffer = io.BytesIO()
            cut = photograph[y : y + SIDE, x : x + SIDE]
            Image.fromarray(cut).save(buffer, "JPEG", quality=90)
            member = tarfile.TarInfo(f"{i:06d}.jpg")
            member.size = buffer.tell()
            buffer.seek(0)
            tar.addfile(member, buffer)
    for number in range(1, images // PER_TAR):
        shutil.copy(first, folder / f"{number:05d}.tar")


def plain(source: Source, samples: pa.Table, output: str) -> int:
    """One process of the plain loop."""
    cv2.setNumThreads(1)
    operators = (Probe(), PerceptualHash(), Clarity())
    done = []
    for start in range(0, len(samples), BATCH_ROWS):
        batch = read_media(source, samples.slice(start, BATCH_ROWS))
        for operator in operators:
            batch = operator(batch)
        done.append(batch.drop_columns(["bytes", "image"]))
    table = pa.concat_tables(done)
    pq.write_table(table, output, compression="zstd")
    return len(table)


def main(images: int = 1_100_000, workers: int = 2, unit_rows: int = 1_024) -> None:
    with tempfile.TemporaryDirectory() as folder:
        tars = Path(folder) / "tars"
        tars.mkdir()
        write_tars(tars, images)
        source = Source(name="small", kind="webdataset", path=str(tars))
        pool = Pool(workers=workers, unit_rows=unit_rows, batch_rows=BATCH_ROWS)
        heuristics = replace(default_scores()[0], pool=pool)
        recipe = ImageRecipe(
            dataset="small",
            workspace=f"{folder}/workspace",
            sources=(source,),
            scores=(heuristics,),
        )
        with session(num_cpus=workers):
            samples = run_phase(
                recipe.storage, index_phase(recipe.storage, source, list_source(source))
            )
            start = time.perf_counter()
            score_source(recipe, source, samples)
            ray_s = time.perf_counter() - start
        driver_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        storage = Storage(recipe.workspace)
        rows = pa.concat_tables(
            storage.read_table(samples.path(part)) for part in range(len(samples.parts))
        )
        rows = load_order(rows)
        share = -(-len(rows) // workers)
        start = time.perf_counter()
        with ProcessPoolExecutor(workers) as processes:
            futures = [
                processes.submit(
                    plain, source, rows.slice(i * share, share), f"{folder}/{i}.parquet"
                )
                for i in range(workers)
            ]
            assert sum(future.result() for future in futures) == images
        plain_s = time.perf_counter() - start
    print(f"{images:,} images of {SIDE} x {SIDE}, {workers} processes")
    print(f"plain loop     {plain_s:7.1f} s  {images / plain_s:8.0f} images/s")
    print(f"phase on Ray   {ray_s:7.1f} s  {images / ray_s:8.0f} images/s")
    print(f"ratio          {ray_s / plain_s:7.3f}")
    print(f"driver memory  {driver_mib:7.0f} MiB at its peak")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:4]))
