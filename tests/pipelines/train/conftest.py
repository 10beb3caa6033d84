"""Packs of random documents, and a recipe that trains a tiny model on them."""

from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
import yaml

from nextscale.infra.sequence.segments import Image, Text
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import PackMetadata
from nextscale.packing.shards import shard_name, write_shard
from nextscale.tokenize_offline import checkpoint, text
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from tests.schedules import first_scales

MODEL = {
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_layers": 1,
    "num_heads": 2,
    "num_kv_heads": 1,
    "head_dim": 16,
}


def write_packs(folder: Path, metadata: PackMetadata) -> Path:
    """Write 6 packs of 8 documents of equal length."""
    rng = np.random.default_rng(0)
    schedule = first_scales(7, 6)

    def document(name: str) -> Document:
        codes = rng.integers(0, min(40, metadata.num_codes), schedule.num_codes)
        segments = Text(rng.integers(0, 30, 20)), Image(schedule, codes, codes)
        return Document(name, 0, "t2i", "random", segments)

    packs = [(pack, [document(f"{pack}-{d}") for d in range(8)]) for pack in range(6)]
    folder.mkdir(parents=True)
    with (folder / shard_name(0)).open("wb") as file:
        index = write_shard(file, shard_name(0), packs, Coefficients(1.0, 0.0, 0.0))
    pq.write_table(index, folder / "index.parquet")
    (folder / "packs.json").write_bytes(metadata.to_json())
    return folder


@pytest.fixture(scope="session")
def workspace(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with packs and train.yaml. Do not write here.

    The codes of packs/full are from the bundled tokenizer. packs/small has few codes and text ids.
    """
    folder = tmp_path_factory.mktemp("train")
    num_codes = checkpoint.read_settings().num_codes
    identities = tokenizer_id(Nextscale()), text.identity()
    metadata = PackMetadata(*identities, num_codes, 152_064, 256, "fixed_length", 4096, 0)
    small = PackMetadata("tokenizer", "text", 40, 30, 256, "fixed_length", 4096, 0)
    write_packs(folder / "packs/small", small)
    recipe = {
        "kind": "decoder_training",
        "packs": str(write_packs(folder / "packs/full", metadata)),
        "output": str(folder / "run"),
        "steps": 2,
        "num_threads": 1,
        "restrict_text_vocabulary": True,
        "model": MODEL,
    }
    (folder / "train.yaml").write_text(yaml.safe_dump(recipe))
    return folder
