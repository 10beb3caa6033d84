"""The stages for a Ray dataset of images, against a plain `map_batches` script with the same work.

    python -m benchmarks.dataset_stages [IMAGES] [LARGER_IMAGES] [ROUNDS]

Both call the same operators, resample, write tokens to Parquet, and run the same packer. The plain
script checks nothing, and takes each topic's rate instead of an exact quota. Stubs without weights
replace the networks, and small images make the costs per row visible. A last run with more images
shows whether the driver's memory grows.
"""

import io
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import ray
from PIL import Image

import nextscale
from nextscale.examples.own_tokenizer import Mosaic
from nextscale.infra import cluster
from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.schema import ERROR_TYPE, TOKENS, doc_id, sample_id
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.operators.image.image_document import ImageText
from nextscale.operators.image.probe import Probe
from nextscale.operators.operator import Operator
from nextscale.operators.vlm.caption import Caption
from nextscale.packing.cost_model import cost_coefficients
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.stages.pack.noise_variants import vocabulary_of
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.write_packs import PackTable

LEVEL = 64
FILE_ROWS = 500
KEEP_RATES = {"red": 0.5}
CODES = nextscale.ExtractCodes(tokenizer=Mosaic(), level=LEVEL)


@dataclass(frozen=True)
class StrongestColour(Operator):
    """Stands for the network that assigns topics."""

    reads: ClassVar = ("image",)
    writes: ClassVar = pa.schema([("topic", pa.string())])
    version: ClassVar = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        colours = (image.sum(axis=(0, 1)).argmax() for image in nextscale.images_of(batch))
        return batch.append_column("topic", [[("red", "green", "blue")[c] for c in colours]])


def write_images(folder: Path, num_images: int) -> None:
    """Write Parquet files with small JPEGs and their captions."""
    folder.mkdir()
    rng = np.random.default_rng(0)
    for start in range(0, num_images, FILE_ROWS):
        rows = []
        for number in range(start, min(start + FILE_ROWS, num_images)):
            image = Image.fromarray(rng.integers(0, 256, (6, 6, 3), np.uint8)).resize((128, 128))
            image.save(file := io.BytesIO(), "JPEG")
            caption = f"Coloured patches with the number {number}."
            rows.append({"path": str(number), "bytes": file.getvalue(), "caption": caption})
        pq.write_table(pa.Table.from_pylist(rows), folder / f"{start}.parquet")


def with_stages(source: Path, workspace: str) -> int:
    """Pack the images with our stages, and return the number of documents."""
    rows = nextscale.add_ids(ray.data.read_parquet(str(source)))
    rows = nextscale.score_images(rows, [StrongestColour()])
    rows = nextscale.resample(rows, keep_rates=KEEP_RATES)
    rows = nextscale.recaption_images(rows, engine="given")
    rows = nextscale.extract_codes(nextscale.build_image_documents(rows, CODES), CODES)
    written = nextscale.write_packs(rows, workspace, CODES)
    assert not written.left_out
    return written.num_rows


