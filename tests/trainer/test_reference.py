"""A whole training run against a plain implementation, which shares no code with the trainer.

It computes one position after the other: inputs, positions, masks, targets and weights (paper,
section 2.2), the decoder, accumulation, clipping and AdamW.
"""

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from torch.nn import functional as F

from nextscale.infra.sequence.layout import Image, Text, Vocabulary
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.packing.cost import Coefficients
from nextscale.packing.members import Document
from nextscale.packing.shards import shard_name, write_shard
from nextscale.trainer.model import Decoder
from nextscale.trainer.train import train
from tests.schedules import first_scales

# `write_packs` uses these sizes.
NUM_CODES = 40
TEXT_SIZE = 30
# These constants come from equations 1 and 2 of the paper.
ALPHA = 0.9
RANGE = 64.0
BOI = TEXT_SIZE
EOI = TEXT_SIZE + 1
FIRST_CODE = TEXT_SIZE + 2


class Positions:
    """The positions of a document, which are appended one by one."""

    def __init__(self, weights):
        self.weights = weights
        self.time = 0
        self.inputs = []
        self.positions = []
        self.key_ends = []
        self.targets = []
        self.loss_weights = []
        self.scales = []

    def add(self, vector, position, key_end=None, target=None, weight=1.0, scale=0):
        self.inputs.append(vector)
        self.positions.append(position)
        self.key_ends.append(key_end or len(self.inputs))
        self.targets.append(target)
        self.loss_weights.append(weight)
        self.scales.append(scale)

    def add_text(self, id_, is_predicted, length=0.0, **target):
        if is_predicted and self.targets:
            self.targets[-1] = id_
        self.add(self.weights["embed_tokens.weight"][id_] + length, (self.time,) * 3, **target)
        self.time += 1

    def add_image(self, image):
        w = self.weights
        grids = image.schedule.grids
        areas = [h * w for h, w in grids]
        ends = [0, *image.schedule.code_ends]
        strengths = [area**-ALPHA for area in areas]
        constant = sum(areas) / sum(a * k for a, k in zip(areas, strengths, strict=True))
        half = w["embed_tokens.weight"].shape[1] // 2
        angle = len(grids) * 10_000.0 ** -(torch.arange(half) / half)
        length = w["length_gain"] * torch.cat([angle.sin(), angle.cos()])

        def target(scale, cell):
            if not image.has_loss:
                return {}
            code = FIRST_CODE + int(image.target_codes[ends[scale] + cell])
            return {"target": code, "weight": strengths[scale] * constant, "scale": scale + 1}

        self.add_text(BOI, image.has_loss, length, **(target(0, 0)))
        for scale in range(image.role == "target", len(grids)):
            # A target reads its inputs from the previous scale, and a condition from its own.
            source = scale - (image.role == "target")
            codes = torch.from_numpy(image.input_codes[ends[source] : ends[source + 1]]).long()
            cells = w["vision.codebook"][codes].T.reshape(1, -1, *grids[source])
            cells = F.interpolate(cells, grids[scale], mode="bicubic")[0].flatten(1).T
            cells = F.gelu(cells @ w["vision.connector.0.weight"].T + w["vision.connector.0.bias"])
            cells = cells @ w["vision.connector.2.weight"].T + w["vision.connector.2.bias"]
            end = len(self.inputs) + areas[scale]
            unit = RANGE / math.sqrt(areas[scale])
            for cell, vector in enumerate(cells):
                row, column = divmod(cell, grids[scale][1])
                position = scale + 1, unit * (row + 0.5), unit * (column + 0.5)
                vector = vector + w["vision.scale_embedding.weight"][scale] + length
                centre = (row + 0.5) / grids[scale][0], (column + 0.5) / grids[scale][1]
                waves = [
                    f(math.pi * k * u)
                    for f in (math.sin, math.cos)
                    for u in centre
                    for k in range(1, 9)
                ]
                vector = vector + w["vision.position_embedding.weight"] @ torch.tensor(waves)
                self.add(vector, position, end, **target(scale, cell))
        self.add_text(EOI, False)

    def losses(self, shape):
        """Return cross-entropy, weight and scale of every target."""
        w = self.weights
        x = torch.stack(self.inputs)
        d = shape.head_dim
        hidden = torch.arange(len(x)) >= torch.tensor(self.key_ends)[:, None]
        axes = [0, 1, 2, 0, 1, 2, 0, 0]
        frequencies = shape.rope_theta ** -(torch.arange(0, d, 2) / d)
        angles = torch.tensor(self.positions, dtype=torch.float32)[:, axes] * frequencies
        rotation = torch.polar(torch.ones_like(angles), angles)[:, None]

        repeats = shape.num_heads // shape.num_kv_heads

        def norm(x, name):
            return F.rms_norm(x, x.shape[1:], w[name], shape.rms_norm_eps)

        for layer in (f"layers.{i}." for i in range(shape.num_layers)):
            y = norm(x, layer + "input_layernorm.weight")
            query, key, value = (
                F.linear(y, w[f"{name}.weight"], w[f"{name}.bias"]).unflatten(1, (-1, d))
                for name in (f"{layer}self_attn.{letter}_proj" for letter in "qkv")
            )
            key, value = (z.repeat_interleave(repeats, dim=1) for z in (key, value))
            query, key = (torch.complex(*z.chunk(2, dim=-1)) * rotation for z in (query, key))
            scores = torch.einsum("qhd,khd->hqk", query, key.conj()).real / math.sqrt(d)
            shares = scores.masked_fill(hidden, -torch.inf).softmax(dim=-1)
            joined = torch.einsum("hqk,khd->qhd", shares, value).flatten(1)
            x = x + joined @ w[layer + "self_attn.o_proj.weight"].T
            y = norm(x, layer + "post_attention_layernorm.weight")
            gate, up, down = (w[f"{layer}mlp.{n}_proj.weight"].T for n in ("gate", "up", "down"))
            x = x + (F.silu(y @ gate) * (y @ up)) @ down
        logits = norm(x, "norm.weight") @ w["lm_head.weight"].T
        return [
            (F.cross_entropy(row, torch.tensor(target)), weight, scale)
            for row, target, weight, scale in zip(
                logits, self.targets, self.loss_weights, self.scales, strict=True
            )
            if target is not None
        ]


