"""A calibration of a tiny model, and the pieces of packs that it measures."""

from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import pytest
import torch

from nextscale.infra.sequence.segments import count
from nextscale.packing.calibration import read_calibration
from nextscale.packing.cost import Coefficients, cost, flop_coefficients
from nextscale.packing.packs import PackMetadata, open_packs
from nextscale.pipelines.train.calibrate import calibrate, cut_pieces, read_config
from nextscale.tools.commands.cli import main
from nextscale.trainer.model import Decoder
from tests.pipelines.train.conftest import write_packs
from tests.trainer.conftest import write_latent_codebook

FLOPS_PER_S = 1e9
FIXED_S = 0.002


@dataclass
class Clock:
    """A clock that only the model's passes advance, so that a busy machine changes no result."""

    now_s: float = 0.0
    models: list[Decoder] = field(default_factory=list)

    def perf_counter(self) -> float:
        return self.now_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Let the real training steps take `FIXED_S` plus their FLOPs at `FLOPS_PER_S`."""
    clock = Clock()
    forward = Decoder.forward

    def timed_forward(model, pack, *arguments, **options):
        flops = cost(pack.counts, flop_coefficients(model.cost_shape))
        clock.now_s += FIXED_S + float(flops) / FLOPS_PER_S
        clock.models.append(model)
        return forward(model, pack, *arguments, **options)

    monkeypatch.setattr(Decoder, "forward", timed_forward)
    monkeypatch.setattr("nextscale.pipelines.train.calibrate.time", clock)
    return clock


def assert_costs_of_the_clock(costs: Coefficients, clock: Clock) -> None:
    flops = flop_coefficients(clock.models[-1].cost_shape)
    expected_s = {name: value / FLOPS_PER_S for name, value in flops.per_term.items()}
    assert costs.per_term == pytest.approx(expected_s)
    assert costs.per_pack == pytest.approx(FIXED_S)


def test_the_timed_pieces_vary_tokens_pairs_and_targets_independently(workspace: Path) -> None:
    packs = open_packs(workspace / "packs/small")
    pieces = cut_pieces(packs, 32)
    counts = np.array([np.sum([count(document) for document in p], axis=0) for p in pieces])
    assert len(counts) == 32
    counts = counts[:, :3]  # The fit has no separate coefficients for cells and code targets.
    # A low condition number means that a fit can tell the cost coefficients apart.
    # The column of ones represents the cost per pack, and each row is scaled by its length.
    scaled = np.column_stack([counts, np.ones(32)]) / (counts[:, :1] + 50)
    assert np.linalg.cond(scaled / np.linalg.norm(scaled, axis=0)) < 30
    # No piece is larger than a pack. The columns are tokens, targets and pairs.
    assert counts[:, 0].max() == packs.index["num_tokens"][0].as_py()
    assert counts[:, 2].max() <= packs.index["num_pairs"][0].as_py()


def test_the_command_writes_costs_in_seconds(
    workspace: Path, tmp_path: Path, clock: Clock, capsys: pytest.CaptureFixture[str]
) -> None:
    output = tmp_path / "calibration.json"
    arguments = ["--recipe", str(workspace / "train.yaml"), "--output", str(output)]
    sizes = ["--pieces", "16", "--repeats", "2"]
    assert main(["packs", "calibrate", "small", "-w", str(workspace), *arguments, *sizes]) == 0
    assert read_calibration(str(output)).unit == "s"
    assert_costs_of_the_clock(read_calibration(str(output)), clock)

    # The output names the device, the four coefficients, the condition number and the file.
    stdout = capsys.readouterr().out
    for word in ("cpu", "token", "pair", "target", "pack", "condition", "calibration.json"):
        assert word in stdout


def test_a_restricted_vocabulary_is_measured_as_it_is_trained(
    workspace: Path, clock: Clock
) -> None:
    """The rows of the head decide the cost of a target. These packs have 30 of 152,064 text ids."""
    packs = open_packs(workspace / "packs/full")
    config = read_config("p", str(workspace / "train.yaml"), ["restrict_text_vocabulary=true"])
    calibration = calibrate(packs, config, num_pieces=16, repeats=1)

    # The unused ids share one row.
    assert calibration.model.vocabulary.size == packs.metadata.vocabulary.size - 152_064 + 30 + 1
    assert_costs_of_the_clock(calibration.fitted.coefficients, clock)


def test_latent_codes_are_measured_with_their_own_head(
    workspace: Path, tmp_path: Path, clock: Clock
) -> None:
    metadata = PackMetadata("latent-a", "text", 16, 20_000, 256, "fixed_length", 4096, 0)
    folder = write_packs(tmp_path / "packs", replace(metadata, bitwise=True))
    latents = write_latent_codebook(folder, "latent-a")
    output = tmp_path / "calibration.json"
    arguments = ["--recipe", str(workspace / "train.yaml"), "restrict_text_vocabulary=false"]
    arguments += ["--output", str(output), "--pieces", "16", "--repeats", "1"]
    assert main(["packs", "calibrate", str(folder), "-w", str(tmp_path), *arguments]) == 0

    # The code head predicts a latent vector and 4 bits, and the text head has 20,000 text ids.
    model = clock.models[-1]
    assert torch.equal(model.vision.latents.table, latents.table)
    assert len(model.code_head.weight) == latents.table.shape[-1] + 4
    costs = read_calibration(str(output))
    assert 0 < costs.per_code_target < costs.per_loss / 100
    assert_costs_of_the_clock(costs, clock)


def test_the_model_comes_from_any_recipe(workspace: Path) -> None:
    # The hidden size is 32 in train.yaml, 256 by default, and 128 in the demo recipe.
    config = read_config("p", str(workspace / "train.yaml"), ["micro_batches=2"])
    assert (config.packs, config.model.hidden_size, config.micro_batches) == ("p", 32, 2)
    assert read_config("p", None).model.hidden_size == 256
    assert read_config("p", "demo").model.hidden_size == 128


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["none"], "use a recipe, the name of packs in"),
        (["small", "--output", "calibration.yaml"], "ends in .json"),
        (["small", "--recipe", "none.yaml"], "none.yaml does not exist"),
        (["small", "model.hidden_size=0"], "add --recipe"),
        (["small", "--recipe", "demo", "train.model.hidden_size=0"], "hidden_size is 0"),
        (["small", "--pieces", "4"], "use at least 8 and 1"),
    ],
)
def test_errors_are_reported_before_work(
    workspace: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    assert main(["packs", "calibrate", *arguments, "-w", str(workspace)]) == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1
    assert not (workspace / "calibration.json").exists()
