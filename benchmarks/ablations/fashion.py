"""The photographs of Fashion-MNIST (Xiao et al., arXiv 1708.07747), and a judge for samples."""

import gzip
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor, nn

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.store.storage import Storage

Bytes = NDArray[np.uint8]

FILES = Path("/usr/share/datasets/fashion-mnist")  # Debian's package installs them here.
FOLDER = Path(__file__).parents[2] / "workspace/ablations"
_JUDGE_FILE = FOLDER / "judge.pt"
CAPTIONS = (
    "a t-shirt",
    "trousers",
    "a pullover",
    "a dress",
    "a coat",
    "a sandal",
    "a shirt",
    "a sneaker",
    "a bag",
    "an ankle boot",
)
RARE = CAPTIONS[5:]  # resampling.yaml keeps a hundredth of these classes.
_JUDGE_EPOCHS = 5
LEVEL = 64
SIDE = 16  # The judge sees images with this side, which the codes of level 64 can represent.


@cache
def read_split(data: Path, split: str) -> tuple[Bytes, Bytes]:
    """Return the grey photographs [N, 28, 28] and the classes [N] of "train" or "t10k"."""
    if not data.is_dir():
        sys.exit(f"{data} does not exist: run `apt-get install dataset-fashion-mnist`")
    images = gzip.decompress((data / f"{split}-images-idx3-ubyte.gz").read_bytes())
    labels = gzip.decompress((data / f"{split}-labels-idx1-ubyte.gz").read_bytes())
    pixels = np.frombuffer(images, np.uint8, offset=16).reshape(-1, 28, 28)
    return pixels, np.frombuffer(labels, np.uint8, offset=8)


def enlarge(photograph: Bytes) -> Pixels:
    """Convert a photograph [28, 28] to an image of level 64, [64, 64, 3]."""
    image = Image.fromarray(photograph).resize((LEVEL, LEVEL), Image.Resampling.BICUBIC)
    return np.asarray(image.convert("RGB"))


def _shrink(images: Sequence[Pixels]) -> Tensor:
    """Convert images [64, 64, 3] to the judge's inputs [N, 1, 16, 16], from 0 to 1."""
    grey = torch.tensor(np.stack(images)).float().mean(dim=3)
    return F.adaptive_avg_pool2d(grey[:, None] / 255, SIDE)


def _new_judge() -> nn.Sequential:
    """Return an untrained classifier. All layers but the last compute its 64 features."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(4),
        nn.Flatten(),
        nn.Linear(256, 64),
        nn.ReLU(),
        nn.Linear(64, len(CAPTIONS)),
    )


def write_judge(data: Path) -> None:
    """Fit the classifier to the test split, which no compared model sees, unless it is stored."""
    if _JUDGE_FILE.exists():
        return

    photographs, labels = read_split(data, "t10k")
    inputs = _shrink([enlarge(photograph) for photograph in photographs])
    targets = torch.tensor(labels).long()
    torch.manual_seed(0)
    judge = _new_judge()
    optimizer = torch.optim.Adam(judge.parameters(), 5e-3)
    for _ in range(_JUDGE_EPOCHS):
        for batch in torch.randperm(len(inputs)).split(100):
            optimizer.zero_grad()
            F.cross_entropy(judge(inputs[batch]), targets[batch]).backward()
            optimizer.step()

    stored = {"weights": judge.state_dict(), "real_features": judge[:-1](inputs).detach()}
    with Storage(str(FOLDER)).writing(_JUDGE_FILE.name) as file:
        torch.save(stored, file)


def frechet_distance(first: Tensor, second: Tensor) -> float:
    """Return the Fréchet distance between Gaussians that are fitted to features [n, d], [m, d].

    Source: Heusel et al., arXiv 1706.08500, equation 6.
    """
    first_covariance = first.double().T.cov()
    second_covariance = second.double().T.cov()
    # The trace of a matrix's square root is the sum of the roots of its eigenvalues.
    root_trace = torch.linalg.eigvals(first_covariance @ second_covariance).sqrt().real.sum()
    mean_term = (first.mean(dim=0) - second.mean(dim=0)).square().sum()
    return float(mean_term + first_covariance.trace() + second_covariance.trace() - 2 * root_trace)


@torch.inference_mode()
def check(images: Sequence[Pixels], prompts: Sequence[str]) -> dict[str, NDArray[np.float64]]:
    """Return the measures of generated images, as `evaluate.function` of a recipe.

    `compare` averages one number per image and ignores NaN. The Fréchet distance belongs to the
    whole set, so all images get the same value.
    """
    stored = torch.load(_JUDGE_FILE)
    judge = _new_judge()
    judge.load_state_dict(stored["weights"])

    features = judge[:-1](_shrink(images))
    predicted = np.array(CAPTIONS)[judge[-1](features).argmax(dim=1).numpy()]
    is_right = (predicted == np.array(prompts)).astype(np.float64)
    # `compare` first rates a single image, to learn the names of the measures.
    distance = frechet_distance(features, stored["real_features"]) if len(images) > 1 else np.nan
    return {
        "right_class": is_right,
        "right_rare_class": np.where(np.isin(prompts, RARE), is_right, np.nan),
        "frechet": np.full(len(images), distance),
    }
