"""How long ranks wait for each other on the paper's mixtures, with costs that PyTorch has counted.

    python -m benchmarks.balance [packs per mixture]

The shares and the packing settings come from the built-in mixtures, and the tokenizer is `latent`.
The lengths are simulated: texts of about 470 tokens, captions of about 100, all aspect ratios,
subjects with 1 or 2 input images, and clips and pages with 3 to 5 images. The product's own
functions slice and plan them. The planner only knows the cost model, but the ranks' work is
measured with the FLOPs that PyTorch counts in the real decoder.
"""

import sys
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import torch

from nextscale.infra import config
from nextscale.infra.schema import TOKENS
from nextscale.infra.sequence.layout import Image, Segment, Text, Vocabulary, count, layout
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.packing import attention
from nextscale.packing.cost import Coefficients, Size, cost, cost_terms, flop_coefficients, qwen2_5
from nextscale.packing.measures import COUNTS, count_rows
from nextscale.packing.plan import plan_windows
from nextscale.packing.simulate import split_into_steps
from nextscale.packing.slices import slice_documents
from nextscale.packing.strategies import Packing, budget_range, choose_budget
from nextscale.packing.tensors import sequence_tensors
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.mixture import Mixture
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.trainer.config import ModelConfig
from nextscale.trainer.model import Decoder
from tests.trainer.counted_flops import attention_flops_per_pair, count_products

MIXTURES = ("pretrain_256", "pretrain_512", "pretrain_1024", "ct", "sft")
SIZES: tuple[Size, ...] = ("0.5b", "1.5b", "7b")
NUM_RANKS = 64
LATENT = Vocabulary(2**32, bitwise=True)
Document = tuple[str, list[Segment]]


def draw_document(component: str, level: int, rng: np.random.Generator) -> Document:
    """Return the task and the segments of a random document of a built-in component."""
    schedules = PAPER.at(level)
    schedule = schedules[rng.integers(len(schedules))]
    codes = np.broadcast_to(np.int64(0), schedule.num_codes)
    target = Image(schedule, codes, codes)
    condition = Image(schedule, codes, codes, "condition")

    def text(median: float = 90, sigma: float = 0.45, loss: bool = True) -> Text:
        length = int(np.clip(rng.lognormal(np.log(median), sigma), 8, 8000))
        return Text(np.zeros(length, np.int32), loss)

    task = component.partition("-")[0]
    if task == "text":
        return task, [text(median=340, sigma=0.8)]
    if task == "t2i":
        return task, [text(), target]
    if task == "i2t":
        return task, [condition, text()]
    if task == "edit":
        num_inputs = rng.integers(1, 3) if component == "edit-subjects" else 1
        return task, [*[condition] * num_inputs, text(median=55, loss=False), target]
    return task, [segment for _ in range(rng.integers(3, 6)) for segment in (text(), target)]


def draw_mixture(mixture: Mixture, num_packs: int) -> list[Document]:
    """Return shuffled documents with the mixture's shares of tokens."""
    rng = np.random.default_rng(0)
    documents = []
    for component in mixture.components:
        remaining = component.share * num_packs * mixture.packing.tokens_per_pack
        while remaining > 0:
            task, segments = draw_document(component.name, component.level or 256, rng)
            documents.append((task, segments))
            remaining -= count(segments).num_tokens
    return [documents[index] for index in rng.permutation(len(documents))]


def to_tokens(documents: list[Document]) -> pa.Table:
    """Return a tokens table of the documents, without their codes."""
    rows = []
    for number, (task, segments) in enumerate(documents):
        stored = []
        for segment in segments:
            row = {"kind": segment.kind, "loss": segment.loss}
            if isinstance(segment, Text):
                stored.append(row | {"text_ids": segment.ids})
            else:
                stored.append(row | {"role": segment.role, "schedule": str(segment.schedule)})
        counts = count(segments)._asdict()
        rows.append({"doc_id": str(number), "task": task, "segments": stored, **counts})
    return pa.Table.from_pylist(rows, TOKENS)


