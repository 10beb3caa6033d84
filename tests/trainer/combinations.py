"""Train combinations of settings with an interruption, and compare them with a plain loop."""

import copy
import json
import math
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from nextscale.infra.config import as_dict, load
from nextscale.infra.networks.codebook import Codebook
from nextscale.infra.sequence.layout import layout
from nextscale.infra.training.log import read_log
from nextscale.packing import codebook
from nextscale.packing.epochs import packs_at
from nextscale.packing.packs import CODEBOOK, open_packs
from nextscale.packing.tensors import PackTensors, sequence_tensors
from nextscale.trainer.config import ModelConfig, TrainConfig
from nextscale.trainer.engine import process_group
from nextscale.trainer.export import export, load_model
from nextscale.trainer.model import Decoder
from nextscale.trainer.pretrained import model_config, text_weights
from nextscale.trainer.train import train
from tests.processes import run_code
from tests.trainer.conftest import TEXT_SIZE, _write_packs, convert_in_this_process

NUM_PACKS, PER_STEP, STEPS, STOP = 13, 6, 5, 3  # the run stops in the middle of its second epoch
RATE, DECAY, CLIP = 3e-3, 0.5, 1.2  # some steps are clipped
# Of the error of a tensor's change, and of logged values, relative to the plain loop.
TOLERANCES = {"fp32": (1e-3, 1e-4), "bf16": (0.15, 0.02)}


class Row(NamedTuple):
    optimizer: str
    zero_stage: int
    precision: str
    trainable: str
    codes: str
    head: str
    ranks: tuple[int, int]  # before and after the interruption

    def __str__(self) -> str:
        return "-".join(map(str, self[:-1])) + "-{}to{}".format(*self.ranks)


VALUES = {
    "optimizer": ("adamw", "muon"),
    "zero_stage": (0, 1, 2, 3),
    "precision": ("fp32", "bf16"),
    "trainable": ("all", "new"),
    "codes": ("index", "bitwise"),
    "head": ("shared", "codebook"),
    "ranks": ((1, 1), (2, 2), (1, 2), (2, 1)),
}


def write_inputs(folder: Path) -> None:
    """Write a language model, whose weights no seed of a run draws, and packs of both kinds."""
    from transformers import Qwen2Config, Qwen2ForCausalLM

    torch.manual_seed(99)
    # Three ranks do not divide the sizes of its tensors, and two not those of the vectors.
    shape = Qwen2Config(
        vocab_size=TEXT_SIZE, hidden_size=32, intermediate_size=47, num_hidden_layers=2,
        num_attention_heads=4, num_key_value_heads=2, initializer_range=0.1,
        # Slow rotations would leave the bias of keys without a gradient, except for rounding.
        rope_parameters={"rope_type": "default", "rope_theta": 3.0},
    )  # fmt: skip
    Qwen2ForCausalLM(shape).save_pretrained(folder / "qwen")
    for codes, num_rows in (("index", 40), ("bitwise", 4)):
        bitwise = codes == "bitwise"
        packs = _write_packs(folder / codes, NUM_PACKS, bitwise=bitwise)
        _write_packs(folder / f"{codes}-held-out", 3, seed=1, bitwise=bitwise)
        vectors = Codebook(torch.randn(num_rows, 5), bitwise=bitwise)
        codebook.write(packs / CODEBOOK, vectors, "tokenizer-a")


def _config(folder: Path, row: Any) -> TrainConfig:
    return TrainConfig(
        packs=str(folder / row.codes), validation_packs=str(folder / f"{row.codes}-held-out"),
        output=str(folder / str(row)), initialise_from=str(folder / "qwen"), same_vocabulary=True,
        steps=STEPS, epochs=3, learning_rate=RATE, warmup_steps=2, decay="cosine", seed=1,
        weight_decay=DECAY, gradient_clip=CLIP, num_threads=1, model=ModelConfig(head=row.head),
        optimizer=row.optimizer, zero_stage=row.zero_stage, precision=row.precision,
        trainable=row.trainable,
    )  # fmt: skip


