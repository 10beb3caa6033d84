"""Packs of random documents of every task, with each kind of codebook."""

from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import torch

from nextscale.infra.networks.codebook import Codebook
from nextscale.infra.sequence.layout import Image, Text
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.packing import codebook
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import CODEBOOK, METADATA, PackMetadata, Packs, open_packs
from nextscale.packing.shards import shard_name, write_shard
from nextscale.tokenize_offline.tokenizers.latent import Latent

NUM_CODES = {"ids": 70_000, "bits": 2**12, "latent": 2**64}
"""The kinds of codes. Each is stored with another integer type."""
TEXT_SIZE = 50


def _create_codebook(kind: str) -> Codebook:
    generator = torch.Generator().manual_seed(0)
    if kind == "latent":
        return Latent(bits=64).load_codebook()
    if kind == "bits":
        return Codebook(torch.randn(12, 5, generator=generator), bitwise=True)
    return Codebook(torch.randn(NUM_CODES["ids"], 5, generator=generator))


def _draw_documents(num_codes: int, rng: np.random.Generator) -> list[Document]:
    def text(loss: bool = True) -> Text:
        return Text(rng.integers(0, TEXT_SIZE, rng.integers(1, 9)), loss)

    def image(role: str = "target", loss: bool = True, level: int = 64) -> Image:
        schedules = PAPER.at(level)
        schedule = schedules[rng.integers(len(schedules))]
        codes = rng.integers(0, num_codes, (2, schedule.num_codes), dtype=np.uint64)
        return Image(schedule, *codes, role, loss)

    dropped_instruction = Text(np.zeros(0, np.int32), loss=False)
    documents = [
        ("text", (text(),)),
        ("t2i", (text(), image(level=128), text())),
        ("t2i", (image(), text())),
        ("i2t", (image("condition"), text())),
        ("edit", (image("condition"), text(loss=False), image(), text())),
        ("edit", (image("condition"), dropped_instruction, image(), text())),
        ("interleaved", (text(), image(loss=False), text(), image(), image())),
    ]
    order = rng.permutation(len(documents))
    return [Document(f"d{i}", 0, documents[i][0], "s", documents[i][1]) for i in order]


def write_random_packs(folder: Path, kind: str, num_packs: int = 3) -> Packs:
    """Write packs with one of the `NUM_CODES` kinds of codes into an existing folder."""
    rng = np.random.default_rng(0)
    num_codes = NUM_CODES[kind]
    packs = [(number, _draw_documents(num_codes, rng)) for number in range(num_packs)]
    with (folder / shard_name(0)).open("wb") as file:
        index = write_shard(file, shard_name(0), packs, Coefficients(1, 0, 0), num_codes)
    pq.write_table(index, folder / "index.parquet")

    metadata = PackMetadata(
        kind, "text", num_codes, TEXT_SIZE, 128, "fixed_compute", 4096, 0, bitwise=kind != "ids"
    )
    (folder / METADATA).write_bytes(metadata.to_json())
    codebook.write(folder / CODEBOOK, _create_codebook(kind), kind)
    return open_packs(folder)
