"""A model that has memorised photos generates them again.

The test covers codes, packs, training, export and sampling: greedy sampling must return the codes.
"""

from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch

from nextscale.infra.image.pixels import decode, resize_crop
from nextscale.infra.sequence.layout import Image, Text
from nextscale.infra.sequence.paper_schedules import PAPER, nearest_row
from nextscale.infra.sequence.schedules import Schedule
from nextscale.lab.sampling.sampler import Sampling, sample_images
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import PackMetadata
from nextscale.packing.shards import shard_name, write_shard
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import extract
from nextscale.tokenize_offline.correction import Correction
from nextscale.trainer.config import ModelConfig, TrainConfig
from nextscale.trainer.export import export, load_model
from nextscale.trainer.train import train

SCALES = 8  # images of about 100 pixels, which are faster to learn
STEPS = 100
GREEDY = Sampling(temperature=0, guidance=1)
MODEL = ModelConfig(hidden_size=128, intermediate_size=256, num_layers=2, num_heads=4,
                    num_kv_heads=2, head_dim=32, init_std=0.08)  # fmt: skip


@pytest.fixture(scope="module")
def coded(photos: Path) -> list[tuple[Schedule, np.ndarray]]:
    """Codes of two photos without noise, with their schedules.

    The codes that occur are renumbered, because a head for all codes would be slower.
    """
    tokenizer = checkpoint.load()
    encoded_photos = []
    for path in sorted(p for p in photos.iterdir() if p.suffix in (".jpg", ".png"))[:2]:
        rgb = decode(path.read_bytes()).rgb
        schedule = Schedule(nearest_row(*rgb.shape[:2]).grids[:SCALES])
        pixels, _ = resize_crop(rgb, *PAPER.image_size(schedule))
        encoded = extract(tokenizer, [pixels], [path.name], schedule, Correction(rate=0.0))
        assert np.array_equal(encoded.input_codes, encoded.target_codes)
        encoded_photos.append((schedule, encoded.input_codes[0]))
    used = np.unique(np.concatenate([codes for _, codes in encoded_photos]))
    return [
        (schedule, np.searchsorted(used, codes).astype(np.int32))
        for schedule, codes in encoded_photos
    ]


@pytest.mark.nightly
def test_greedy_sampling_gives_the_codes_of_memorised_photos(
    coded: list[tuple[Schedule, np.ndarray]], tmp_path: Path
) -> None:
    # Write one pack in which each photo has its own prompt.
    prompts = [Text(np.array([number, 9]), loss=False) for number in range(len(coded))]
    documents = [
        Document(str(number), 0, "t2i", "photos", (prompt, Image(schedule, codes, codes)))
        for number, (prompt, (schedule, codes)) in enumerate(zip(prompts, coded, strict=True))
    ]
    folder = tmp_path / "packs"
    folder.mkdir()
    with open(folder / shard_name(0), "wb") as file:
        index = write_shard(file, shard_name(0), [(0, documents)], Coefficients(1.0, 0.0, 0.0))
    pq.write_table(index, folder / "index.parquet")
    num_codes = 1 + max(int(codes.max()) for _, codes in coded)
    # The numbers are the text vocabulary size, the level, the token cap and the seed.
    metadata = PackMetadata("tokenizer", "text", num_codes, 16, 256, "fixed_compute", 10_000, 0)
    (folder / "packs.json").write_bytes(metadata.to_json())

    # Train until the model has memorised the pack.
    config = TrainConfig(
        packs=str(folder),
        output=str(tmp_path / "run"),
        steps=STEPS,
        epochs=STEPS,
        model=MODEL,
        learning_rate=8e-3,
        warmup_steps=10,
        decay="cosine",
        weight_decay=0.0,
        scale_alpha=0.5,
        checkpoint_every=STEPS,
    )
    export(train(config).checkpoint, tmp_path / "model", torch.float32)
    model = load_model(tmp_path / "model")

    # Sample each prompt.
    is_code_equal = [
        codes == sample_images(model, [[prompt]], schedule, GREEDY)[0]
        for prompt, (schedule, codes) in zip(prompts, coded, strict=True)
    ]
    assert np.concatenate(is_code_equal).mean() >= 0.99
