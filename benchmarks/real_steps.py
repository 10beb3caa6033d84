"""Tokens/s of the trainer itself under the three packing strategies, beside the simulator's.

    python -m benchmarks.real_steps [runs] [documents] [seed]

Two processes (gloo, ZeRO-2, one thread each) train a small decoder on packs on disk, as
`trainer.train` does anywhere; the strategies take turns, and the median run counts. Before, the
same two processes measure the coefficients (`pipelines.phases.train.calibrate`), with which
fixed_compute plans and the simulator predicts.

Documents are of the paper's 512-level mixture (see packing_strategies.py) at a fifth of its size:
images of 11 scales (some 620 tokens), texts around 50 tokens, captions around 18, packs of 4,096
tokens. Codes and ids are random, which no kernel notices.

The trainer itself never pads, so padding is written into the packs, where it costs what it costs
elsewhere: under batch_padding each document ends in text positions without a target, which
see all that is before them, as under a causal mask over the padded length; under fixed_length a
pack ends in documents of 128 such positions, whose pairs (64 a token) hardly add to the linear
layers. Neither counts as tokens trained.
"""

import os
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import torch
from torch import distributed, multiprocessing

from nextscale.infra.sequence.layout import Image, Segment, Text, count
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.packing.cost import Coefficients, flop_coefficients
from nextscale.packing.index import INDEX
from nextscale.packing.members import Document
from nextscale.packing.packs import METADATA, PackMetadata, open_packs
from nextscale.packing.shards import shard_name, write_shard
from nextscale.packing.simulate import Lengths, PackStatistics, plan_lengths, simulate, sum_packs
from nextscale.packing.strategies import Packing, Strategy
from nextscale.pipelines.phases.train.calibrate import calibrate, describe_calibration
from nextscale.trainer.config import ModelConfig, TrainConfig
from nextscale.trainer.train import train
from tests.schedules import first_scales

RANKS, LEVEL, NUM_SCALES, TOKENS_PER_PACK, PADDING = 2, 512, 11, 4_096, 128
FACTS_OF = PackMetadata(
    "random", "random", 1_024, 1_024, LEVEL, "fixed_length", TOKENS_PER_PACK * 2, 0
)
MODEL = ModelConfig(hidden_size=128, intermediate_size=352, num_layers=2, num_heads=8)
STRATEGIES: tuple[Strategy, ...] = ("batch_padding", "fixed_length", "fixed_compute")
Segments = tuple[Segment, ...]


def main(runs: int = 7, documents: int = 240, seed: int = 0) -> None:
    began = time.perf_counter()
    with tempfile.TemporaryDirectory() as folder:
        multiprocessing.spawn(work, (folder, runs, documents, seed), RANKS)
    print(f"{time.perf_counter() - began:.0f} s in all")


def work(rank: int, folder: str, runs: int, number: int, seed: int) -> None:
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": "0", "WORLD_SIZE": str(RANKS)}
    torch.set_num_threads(1)
    distributed.init_process_group(
        "gloo", init_method=f"file://{folder}/rendezvous", rank=rank, world_size=RANKS
    )
    config = TrainConfig(
        packs="", output="", steps=10**6, model=MODEL, num_threads=1, checkpoint_every=10**6
    )
    documents = mixture(number, seed)
    root = Path(folder)
    if rank == 0:
        theory = flop_coefficients(MODEL.shape(FACTS_OF.vocabulary, config.code_dim))
        write_packs(root / "any", documents, Packing("fixed_length", TOKENS_PER_PACK), theory)
    distributed.barrier()
    packs = open_packs(root / "any")
    found = calibrate(packs, replace(config, packs=str(root / "any"), output=folder), 24, 3)
    of = found.fitted.coefficients
    planned: dict[str, PackStatistics] = {}
    if rank == 0:
        print(*describe_calibration(found, packs), sep="\n", flush=True)
        for strategy in STRATEGIES:
            how = Packing(strategy, TOKENS_PER_PACK, seed=seed)
            planned[strategy] = write_packs(root / strategy, documents, how, of)
    distributed.barrier()

    seconds: dict[str, list[float]] = {strategy: [] for strategy in STRATEGIES}
    for run in range(runs):
        for strategy in STRATEGIES:
            output = root / f"run-{run}-{strategy}"
            steps_s: list[float] = []
            train(
                replace(config, packs=str(root / strategy), output=str(output)),
                lambda entry, _, to=steps_s: to.append(entry.duration_s),
            )
            seconds[strategy].append(sum(steps_s))
    if rank == 0:
        show(planned, seconds)