def count_with_pytorch(size: Size) -> tuple[Coefficients, float]:
    """Return coefficients that are fitted to PyTorch's counts, and their largest relative error.

    The decoder runs on the device `meta`. Its layers are equal, so two of them suffice.
    """
    shape = qwen2_5(size, LATENT)
    sizes = (shape.hidden, shape.intermediate, shape.num_layers, shape.num_heads)
    model_config = ModelConfig(*sizes, shape.num_kv_heads, shape.head_dim)
    rng = np.random.default_rng(0)
    names = ("text", "t2i", "i2t", "edit", "interleaved")
    documents = [draw_document(name, level, rng)[1] for name in names for level in (256, 1024)]
    packs = [sequence_tensors(layout([segments], shape.vocabulary), 0.9) for segments in documents]

    def count_documents(num_layers: int) -> np.ndarray:
        latents = Latent().load_codebook()
        with torch.device("meta"):
            shallow = replace(model_config, num_layers=num_layers)
            model = Decoder(shallow, shape.vocabulary, 16, latents=latents)
        model.row_of_id = model.row_of_id.to("meta")
        model.num_recomputed = num_layers
        return np.array([count_products(model, pack.to(torch.device("meta"))) for pack in packs])

    gpu = SimpleNamespace(total_memory=80 * 2**30)
    with (
        patch.object(attention, "build_mask"),
        patch.object(attention, "attend", lambda query, key, value, mask: query + (key + value)[0]),
        patch("torch.cuda.get_device_properties", return_value=gpu),
        patch("nextscale.infra.networks.latent_codebook.exact_float32"),
    ):
        one_layer = count_documents(1)
        products = one_layer + (shape.num_layers - 1) * (count_documents(2) - one_layer)

    terms = cost_terms(np.array([pack.counts for pack in packs]).T)
    names = ("token", "text target", "code target", "image cell")
    relative = np.stack([terms[name] / products for name in names], axis=1)
    factors, *_ = np.linalg.lstsq(relative, np.ones(len(packs)))
    per_token, per_loss, per_code_target, per_cell = factors
    per_pair = attention_flops_per_pair(model_config, checkpointing=True)
    fitted = Coefficients(
        per_token, per_pair, per_loss, per_cell=per_cell, per_code_target=per_code_target
    )
    return fitted, float(np.abs(relative @ factors - 1).max())


def measure_waiting(
    tokens: pa.Table, mixture: Mixture, packing: Packing, size: Size, counted: Coefficients
) -> str:
    """Plan the packs, and describe by how much the slowest rank exceeds the mean."""
    claimed = flop_coefficients(qwen2_5(size, LATENT), checkpointing=True)
    totals = count_rows(tokens).sum(axis=0)
    limits = budget_range(float(cost(totals, claimed)) / totals[0], packing)
    slices = slice_documents(tokens, 1, mixture.slicing, packing.token_cap, limits, claimed)
    num_rejected = len(slices) - slices["reason"].null_count
    slices = slices.filter(slices["reason"].is_null())

    counts = [slices[name].to_numpy() for name in COUNTS]
    costs = cost(counts, claimed)
    budget = choose_budget(counts[0], costs, packing, limits)
    rows = pa.table({"num_tokens": counts[0], "cost": costs, "work": cost(counts, counted)})
    plan = pa.concat_tables(plan_windows([rows], packing, budget))
    work = np.bincount(plan["pack"].to_numpy(), weights=plan["work"].to_numpy())
    steps = split_into_steps(work, NUM_RANKS, micro_steps=1)[:, 0]
    waiting = steps.max(axis=1).sum() / steps.mean(axis=1).sum() - 1
    return f"{waiting:6.1%} ({num_rejected / len(tokens):.2%} rejected)"


def main(num_packs: int = 3000) -> None:
    counted = {}
    for size in SIZES:
        counted[size], error = count_with_pytorch(size)
        print(f"{size}: the fitted counts are within {error:.3%} of PyTorch's")
    for name in MIXTURES:
        mixture = config.load(Mixture, recipe_path(f"mixture_{name}"))
        tokens = to_tokens(draw_mixture(mixture, num_packs))
        for size in SIZES:
            results = []
            for packing in (mixture.packing, replace(mixture.packing, strategy="fixed_length")):
                waiting = measure_waiting(tokens, mixture, packing, size, counted[size])
                results.append(f"{packing.strategy} {waiting}")
            print(f"{name:<14} {size:<5}", *results, sep="  ", flush=True)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
