"""Does reinforcement learning raise a reward that can be checked by eye, the share of red?

    python -m benchmarks.reinforce [steps] [weight of the KL divergence] [folder]

A small decoder learns the codes of the demo's images (6 scales, 96 pixels). It is then trained on
the reward twice: on its first 4 scales, and on all scales. The drift is the KL divergence from the
initial model, over all codes at each position of images of the initial model.
"""

import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import torch
from PIL import Image as Png

from nextscale.examples.demo.images import write_demo_source
from nextscale.infra.image.pixels import DecodeError, resize_crop
from nextscale.infra.image.pixels import decode as decode_image
from nextscale.infra.sequence.layout import Image, Text
from nextscale.infra.sequence.paper_schedules import PAPER, nearest_row
from nextscale.infra.sequence.schedules import Schedule
from nextscale.infra.training.log import read_log
from nextscale.lab.reinforce.config import ReinforceConfig
from nextscale.lab.reinforce.loop import Condition, reinforce
from nextscale.lab.sampling.sampler import Sampling, image_documents, sample_images
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import PackMetadata
from nextscale.packing.shards import shard_name, write_shard
from nextscale.packing.tensors import sequence_tensors
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.codes import decode, extract
from nextscale.tokenize_offline.correction import Correction
from nextscale.trainer.config import ModelConfig, TrainConfig
from nextscale.trainer.export import export, load_for_sampling, load_model
from nextscale.trainer.train import train

SCALES, TRAINED, GROUP = 6, 4, 8
SCHEDULE = Schedule(nearest_row(1, 1).grids[:SCALES])
ENDS = SCHEDULE.code_ends
MODEL = ModelConfig(hidden_size=128, intermediate_size=256, num_layers=2, num_heads=4,
                    num_kv_heads=2, head_dim=32, init_std=0.05)  # fmt: skip
PROMPTS = [np.array([number], np.int32) for number in range(2)]
CONDITIONS = [Condition([Text(ids, loss=False)]) for ids in PROMPTS]


def main(steps: int = 200, kl_weight: float = 1.0, folder: str = "") -> None:
    torch.set_num_threads(1)
    root = Path(folder or tempfile.mkdtemp())
    tokenizer = checkpoint.load()
    if not (root / "model").exists():
        pretrain(root, tokenizer)
    start = load_model(root / "model").float()
    images = sample_images(start, [[]] * 32, SCHEDULE, Sampling(seed=1, temperature=1))
    save_images(root / "before.png", decode(tokenizer, images[:16], SCHEDULE))

    def red_share(groups):
        pixels = [decode(tokenizer, g.codes, SCHEDULE).astype(float) for g in groups]
        return [{"red": p[..., 0].sum((1, 2)) / p.sum((1, 2, 3))} for p in pixels]

    print(
        "trained scales  red, first 20 steps   last 20 steps         KL    drift 1-4   5-6  CPU s"
    )
    for trained in (TRAINED, SCALES):
        began = time.process_time()
        config = ReinforceConfig(
            model=str(root / "model"), output=str(root / f"run-{trained}-{steps}"), steps=steps,
            trained_scales=trained, group_size=GROUP, micro_batches=1,
            updates=2, learning_rate=3e-4, kl_weight=kl_weight, zero_stage=0, num_threads=1,
            checkpoint_every=steps,
        )  # fmt: skip
        exported = reinforce(config, CONDITIONS, SCHEDULE, {"red": 1.0}, red_share)
        cpu_s = time.process_time() - began
        model, later = load_for_sampling(exported, torch.device("cpu"))
        after = sample_images(model, [[]] * 16, SCHEDULE, Sampling(seed=1, temperature=1), later)
        save_images(root / f"after-{trained}.png", decode(tokenizer, after, SCHEDULE))
        log = read_log(f"{config.output}/log.jsonl")
        rewards = np.array([entry["reward"] for entry in log])
        means = [
            f"{r.mean():.3f} ± {r.std(ddof=1) / 20**0.5:.3f}" for r in (rewards[:20], rewards[-20:])
        ]
        last = drift(later.get(TRAINED, model), start, images)[ENDS[TRAINED - 1] :].mean()
        first = drift(model, start, images)[: ENDS[TRAINED - 1]].mean()
        divergence = max(entry["divergence"] for entry in log)
        print(
            f"{trained:>14}  {means[0]:<20} {means[1]:<20} {divergence:.3f} {first:>10.3f} "
            f"{last:.3f} {cpu_s:>6.0f}",
            flush=True,
        )


def pretrain(root: Path, tokenizer) -> None:
    """Train a decoder on the demo's images, whose prompts are one of two ids."""
    write_demo_source(root / "photos")
    size = PAPER.image_size(SCHEDULE)
    documents = []
    for path in sorted((root / "photos").rglob("*.jpg")):
        try:
            pixels, _ = resize_crop(decode_image(path.read_bytes()).rgb, *size)
        except DecodeError:  # the demo contains damaged images
            continue
        encoded = extract(tokenizer, [pixels], [path.name], SCHEDULE, Correction())
        image = Image(SCHEDULE, encoded.input_codes[0], encoded.target_codes[0])
        prompt = Text(PROMPTS[len(documents) % 2], loss=False)
        documents.append(Document(path.name, 0, "t2i", "demo", (prompt, image)))
    packs = [(i, documents[i::12]) for i in range(12)]
    (root / "packs").mkdir()
    with (root / "packs" / shard_name(0)).open("wb") as file:
        index = write_shard(file, shard_name(0), packs, Coefficients(1.0, 0.0, 0.0))
    pq.write_table(index, root / "packs/index.parquet")
    num_codes = tokenizer.settings.num_codes
    metadata = PackMetadata("tokenizer", "text", num_codes, 2, 256, "fixed_compute", 10_000, 0)
    (root / "packs/packs.json").write_bytes(metadata.to_json())
    config = TrainConfig(
        packs=str(root / "packs"), output=str(root / "pretrained"), steps=120, epochs=10,
        model=MODEL, learning_rate=4e-3, warmup_steps=10, decay="cosine", num_threads=1,
    )  # fmt: skip
    result = train(config)
    print(f"{len(documents)} images, loss {result.last.loss:.2f}", flush=True)
    export(result.checkpoint, root / "model", torch.float32)


@torch.inference_mode()
def drift(model, start, images) -> np.ndarray:
    """Return the KL divergence [N] in nats at each position, as a mean over the images."""
    sequence = image_documents([[]] * len(images), SCHEDULE, images, model.vocabulary)
    pack = sequence_tensors(sequence, 0.0)
    first_code = model.vocabulary.first_code
    ours, theirs = (
        m.logits(pack)[pack.loss_index, first_code:].log_softmax(-1) for m in (model, start)
    )
    return (ours.exp() * (ours - theirs)).sum(-1).view(len(images), -1).mean(0).numpy()


def save_images(path: Path, images: np.ndarray) -> None:
    rows = [np.concatenate(images[i : i + 8], axis=1) for i in range(0, len(images), 8)]
    Png.fromarray(np.concatenate(rows)).save(path)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:2]), *map(float, sys.argv[2:3]), *sys.argv[3:])
