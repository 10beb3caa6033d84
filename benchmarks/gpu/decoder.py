"""The trainer's step and the sampler for the shape of Qwen2.5-7B, beside transformers."""

import statistics
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import count, cycle, pairwise
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pyarrow.parquet as pq
import torch
import transformers
from torch import Tensor

from benchmarks.gpu.media import draw_schedules
from benchmarks.gpu.setup import DEVICE, PLAIN_DTYPE, Setup, print_rates, print_row
from nextscale.infra.sequence.layout import Image, Text, Vocabulary
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.lab.sampling.sampler import Sampling, sample_images
from nextscale.packing import codebook
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.packs import CODEBOOK, PackMetadata
from nextscale.packing.shards import shard_name, write_shard
from nextscale.trainer.config import ModelConfig, TrainConfig
from nextscale.trainer.log import StepLog
from nextscale.trainer.model import Decoder
from nextscale.trainer.prepare import create_decoder
from nextscale.trainer.train import train

SEVEN_B = ModelConfig(3584, 18944, 28, 28, 4, 128)
TINY = ModelConfig(64, 64, 1, 2, 1, 32)
TEXT_SIZE = 151_936
NUM_CODES = 1 << 32
CAPTION_TOKENS = 128
MICRO_BATCHES = 4
WARM_UP_STEPS = 2
TIMED_STEPS = 3
# Dense bf16 by NVIDIA's data sheets, to which published MFUs refer. Other GPUs only get TFLOP/s.
PEAK_TFLOPS = {"NVIDIA H200": 989, "NVIDIA H100 80GB HBM3": 989, "NVIDIA A100-SXM4-80GB": 312}
_BYTES_PER_TRAINED_WEIGHT = 18
_LAYER_WEIGHTS = 233e6
_EMBEDDING_WEIGHTS = 1.09e9
_WEIGHT_MEMORY_FRACTION = 0.48  # The activations of a pack need the rest.


class _EnoughStepsError(Exception):
    """Ends a training run before its last step, which would write a checkpoint of 50 GB."""


def _draw_on_device(_: Decoder, name: str, values: Tensor, seed: int) -> None:
    """Replace `Decoder._initialise`, which draws on the host and takes a minute for this shape."""
    if values.dim() == 1:
        values.fill_(name.endswith("norm.weight"))
    else:
        values.normal_(std=0.01)


def _plain_decoder(shape: ModelConfig) -> torch.nn.Module:
    """Return the layers of Qwen2 without a head, and with a tiny embedding table."""
    config = transformers.Qwen2Config(
        vocab_size=1,
        hidden_size=shape.hidden_size,
        intermediate_size=shape.intermediate_size,
        num_hidden_layers=shape.num_layers,
        num_attention_heads=shape.num_heads,
        num_key_value_heads=shape.num_kv_heads,
    )
    with DEVICE:
        return transformers.AutoModel.from_config(config, dtype=PLAIN_DTYPE)


def _random_states(shape: ModelConfig, num_rows: int, length: int) -> Tensor:
    return torch.randn(num_rows, length, shape.hidden_size, device=DEVICE, dtype=PLAIN_DTYPE)


