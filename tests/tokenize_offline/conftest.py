"""Photos that come with scikit-image, and the bundled tokenizer, loaded once."""

from pathlib import Path

import pytest
import torch

from nextscale.lab.tokenizer_training.images import NamedImage, open_images
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.model.tokenizer import Tokenizer

torch.set_num_threads(1)

NAMES = ("astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg", "motorcycle_left.png")


@pytest.fixture(scope="session")
def sample_images() -> list[NamedImage]:
    folder = Path(pytest.importorskip("skimage").__file__).parent / "data"
    return list(open_images([folder / name for name in NAMES], short_side=640))


@pytest.fixture(scope="session")
def tokenizer() -> Tokenizer:
    return checkpoint.load()


@pytest.fixture(scope="session")
def siglip2_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A tiny SigLIP2 with random weights, as its library writes one."""
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    config = transformers.Siglip2VisionConfig(
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=3,
        num_attention_heads=2,
        num_patches=16,
        patch_size=16,
    )
    folder = tmp_path_factory.mktemp("siglip2")
    transformers.Siglip2VisionModel(config).save_pretrained(folder)
    return folder
