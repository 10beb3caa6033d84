"""Write packs with known documents, and compare packs with the NumPy reader."""

import io
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch

import nextscale
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.sequence.layout import Text
from nextscale.infra.store.storage import Storage
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import PackMetadata
from nextscale.packing.shards import PACK_INDEX, shard_name, write_shard
from tests.packing import numpy_reader

NUM_PACKS = 23
NO_COST = Coefficients(1.0, 0.0, 0.0)


def write_numbered_packs(folder: Path) -> None:
    """Write shards of five packs. Each pack has one text, whose ids are the pack's number."""
    storage = Storage(str(folder))
    indexes = []
    for number, start in enumerate(range(0, NUM_PACKS, 5)):
        file = io.BytesIO()
        packs = [
            (i, [Document(f"d{i}", 0, "text", "demo", (Text(np.full(3, i, np.int32)),))])
            for i in range(start, min(start + 5, NUM_PACKS))
        ]
        indexes.append(write_shard(file, shard_name(number), packs, Coefficients(1.0, 0.0, 0.0)))
        storage.write(shard_name(number), file.getvalue())
    storage.write_part("index.parquet", pa.concat_tables(indexes), PACK_INDEX, "pack")
    metadata = PackMetadata("tokenizer", "text", 64, 100, 256, "fixed_length", 2_000, 0)
    storage.write("packs.json", metadata.to_json())


def write_shards(config, shards):
    """Replace the packs by these documents of each pack, by shard."""
    index = []
    number = 0
    for name, contents in shards.items():
        with (Path(config.packs) / name).open("wb") as file:
            index.append(write_shard(file, name, enumerate(contents, number), NO_COST))
        number += len(contents)
    pq.write_table(pa.concat_tables(index), Path(config.packs) / "index.parquet")


def assert_same_sequence(expected: numpy_reader.Sequence, pack: nextscale.PackTensors) -> None:
    """Compare the specification's sequence with our tensors."""
    text_index = np.flatnonzero(expected.token_ids >= 0)
    assert np.array_equal(pack.text_index, text_index)
    assert np.array_equal(pack.text_ids, expected.token_ids[text_index])
    assert np.array_equal(pack.vision_index, np.flatnonzero(expected.token_ids < 0))

    predicts_text = np.flatnonzero(expected.text_targets >= 0)
    assert np.array_equal(pack.loss_index[pack.text_target_index], predicts_text)
    assert np.array_equal(pack.text_targets, expected.text_targets[predicts_text])
    predicts_code = np.flatnonzero(expected.has_code_target)
    assert np.array_equal(pack.loss_index[pack.code_target_index], predicts_code)
    codes = pack.target_codes.numpy().view(np.uint64)
    assert np.array_equal(codes, expected.code_targets[predicts_code])

    assert np.array_equal(pack.key_start, expected.key_start)
    assert np.array_equal(pack.key_end, expected.key_end)
    np.testing.assert_allclose(pack.weights, expected.weights[pack.loss_index.numpy()], rtol=1e-6)
    np.testing.assert_allclose(pack.positions, expected.positions, rtol=1e-6)


def assert_same_packs(path: str | Path) -> None:
    """Compare all sequences of packs, and the vectors that their cells read."""
    packs = nextscale.open_packs(path)
    vocabulary = packs.metadata.vocabulary
    codebook = nextscale.load_codebook(packs)
    latents = codebook if isinstance(codebook, LatentCodebook) else None
    embedding = nextscale.InputEmbedding(
        vocabulary, 2, codebook.vectors.shape[1], latents=latents, freeze_codebook=True
    )
    embedding.codebook.copy_(codebook.vectors)

    arrays = numpy_reader.read_codebook(path)
    for number, expected in zip(range(len(packs)), numpy_reader.read_packs(path), strict=True):
        pack = nextscale.pack_tensors(packs[number], vocabulary, scale_alpha=0.9)
        assert_same_sequence(expected, pack)
        inputs = torch.from_numpy(numpy_reader.cell_inputs(expected, arrays))
        torch.testing.assert_close(embedding.upsample(pack), inputs, atol=1e-4, rtol=1e-4)