def show(planned: dict[str, PackStatistics], seconds: dict[str, list[float]]) -> None:
    runs = {name: simulate(packed, num_ranks=RANKS) for name, packed in planned.items()}
    rates = {name: runs[name].num_tokens / float(np.median(s)) for name, s in seconds.items()}
    base = "fixed_length"
    print(f"\n{'':14} packs   fill  tokens/s  (all runs)       ratio  predicted  tokens/s")
    off = []
    for name, run in runs.items():
        low, high = (run.num_tokens / of(seconds[name]) for of in (max, min))
        ratio, predicted = rates[name] / rates[base], run.throughput / runs[base].throughput
        off.append(abs(ratio / predicted - 1))
        print(
            f"{name:14} {planned[name].num_packs:5} {planned[name].fill:6.3f} {rates[name]:9,.0f}  "
            f"({low:6,.0f} to {high:6,.0f}) {ratio:6.3f} {predicted:10.3f} "
            f"{run.throughput * RANKS:9,.0f}"
        )
    same = sorted(rates, key=rates.__getitem__) == sorted(runs, key=lambda n: runs[n].throughput)
    print(f"\norder {'as' if same else 'NOT as'} predicted; ratios at most {max(off):.1%} off")
    assert same
    assert max(off) < 0.2


def write_packs(
    folder: Path, documents: list[Segments], how: Packing, of: Coefficients
) -> PackStatistics:
    """Plan, pad as the strategy does, and write; what the simulator makes of it."""
    counts = np.array([count(segments) for segments in documents])
    lengths = Lengths(*counts.T)
    pack, documents_packed, summary = plan_lengths(lengths, how, of)
    packs: list[tuple[int, list[Document]]] = []
    for number in range(summary.num_packs):
        rows = documents_packed[pack == number]
        padded = pad([documents[row] for row in rows.tolist()], how)
        packs.append((number, [Document(f"{i}", 0, "t2i", "", d) for i, d in enumerate(padded)]))
    folder.mkdir()
    with (folder / shard_name(0)).open("wb") as file:
        index = write_shard(file, shard_name(0), packs, of, FACTS_OF.num_codes)
    pq.write_table(index, folder / INDEX)
    (folder / METADATA).write_bytes(FACTS_OF.to_json())
    packed = sum_packs(
        pack, lengths.take(documents_packed), how, of, summary.lower_bound, summary.rejected
    )
    assert np.array_equal(index["num_tokens"].to_numpy(), packed.padded_tokens)
    return packed


def pad(documents: Sequence[Segments], how: Packing) -> list[Segments]:
    """The documents of a pack with positions without a target, as many as the strategy adds."""
    tokens = [count(segments).num_tokens for segments in documents]

    def padding(length: int) -> Segments:
        return (Text(np.zeros(length, np.int32), loss=False),) if length else ()

    if how.strategy == "batch_padding":
        return [d + padding(max(tokens) - n) for d, n in zip(documents, tokens, strict=True)]
    free = how.token_cap - sum(tokens) if how.strategy == "fixed_length" else 0
    pieces = [PADDING] * (free // PADDING) + [free % PADDING] * (free % PADDING > 0)
    return [*documents, *(padding(length) for length in pieces)]


def mixture(number: int, seed: int) -> list[Segments]:
    """Documents: text 700 : text-to-image 345 : editing 20 : interleaved 5."""
    draw = np.random.default_rng(seed)

    def text(median: float, sigma: float, most: int) -> Text:
        length = int(np.clip(draw.lognormal(np.log(median), sigma), 4, most))
        return Text(draw.integers(0, FACTS_OF.text_vocab_size, length))

    def make_image(role: str = "target") -> Image:
        schedule = int(draw.integers(len(ROWS)))
        num_codes = first_scales(schedule, NUM_SCALES).num_codes
        codes = draw.integers(0, FACTS_OF.num_codes, num_codes)
        return Image(first_scales(schedule, NUM_SCALES), codes, codes, role)  # type: ignore[arg-type]

    documents: list[Segments] = []
    for kind in draw.choice(4, number, p=np.array([700, 345, 20, 5]) / 1070).tolist():
        if kind == 0:
            documents.append((text(50, 0.8, 1_600),))
            continue
        frames = int(draw.integers(3, 6)) if kind == 3 else 1
        segments: Segments = (make_image("condition"),) if kind == 2 else ()
        for _ in range(frames):
            segments += (text(18, 0.45, 80), make_image())
        documents.append(segments)
    return documents


if __name__ == "__main__":
    main(*(int(word.replace("_", "")) for word in sys.argv[1:]))
