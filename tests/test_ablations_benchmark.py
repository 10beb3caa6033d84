"""The ablations measure what they claim, and their experiments match the present product."""

import random
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.linalg import sqrtm

from benchmarks.ablations import fashion
from benchmarks.ablations.__main__ import EXPERIMENTS
from benchmarks.ablations.pixel_codes import PixelCodes, write_calibration
from nextscale.examples.demo import shapes
from nextscale.infra.image.pixels import resize_crop
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.lab.compare.variants import load_experiment
from nextscale.tokenize_offline import codes
from nextscale.tokenize_offline.correction import Correction


def test_the_frechet_distance_equals_its_definition():
    rng = np.random.default_rng(0)
    first = rng.normal(size=(200, 6)) @ rng.normal(size=(6, 6))
    second = rng.normal(size=(300, 6)) @ rng.normal(size=(6, 6)) + 1
    covariances = np.cov(first.T), np.cov(second.T)
    root = sqrtm(covariances[0] @ covariances[1]).real
    expected = np.square(first.mean(0) - second.mean(0)).sum()
    expected += np.trace(sum(covariances) - 2 * root)
    distance = fashion.frechet_distance(torch.tensor(first), torch.tensor(second))
    assert distance == pytest.approx(expected)


def test_the_pixel_codes_keep_what_the_judge_asks_for(tmp_path):
    rng = random.Random(0)
    scenes = [rng.choice(shapes.SCENES) for _ in range(120)]
    images = [resize_crop(shapes.draw(scene, rng), 64, 64)[0] for scene in scenes]
    captions = [scene.caption for scene in scenes]
    write_calibration(tmp_path / "calibration", images[:100])
    network = PixelCodes(str(tmp_path / "calibration")).load(torch.device("cpu"))

    schedule = PAPER.nearest(1, 1, fashion.LEVEL)
    encoded = codes.extract(network, images[100:], captions[100:], schedule, Correction(rate=0))
    reconstructions = codes.decode(network, encoded.target_codes, schedule)
    assert all(shapes.check(list(reconstructions), captions[100:])["all_right"])


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_each_arm_changes_a_setting(name, monkeypatch):
    # The identity is read from a calibration, which only the benchmark writes.
    monkeypatch.setattr(PixelCodes, "identity", "calibration")
    _, variants = load_experiment(Path(fashion.__file__).with_name(f"{name}.yaml"), ())
    # An arm would silently equal the baseline if a default were changed to the arm's value.
    baseline, *others = (variant.recipe for variant in variants)
    assert baseline not in others