def draw_segment(rng):
    if rng.random() < 0.5:
        return Text(rng.integers(0, TEXT_SIZE, rng.integers(1, 6)), loss=rng.random() < 0.7)
    schedule = int(rng.integers(len(ROWS)))
    num_scales = int(rng.integers(1, 5))
    codes = rng.integers(0, NUM_CODES, (2, first_scales(schedule, num_scales).num_codes))
    role = "condition" if rng.random() < 0.3 else "target"
    return Image(
        first_scales(schedule, num_scales), *codes, role, role == "target" and rng.random() < 0.8
    )


def test_a_run_equals_a_plain_implementation(config, log_of, weights_of):
    # The trainer takes two steps on four packs of random documents.
    rng = np.random.default_rng(3)
    packs = [[[draw_segment(rng) for _ in range(3)] for _ in range(n)] for n in (1, 2, 1, 1)]
    documents = [
        (number, [Document(f"{number}-{i}", 0, "t2i", "a", tuple(d)) for i, d in enumerate(pack)])
        for number, pack in enumerate(packs)
    ]
    with (Path(config.packs) / shard_name(0)).open("wb") as file:
        index = write_shard(file, shard_name(0), documents, Coefficients(1.0, 0.0, 0.0))
    pq.write_table(index, Path(config.packs) / "index.parquet")
    shape = replace(config.model, init_std=0.3)  # Large weights make every input matter.
    config = replace(config, model=shape, steps=2, learning_rate=1e-3, weight_decay=0.5)
    config = replace(config, gradient_clip=0.5)
    result = train(config)

    # The plain implementation starts from the same weights, and repeats both steps.
    torch.manual_seed(config.seed)
    model = Decoder(shape, Vocabulary(NUM_CODES, TEXT_SIZE), config.code_dim)
    weights = {name: value.detach().requires_grad_() for name, value in model.named_parameters()}
    decayed = [value for value in weights.values() if value.dim() > 1]
    undecayed = [value for value in weights.values() if value.dim() < 2]
    groups = {"params": decayed, "weight_decay": 0.5}, {"params": undecayed, "weight_decay": 0.0}
    optimizer = torch.optim.AdamW(groups, lr=config.learning_rate, betas=config.betas)
    for entry, step_packs in zip(log_of(config), (packs[:2], packs[2:]), strict=True):
        losses = []
        for segments in (document for pack in step_packs for document in pack):
            document = Positions(weights)
            for segment in segments:
                if isinstance(segment, Image):
                    document.add_image(segment)
                else:
                    for id_ in segment.ids.tolist():
                        document.add_text(id_, segment.loss)
            losses += document.losses(shape)
        loss = sum(loss * weight for loss, weight, _ in losses) / sum(w for _, w, _ in losses)
        assert entry["loss"] == pytest.approx(float(loss.detach()), abs=1e-4)
        # Scale 0 is the text.
        for scale, logged_loss in enumerate([entry["text_loss"], *entry["scale_losses"]]):
            expected = [
                float(loss.detach()) for loss, _, target_scale in losses if target_scale == scale
            ]
            assert logged_loss == (pytest.approx(np.mean(expected), abs=1e-4) if expected else None)
        optimizer.zero_grad()
        loss.backward()
        norm = torch.nn.utils.clip_grad_norm_(weights.values(), config.gradient_clip)
        assert entry["gradient_norm"] == pytest.approx(float(norm), rel=1e-4)
        optimizer.step()

    # After both steps, the weights are equal too.
    for name, value in weights_of(result.checkpoint).items():
        torch.testing.assert_close(value, weights[name].detach(), atol=1e-4, rtol=0)