def _count_fitting_layers() -> int:
    """Return how many layers one GPU can train. All 28 need several GPUs."""
    memory = torch.cuda.get_device_properties(DEVICE).total_memory
    num_weights = _WEIGHT_MEMORY_FRACTION * memory / _BYTES_PER_TRAINED_WEIGHT
    return min(SEVEN_B.num_layers, int((num_weights - _EMBEDDING_WEIGHTS) // _LAYER_WEIGHTS))


def _draw_packs(level: int, num_tokens: int, text_size: int) -> Iterator[list[Document]]:
    """Yield packs of captions and images with random ids and codes."""
    rng = np.random.default_rng(0)
    documents: list[Document] = []
    num_used = 0
    for number, schedule in enumerate(cycle(draw_schedules(1000, level))):
        length = CAPTION_TOKENS + schedule.num_codes + 2
        if num_used + length > num_tokens:
            yield documents
            documents = []
            num_used = 0
        caption = Text(rng.integers(text_size, size=CAPTION_TOKENS), loss=False)
        codes = rng.integers(NUM_CODES, size=schedule.num_codes)
        segments = (caption, Image(schedule, codes, codes))
        documents.append(Document(str(number), 0, "t2i", "random", segments))
        num_used += length


def _write_packs(setup: Setup, folder: Path, level: int, num_tokens: int) -> None:
    text_size = setup.choose(TEXT_SIZE, tiny=1000)
    num_packs = MICRO_BATCHES * (WARM_UP_STEPS + TIMED_STEPS + 1)
    packs = list(zip(range(num_packs), _draw_packs(level, num_tokens, text_size), strict=False))
    folder.mkdir()
    with (folder / shard_name(0)).open("wb") as file:
        costs = Coefficients(1.0, 0.0, 0.0)
        index = write_shard(file, shard_name(0), packs, costs, num_codes=NUM_CODES)
    pq.write_table(index, folder / "index.parquet")
    identities = ("latent-a", "text-a")
    metadata = PackMetadata(
        *identities, NUM_CODES, text_size, level, "fixed_compute", num_tokens, seed=0, bitwise=True
    )
    (folder / "packs.json").write_bytes(metadata.to_json())
    codebook.write(folder / CODEBOOK, setup.tokenizer.load_codebook(), "latent-a")


def measure_trainer(setup: Setup) -> None:
    shape = TINY if setup.is_tiny else replace(SEVEN_B, num_layers=_count_fitting_layers())
    if shape.num_layers < 1:
        print_row("training, tokens/s", "", note="the shape of 7B needs a GPU with 80 GB")
        return

    level = setup.choose(256, tiny=64)
    num_tokens = setup.choose(20_480, tiny=1024)
    plain_rate = _train_plainly(setup, shape, num_tokens)
    if DEVICE.type == "cuda":
        torch.cuda.empty_cache()

    folder = Path(tempfile.mkdtemp(dir=setup.folder))
    _write_packs(setup, folder / "packs", level, num_tokens)
    config = TrainConfig(
        packs=str(folder / "packs"),
        output=str(folder / "run"),
        steps=1000,
        model=shape,
        micro_batches=MICRO_BATCHES,
        peak_tflops=1.0,  # The logged MFU is then in TFLOP/s.
    )
    entries: list[StepLog] = []

    def record(entry: StepLog, _: int) -> None:
        entries.append(entry)
        if len(entries) == WARM_UP_STEPS + TIMED_STEPS:
            raise _EnoughStepsError

    with patch.object(Decoder, "_initialise", _draw_on_device), suppress(_EnoughStepsError):
        train(config, record, pins_packs=False)

    timed = entries[WARM_UP_STEPS:]
    tflops = statistics.median(entry.mfu for entry in timed)
    note = setup.describe_flops(tflops * 1e12)
    if DEVICE.type == "cuda" and torch.cuda.get_device_name() in PEAK_TFLOPS:
        note += f"; MFU {tflops / PEAK_TFLOPS[torch.cuda.get_device_name()]:.3f}"
    rate = statistics.median(entry.tokens_per_s for entry in timed)
    print_rates(f"training {shape.num_layers} layers of 7B, tokens/s", rate, plain_rate, note)


def _train_plainly(setup: Setup, shape: ModelConfig, num_tokens: int) -> float:
    """Return the tokens per second of causal sequences, without a head or weights in fp32."""
    network = _plain_decoder(shape)
    optimizer = torch.optim.AdamW(network.parameters(), fused=True)
    states = _random_states(shape, num_tokens // 1024, 1024)

    def take_step() -> None:
        for _ in range(MICRO_BATCHES):
            hidden = network(inputs_embeds=states, use_cache=False).last_hidden_state
            hidden.square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return MICRO_BATCHES * num_tokens / setup.median_s(take_step)


def measure_sampler(setup: Setup) -> None:
    """The plain script only runs the layers, on as many positions. Neither decodes the image."""
    shape = setup.choose(SEVEN_B, tiny=TINY)
    schedule = PAPER.nearest(1, 1, setup.choose(1024, tiny=64))
    plain_s = _sample_plainly(setup, shape, (0, *schedule.code_ends))

    config = TrainConfig(packs="unused", output="unused", steps=1, model=shape)
    vocabulary = Vocabulary(NUM_CODES, setup.choose(TEXT_SIZE, tiny=1000), True)
    model, weights = create_decoder(config, vocabulary, setup.tokenizer.load_codebook(), None)
    with patch.object(Decoder, "_initialise", _draw_on_device):
        model.materialize(weights, DEVICE, PLAIN_DTYPE)
    # Each call has a new prompt length, so that no library can reuse kernels for these lengths.
    prompts = ([[Text(np.arange(length))]] for length in count(CAPTION_TOKENS))
    model.eval()
    ours_s = setup.median_s(lambda: sample_images(model, next(prompts), schedule, Sampling()))

    # Guidance doubles the positions.
    flops = 2 * schedule.num_codes * shape.num_layers * model.cost_shape.layer_flops_per_token
    print_row(
        "an image of 1024 pixels from 7B with guidance, s",
        f"{ours_s:.2f}",
        f"{plain_s:.2f}",
        plain_s / ours_s,
        f"without attention, {setup.describe_flops(flops / ours_s)}",
    )


@torch.inference_mode()
def _sample_plainly(setup: Setup, shape: ModelConfig, code_bounds: tuple[int, ...]) -> float:
    network = _plain_decoder(shape)

    def run_scales() -> None:
        cache = transformers.DynamicCache()
        for length in (CAPTION_TOKENS, *(end - start for start, end in pairwise(code_bounds))):
            # The cache's keyword differs between releases of transformers.
            network(None, None, None, cache, _random_states(shape, 2, length))

    return setup.median_s(run_scales)