def with_plain_script(source: Path, workspace: str) -> int:
    """Pack the images with direct calls of the operators, and return the number of documents."""
    storage = Storage(workspace)
    table = f"tokens/data-{LEVEL}"
    build_document = ImageText(level=LEVEL, sizes=CODES.tokenizer.schedules.sizes(LEVEL))

    def score(batch: pa.Table) -> pa.Table:
        ids = [sample_id("data", path) for path in batch["path"].to_pylist()]
        batch = batch.append_column("sample_id", [ids])
        batch = batch.append_column("error", pa.nulls(len(batch), ERROR_TYPE))
        return StrongestColour()(Probe()(batch)).drop_columns(["image", "thumbnail"])

    def tokenize(batch: pa.Table) -> pa.Table:
        rows = batch.select(["sample_id", "topic"]).to_pylist()
        is_kept = [
            uniform(Purpose.RESAMPLING, row["sample_id"]) < KEEP_RATES.get(row["topic"], 1)
            for row in rows
        ]
        batch = Caption()(batch.filter(is_kept)).drop_columns("num_tokens")
        ids = [doc_id("data", "t2i", [id_]) for id_ in batch["sample_id"].to_pylist()]
        batch = batch.append_column("doc_id", pa.array(ids, pa.string()))
        batch = batch.append_column("task", pa.repeat("t2i", len(batch)))
        batch = batch.append_column("source", pa.repeat("data", len(batch)))
        return CODES(build_document(batch)).select(TOKENS.names)

    def write(batch: pa.Table) -> pa.Table:
        file = f"{uuid.uuid4().hex}.parquet"
        version = storage.write_part(f"{table}/{file}", batch, TOKENS, "doc_id")
        return pa.table({"file": [file], "num_rows": [len(batch)], "version": [version]})

    options = {"batch_format": "pyarrow", "batch_size": 64}
    scored = ray.data.read_parquet(str(source)).map_batches(score, **options).materialize()
    # A resampler has to count the topics, which is why the scored rows are materialized.
    for batch in scored.select_columns("topic").iter_batches(
        batch_size=None, batch_format="pyarrow"
    ):
        pc.value_counts(batch["topic"])
    tokenized = scored.map_batches(tokenize, **options)
    summaries = tokenized.map_batches(write, batch_format="pyarrow", batch_size=None).take_all()

    parts = tuple(Part(**row, origin=row["version"]) for row in summaries)
    tokens = TableRecord(table, "plain", "plain", "doc_id", parts, CODES.metadata)
    tokens = records.finish(storage, tokens, {"operators": (CODES,)}, (), time.time())
    cost = cost_coefficients("qwen2.5-7b", vocabulary_of(tokens), True, None)
    components = (PackComponent("data", tokens),)
    materialize(
        storage, PackTable("data", components, nextscale.Packing(), cost, tokenizer=Mosaic())
    )
    return tokens.num_rows


def cpu_seconds() -> float:
    """Return the CPU time of this process and of all of Ray's processes, also of ended ones."""
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def measure(chain: Callable[[Path, str], int], source: Path) -> tuple[int, float, float]:
    """Return the documents, the CPU seconds, and the driver's peak of private memory in MB."""
    peaks = []
    is_done = threading.Event()

    def watch() -> None:
        while not is_done.wait(0.05):
            memory = psutil.Process().memory_info()
            peaks.append((memory.rss - memory.shared) / 1e6)

    watcher = threading.Thread(target=watch)
    watcher.start()
    started_s = cpu_seconds()
    try:
        with tempfile.TemporaryDirectory() as workspace:
            num_documents = chain(source, workspace)
    finally:
        is_done.set()
        watcher.join()
    return num_documents, cpu_seconds() - started_s, max(peaks)


def main(num_images: int = 5000, num_larger: int = 25_000, num_rounds: int = 2) -> None:
    with tempfile.TemporaryDirectory() as folder, cluster.session(num_cpus=2):
        sources = {
            size: Path(folder, str(size)) for size in (FILE_ROWS // 5, num_images, num_larger)
        }
        for size, source in sources.items():
            write_images(source, size)
        chains = (with_plain_script, with_stages)
        for chain in chains:  # The workers import PyTorch in this first run.
            measure(chain, sources[FILE_ROWS // 5])

        totals = dict.fromkeys(chains, 0.0)
        runs = [(chain, num_images) for chain in chains] * num_rounds
        for chain, size in [*runs, (with_stages, num_larger)]:
            num_documents, cpu_s, peak_mb = measure(chain, sources[size])
            totals[chain] += cpu_s * (size == num_images)
            print(
                f"{chain.__name__:<18} {size:>7,} images, {num_documents:>7,} documents: "
                f"{1000 * cpu_s / size:.1f} CPU ms per image, driver {peak_mb:.0f} MB"
            )
        print(f"ratio {totals[with_stages] / totals[with_plain_script]:.2f}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
