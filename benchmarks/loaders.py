"""The CPU time in which other loaders return the documents of a pack of 20,480 tokens.

    pip install webdataset datasets torchdata accelerate megatron-energon mosaicml-streaming
    python -m benchmarks.loaders [PACKS] [ROUNDS]

Loaders that are not installed are left out. Files are in the page cache, all loaders run in this
process without workers, and rounds are interleaved. MosaicML's shards are written from ours first.
"""

import importlib.util
import statistics
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterable
from pathlib import Path
from time import process_time
from types import ModuleType
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from torch.utils.data import DataLoader

from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.infra.sequence.segments import Image, Text, count
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import flop_coefficients, qwen2_5
from nextscale.packing.members import MEMBERS, Document, decode_documents
from nextscale.packing.packs import PackMetadata, open_packs
from nextscale.packing.reader import PackStream
from nextscale.packing.shards import PACK_INDEX, PACKS_PER_SHARD, shard_name, write_shard
from nextscale.pipelines.stages.pack.dataset_card import write_card
from tests.packing.guide_examples import read_example
from tests.schedules import first_scales

TOKENS_PER_PACK = 20_480
NUM_CODES = 16_384
NUM_SCALES = 16  # The images have level 512.
END_OF_TEXT = 151_643
Loader = Callable[[], Iterable[Any]]


def draw_documents(rng: np.random.Generator, pack: int) -> list[Document]:
    """Return as many documents with a random caption and random codes as fit into a pack."""
    documents: list[Document] = []
    num_tokens = 0
    while True:
        schedule = first_scales(int(rng.integers(len(ROWS))), NUM_SCALES)
        codes = rng.integers(0, NUM_CODES, (2, schedule.num_codes), np.int32)
        segments = (
            Text(rng.integers(0, 150_000, 80, np.int32), loss=True),
            Image(schedule, *codes),
            Text(np.array([END_OF_TEXT], np.int32), loss=True),
        )
        num_tokens += count(segments).num_tokens
        if num_tokens > TOKENS_PER_PACK:
            return documents
        documents.append(Document(f"{pack:016x}{len(documents):016x}", 0, "t2i", "drawn", segments))


def write_packs(storage: Storage, num_packs: int) -> None:
    """Write the shards, the index and the metadata of random packs."""
    rng = np.random.default_rng(0)
    coefficients = flop_coefficients(qwen2_5("7b"))
    indexes = []
    for number, start in enumerate(range(0, num_packs, PACKS_PER_SHARD)):
        stop = min(start + PACKS_PER_SHARD, num_packs)
        packs = ((pack, draw_documents(rng, pack)) for pack in range(start, stop))
        with storage.writing(shard_name(number)) as file:
            indexes.append(write_shard(file, shard_name(number), packs, coefficients, NUM_CODES))
    storage.write_part("index.parquet", pa.concat_tables(indexes), PACK_INDEX, "pack")
    metadata = PackMetadata(
        "drawn", "drawn", NUM_CODES, 152_064, 512, "fixed_compute", TOKENS_PER_PACK, 0
    )
    storage.write("packs.json", metadata.to_json())


def find_loaders(folder: str) -> dict[str, Loader]:
    """Return the loaders, each of which reads all packs and decodes their documents."""
    packs, shards = open_packs(folder), sorted(map(str, Path(folder).glob("*.tar")))
    loaders: dict[str, Loader] = {"PackStream": lambda: PackStream(packs)}
    if importlib.util.find_spec("torchdata"):
        from torchdata.stateful_dataloader import StatefulDataLoader

        loaders["torchdata"] = lambda: StatefulDataLoader(PackStream(packs), batch_size=None)
    if importlib.util.find_spec("accelerate"):
        from accelerate import Accelerator

        plain = DataLoader(packs, batch_size=1, collate_fn=lambda batch: batch[0])
        prepared = Accelerator(cpu=True).prepare(plain)
        loaders["accelerate"] = lambda: prepared
    if importlib.util.find_spec("webdataset"):
        from webdataset import WebDataset

        loaders["webdataset"] = lambda: map(
            decode_documents, WebDataset(shards, shardshuffle=False)
        )
    if importlib.util.find_spec("datasets"):
        from datasets import load_dataset

        write_card(Storage(folder), "", ["shard-*.tar"], NUM_CODES)
        rows = load_dataset(folder, split="train", cache_dir=f"{folder}/cache")
        streamed = load_dataset(folder, split="train", streaming=True)
        loaders["Hugging Face datasets"] = lambda: map(decode_documents, rows)
        loaders["the same, streaming"] = lambda: map(decode_documents, streamed)
    if importlib.util.find_spec("streaming"):
        from streaming import MDSWriter, StreamingDataset
        from webdataset import WebDataset

        with MDSWriter(out=f"{folder}/mds", columns=dict.fromkeys(MEMBERS, "bytes")) as writer:
            for pack in WebDataset(shards, shardshuffle=False):
                writer.write({name: pack[name] for name in MEMBERS})
        mds = StreamingDataset(local=f"{folder}/mds", batch_size=1)
        loaders["MosaicML streaming"] = lambda: map(decode_documents, mds)
    if importlib.util.find_spec("megatron") and importlib.util.find_spec("megatron.energon"):
        load = prepare_energon(folder)
        loaders["Megatron-Energon"] = load
        loaders["the same, without GC"] = lambda: load(gc_collect_every_n_steps=0)
    return loaders


def prepare_energon(folder: str) -> Callable[..., Iterable[Any]]:
    from megatron import energon

    arguments = "--non-interactive --split-ratio 1,0,0 --sample-type CrudeWebdataset".split()
    arguments += ["--exclude", "parquet"]  # Energon 8 would read the index instead of the shards.
    program = Path(sys.executable).with_name("energon")
    subprocess.run([program, "prepare", *arguments, folder], check=True, capture_output=True)
    example = sys.modules["example"] = ModuleType("example")  # dataclasses look the module up
    exec(read_example("class PackEncoder"), vars(example))
    return lambda **options: energon.get_savable_loader(
        energon.get_train_dataset(
            folder,
            batch_size=1,
            shuffle_buffer_size=None,
            max_samples_per_sequence=None,
            worker_config=energon.WorkerConfig(rank=0, world_size=1, num_workers=0),
            task_encoder=vars(example)["PackEncoder"](),
            repeat=False,
        ),
        **options,
    )


def main(num_packs: int = 256, rounds: int = 5) -> None:
    warnings.simplefilter("ignore", UserWarning)
    warnings.simplefilter("ignore", ResourceWarning)  # Some loaders do not close their files.
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(dir=".") as folder:
        write_packs(Storage(folder), num_packs)
        loaders = find_loaders(folder)
        times: dict[str, list[float]] = {name: [] for name in loaders}
        for _ in range(rounds):
            for name, load in loaders.items():
                start = process_time()
                # A `Pack` creates its documents when they are accessed.
                num_read = sum(getattr(pack, "documents", True) is not None for pack in load())
                times[name].append((process_time() - start) / num_packs)
                assert num_read == num_packs, f"{name} returned {num_read} packs"
    for name, seconds in times.items():
        print(f"{name:<24} {1e3 * statistics.median(seconds):6.2f} ms per pack")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:3]))
