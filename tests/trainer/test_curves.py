"""TensorBoard has the values of the log, also after a resume from an earlier checkpoint."""

import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch

from nextscale.infra.tables.records import canonical
from nextscale.trainer.train import train
from tests.event_files import curve, image_steps, read_curves


@pytest.mark.integration
def test_curves_equal_the_log_after_a_resume(config, log_of):
    config = replace(config, zero_stage=0, validation_packs=config.packs, peak_tflops=1.0)

    def draw(checkpoint):
        return {"samples/black": np.zeros((8, 8, 3), np.uint8)}

    # Without its last checkpoint (step 6), the run resumes from step 4.
    shutil.rmtree(train(config, on_checkpoint=draw).checkpoint)
    assert train(replace(config, steps=5), on_checkpoint=draw).resumed_from == 4
    log = log_of(config)
    curves = read_curves(config.output)
    assert [entry["step"] for entry in log] == [1, 2, 3, 4, 5]

    # Each TensorBoard tag has a function that reads its value from a log entry.
    expected = {
        "loss/all": lambda entry: entry["loss"],
        "loss/text": lambda entry: entry["text_loss"],
        "loss/vision": lambda entry: entry["vision_loss"],
        "loss_by_scale/02": lambda entry: entry["scale_losses"][1],
        "accuracy_by_scale/01": lambda entry: entry["scale_accuracies"][0],
        "validation_loss/all": lambda entry: (entry["validation"] or {}).get("loss"),
        "throughput/tokens_per_s": lambda entry: entry["tokens_per_s"],
        "throughput/mfu": lambda entry: entry["mfu"],
        "optimizer/gradient_norm": lambda entry: entry["gradient_norm"],
        "optimizer/learning_rate": lambda entry: entry["learning_rate"],
    }
    for tag, value in expected.items():
        assert curves[tag] == curve((entry["step"], value(entry)) for entry in log), tag
    for label in ("task", "source"):
        for name in log[0][f"{label}s"]:
            losses = ((e["step"], e[f"{label}s"].get(name, {}).get("loss")) for e in log)
            assert curves[f"loss_by_{label}/{name}"] == curve(losses)
    # The images of the packs have only four scales.
    assert "loss_by_scale/18" not in curves
    # Images belong to checkpoints. The image of the removed step 6 is gone.
    assert image_steps(config.output) == {"samples/black": [2, 4, 5]}


def test_samples_that_fail_do_not_end_a_run(config, monkeypatch):
    # `draw` raises these errors from the last to the first, and then succeeds.
    errors = [ValueError("a bug"), torch.OutOfMemoryError("out of\nmemory")]
    warnings = []

    def draw(checkpoint):
        if errors:
            raise errors.pop()
        return {"samples/black": np.zeros((8, 8, 3), np.uint8)}

    monkeypatch.setattr("nextscale.trainer.checkpoint.logger.warning", warnings.append)
    assert train(config, on_checkpoint=draw).steps == 6
    assert "step 2 " in warnings[0]
    assert "OutOfMemoryError: out of memory" in warnings[0]
    # Sampling fails at the checkpoints of steps 2 and 4.
    assert image_steps(config.output) == {"samples/black": [6]}


def test_wandb_project_does_not_change_the_fingerprint_of_a_config(config):
    assert canonical(replace(config, wandb_project="photos")) == canonical(config)
