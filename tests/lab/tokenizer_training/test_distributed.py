"""Two processes measure the same quality as a single process with all images."""

import pytest

from tests.processes import run_code

TWO_PROCESSES = """
from dataclasses import asdict
import numpy as np
import torch
from nextscale.infra.training.distributed import join_ranks
from nextscale.lab.tokenizer_training import evaluation
from nextscale.lab.tokenizer_training.evaluation import evaluate
from nextscale.lab.tokenizer_training.frechet import FeatureNetwork
from nextscale.tokenize_offline.model.tokenizer import Tokenizer, TokenizerSettings
from nextscale.lab.tokenizer_training.images import NamedImage

# SSIM only reads a corner, because a whole image takes seconds.
ssim = evaluation.ssim
evaluation.ssim = lambda a, b: ssim(a[:32, :32], b[:32, :32])

with join_ranks("cpu") as us:
    noise = np.random.default_rng(0)
    photos = [NamedImage(str(n), noise.integers(0, 256, (80, 90, 3), np.uint8)) for n in range(3)]
    torch.manual_seed(0)
    small = {"encoder_channels": (8, 8, 8), "decoder_channels": (8, 8, 8), "num_codes": 32}
    tokenizer = Tokenizer(TokenizerSettings(semantic_channels=(8, 8), **small)).eval()
    colours = FeatureNetwork("colours", 2, lambda pixels: pixels[:, :2].mean((2, 3)))
    for shown in (photos, photos[:1]):
        share = shown[us.rank :: 2]
        ours = evaluate(tokenizer, share, 256, features=colours, by_scale=True, ranks=us)
        of_ranks = us.all_gather_objects(asdict(ours))
        if not us.is_first:
            continue
        alone = asdict(evaluate(tokenizer, shown, 256, features=colours, by_scale=True))
        for measured in of_ranks:
            for name, value in alone.items():
                if isinstance(value, (float, tuple)):
                    np.testing.assert_allclose(measured[name], value, rtol=1e-9, err_msg=name)
                else:
                    assert measured[name] == value, name
        assert len(shown) == 1 or alone["frechet_distance"] > 0
"""


@pytest.mark.nightly
def test_two_processes_measure_the_same_quality_as_one() -> None:
    """The script `TWO_PROCESSES` compares `evaluate` on two ranks with `evaluate` on one."""
    run_code(TWO_PROCESSES, num_ranks=2)