def train_rows(folder: Path, rows: Sequence[Row]) -> None:
    """Train all rows, with one launch for each number of ranks before and after the stop."""
    code = f"import sys; from {__name__} import train_recipes; train_recipes(sys.argv[1:])"
    for turn in (0, 1):
        for size in sorted({row.ranks[turn] for row in rows}):
            recipes = []
            for row in (row for row in rows if row.ranks[turn] == size):
                config = replace(_config(folder, row), micro_batches=PER_STEP // size)
                recipes.append(folder / f"{row}.yaml")
                recipes[-1].write_text(json.dumps({"kind": "decoder_training"} | as_dict(config)))
            if size == 1:
                train_recipes(recipes)
            else:
                run_code(code, *recipes, num_ranks=size)


def train_recipes(recipes: Sequence[str | Path]) -> None:
    """Start or resume each run. The first rank receives SIGTERM in step `STOP`."""

    def interrupt(entry: Any, _: int) -> None:
        if entry.step == STOP - 1:
            signal.raise_signal(signal.SIGTERM)

    # The runs share a process group, because starting it takes longer than a run.
    with process_group(), convert_in_this_process():
        for recipe in recipes:
            with suppress(KeyboardInterrupt):
                train(load(TrainConfig, recipe), interrupt)


def check_row(folder: Path, row: Row) -> float:
    """Compare weights and log with the plain loop, and return the largest error of a tensor."""
    output = folder / str(row)
    (of_weights, of_log) = TOLERANCES[row.precision]
    model = _initial_model(folder, row)
    initial = copy.deepcopy(model.state_dict())
    expected_log = _plain_loop(folder, row, model)
    checkpoints = sorted((output / "checkpoints").iterdir())
    states = [json.loads((path / "state.json").read_text()) for path in checkpoints]
    assert [(s["step"], s["ranks"]) for s in states] == [
        *zip((STOP, STEPS), row.ranks, strict=True)
    ]
    log = read_log(str(output / "log.jsonl"))
    logged = [entry[name] for entry in log for name in ("loss", "gradient_norm")]
    logged.append(log[-1]["validation"]["loss"])
    torch.testing.assert_close(logged, expected_log, rtol=of_log, atol=0)
    export(checkpoints[-1], output / "model", torch.float32)
    weights = load_model(output / "model").state_dict()
    largest = 0.0
    assert weights.keys() == initial.keys()
    for name, expected in model.state_dict().items():
        is_frozen = expected == initial[name]
        assert torch.equal(weights[name][is_frozen], expected[is_frozen]), name
        if not is_frozen.all():
            error = float((weights[name] - expected).norm() / (expected - initial[name]).norm())
            assert error < of_weights, (name, error)
            largest = max(largest, error)
    return largest


def _initial_model(folder: Path, row: Any) -> Decoder:
    packs = open_packs(folder / row.codes)
    torch.manual_seed(1)
    shape = model_config(folder / "qwen", ModelConfig(head=row.head))
    with torch.device("meta"):
        model = Decoder(shape, packs.metadata.vocabulary, code_dim=5)
    weights = model.codebook_weights(codebook.load_codebook(packs).vectors)
    model.materialize(weights | text_weights(model, folder / "qwen"), torch.device("cpu"))
    return _in_precision(model, row).float()


def _in_precision(model: Decoder, row: Row) -> Decoder:
    model = copy.deepcopy(model)
    for parameter in model.parameters():
        parameter.data = parameter.data.to(torch.bfloat16 if row.precision == "bf16" else None)
    return model


def _read_packs(folder: Path, model: Decoder) -> list[PackTensors]:
    packs = open_packs(folder)
    sequences = [layout(packs[i].segments, model.vocabulary) for i in range(len(packs))]
    return [sequence_tensors(sequence, scale_alpha=0.9) for sequence in sequences]


def _plain_loop(folder: Path, row: Row, model: Decoder) -> list[float]:
    """Train ``model``; return loss and gradient norm of each step, and the validation loss."""
    packs = _read_packs(folder / row.codes, model)
    is_alignment = row.trainable == "new"
    trained = {
        name: parameter
        for name, parameter in model.named_parameters()
        if not (is_alignment and name.startswith(("layers.", "norm.")))
    }
    tables = ("embed_tokens.weight", "lm_head.weight") if is_alignment else ()
    momenta = {
        name: torch.zeros_like(parameter)
        for name, parameter in trained.items()
        if row.optimizer == "muon" and name.endswith("proj.weight")
    }
    adam = torch.optim.AdamW(
        [
            {"params": [p], "weight_decay": DECAY * (p.dim() == 2 and name not in tables)}
            for name, p in trained.items()
            if name not in momenta
        ],
        betas=(0.9, 0.95),
    )
    log = []
    for step, share in enumerate(
        [0.5, 1, *((1 + math.cos(i * math.pi / 4)) / 2 for i in (1, 2, 3))]
    ):
        epoch, start = divmod(step * PER_STEP, 2 * PER_STEP)
        batch = [packs[i] for i in packs_at(range(start, start + PER_STEP), NUM_PACKS, epoch, 1)]
        working = _in_precision(model, row)
        weight = sum(pack.weights.sum() for pack in batch)
        model.zero_grad()
        total = 0.0
        for pack in batch:
            loss = working(pack).loss / weight
            gradients = torch.autograd.grad(loss, [*map(working.get_parameter, trained)])
            for p, gradient in zip(trained.values(), gradients, strict=True):
                p.grad = gradient.float() + (0 if p.grad is None else p.grad)
            total += loss.item()
        for name in tables:
            trained[name].grad[:TEXT_SIZE] = 0
        log += [total, float(torch.nn.utils.clip_grad_norm_(trained.values(), CLIP))]
        for group in adam.param_groups:
            group["lr"] = RATE * share
        adam.step()
        for name, momentum in momenta.items():
            _muon_step(trained[name], momentum, RATE * share, model.config.hidden_size)
    held_out = _read_packs(folder / f"{row.codes}-held-out", model)
    working = _in_precision(model, row)
    total = sum(working(pack).loss.item() for pack in held_out)
    return [*log, total / sum(pack.weights.sum().item() for pack in held_out)]


@torch.no_grad()
def _muon_step(matrix: Tensor, momentum: Tensor, rate: float, hidden_size: int) -> None:
    """Muon as it is defined: five times a polynomial of the singular values of the momentum."""
    momentum.mul_(0.95).add_(matrix.grad)
    left, values, right = torch.linalg.svd(matrix.grad + 0.95 * momentum, full_matrices=False)
    values /= values.norm()
    for _ in range(5):
        values = 3.4445 * values - 4.7750 * values**3 + 2.0315 * values**5
    size = 0.2 * math.sqrt(hidden_size * max(1, matrix.shape[0] / matrix.shape[1]))
    matrix -= rate * (DECAY * matrix + size * (left * values) @ right)
