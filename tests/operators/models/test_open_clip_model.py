"""Real loading of CLIP and SigLIP models, on tiny random ones, and the operators that use them."""

import pickle
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch
from safetensors.torch import load_file, save_file

from nextscale.infra.image.pixels import Pixels, decode, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.topics import OTHER, TOPICS, Topics
from nextscale.operators.models import open_clip_model
from nextscale.operators.models.image_features import ImageFeatures


@pytest.fixture(scope="module")
def clip(save_clip: Any, tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_clip(tmp_path_factory.mktemp("models") / "clip")


@pytest.fixture(scope="module")
def siglip(save_clip: Any, tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_clip(tmp_path_factory.mktemp("models") / "siglip", init_logit_bias=-10.0)


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels | None]:
    names = ["astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg", "china.jpg"]
    return [decode((photos / name).read_bytes(), 512).rgb for name in names]


def table(images: list[Pixels | None]) -> pa.Table:
    return pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR.type)})


def test_towers_give_unit_features(clip: str, images: list[Pixels | None]) -> None:
    model = open_clip_model.load_open_clip(clip, "")
    image = model.prepare(images[0])  # type: ignore[arg-type]
    assert image.shape == (3, 32, 32)
    assert image.min() >= -1
    with torch.inference_mode():
        for features in (
            model.encode_images(image[None]),
            model.encode_tokens(model.tokenize(["a cat", "a dog"])),
            model.prompt_features([("a cat", "two cats"), ("a dog",)]),
        ):
            assert features.shape[1] == 24
            torch.testing.assert_close(features.norm(dim=-1), torch.ones(len(features)))


def test_probabilities_follow_the_models_loss(clip: str, siglip: str) -> None:
    cosines = torch.tensor([[0.3, 0.1], [-0.2, 0.2]])
    shared = open_clip_model.load_open_clip(clip, "").probabilities(cosines)
    scale = np.log(1 / 0.07)
    torch.testing.assert_close(shared, (cosines * np.exp(scale)).softmax(-1))
    own = open_clip_model.load_open_clip(siglip, "").probabilities(cosines)
    torch.testing.assert_close(own, (cosines * np.exp(scale) - 10).sigmoid())


def test_a_model_is_loaded_once_and_again_when_its_files_change(clip: str, tmp_path: Path) -> None:
    first = open_clip_model.load_open_clip(clip, "")
    assert open_clip_model.load_open_clip(clip, "") is first
    assert open_clip_model.load_open_clip(clip, "", precision="bf16") is not first
    folder = tmp_path / "copy"
    shutil.copytree(clip.removeprefix("local-dir:"), folder)
    copy = open_clip_model.load_open_clip(f"local-dir:{folder}", "")
    weights = folder / "open_clip_model.safetensors"
    save_file({n: t + 1 for n, t in load_file(weights).items()}, weights)
    assert open_clip_model.load_open_clip(f"local-dir:{folder}", "") is not copy


def test_half_precision_is_near(clip: str, images: list[Pixels | None]) -> None:
    full = open_clip_model.load_open_clip(clip, "")
    half = open_clip_model.load_open_clip(clip, "", precision="bf16")
    image = full.prepare(images[0])[None]  # type: ignore[arg-type]
    with torch.inference_mode():
        features = half.encode_images(image)
        assert features.dtype == torch.float32
        assert (features * full.encode_images(image)).sum() > 0.99
        texts = half.encode_tokens(half.tokenize(["a cat"]))
    torch.testing.assert_close(features.norm(dim=-1), torch.ones(1))
    assert half.probabilities(features @ texts.T).dtype == torch.float32


def test_identity_is_of_the_files(clip: str, siglip: str, tmp_path: Path) -> None:
    names = {open_clip_model.identity(clip, ""), open_clip_model.identity(siglip, "")}
    assert len(names) == 2
    assert open_clip_model.identity(clip, "") in names
    assert open_clip_model.identity("hf-hub:timm/some-model", "") == "hf-hub:timm/some-model"
    assert open_clip_model.identity("ViT-B-32", "openai") == "ViT-B-32:openai"
    weights = tmp_path / "weights.safetensors"
    weights.write_bytes(b"1")
    first = open_clip_model.identity("ViT-B-32", str(weights))
    weights.write_bytes(b"2")
    assert first != open_clip_model.identity("ViT-B-32", str(weights))


@pytest.mark.parametrize(
    ("model", "pretrained", "message"),
    [
        ("ViT-Z-99", "openai", "open_clip does not have the model 'ViT-Z-99'"),
        ("ViT-B-32", "", "neither a file nor a tag of ViT-B-32: choose one of openai"),
        ("ViT-B-32", "nonsense", "pretrained 'nonsense' is neither a file nor a tag"),
        ("local-dir:/nowhere", "", "/nowhere does not contain open_clip_config.json"),
    ],
)
def test_models_that_cannot_be_found(model: str, pretrained: str, message: str) -> None:
    for use in (open_clip_model.identity, open_clip_model.load_open_clip):
        with pytest.raises(ValueError, match=message):
            use(model, pretrained)


def encoded(operator: Aesthetics | Topics, images: list[Pixels | None]) -> pa.Table:
    """The images with the features that the operator reads."""
    assert isinstance(operator.encoder, ImageFeatures)
    return operator.encoder(table(images))


def test_topics_of_clip_share_out_one(clip: str, images: list[Pixels | None]) -> None:
    names = ("a cat", "a cup of coffee", "vehicle")
    operator = Topics(ImageFeatures(clip, batch_rows=3), names)
    batch = operator(encoded(operator, images))
    assert set(batch["topic"].to_pylist()) <= set(names)
    assert all(1 / 3 <= score <= 1 for score in batch["topic_score"].to_pylist())
    known = Topics(ImageFeatures(clip, batch_rows=3))
    assert set(known(encoded(known, images))["topic"].to_pylist()) <= set(TOPICS)
    strict = Topics(ImageFeatures(clip, batch_rows=3), names, floor=0.9)
    assert strict(encoded(strict, images))["topic"].to_pylist() == [OTHER] * 5


def test_topics_of_siglip_have_their_own_level(siglip: str, images: list[Pixels | None]) -> None:
    operator = Topics(ImageFeatures(siglip, batch_rows=3), ("a cat", "a car"), floor=0.5)
    batch = operator(encoded(operator, images))
    assert batch["topic"].to_pylist() == [OTHER] * 5  # a random model is never sure
    assert all(0 < score < 0.5 for score in batch["topic_score"].to_pylist())
    low = Topics(ImageFeatures(siglip, batch_rows=3), ("a cat", "a car"))
    assert set(low(encoded(low, images))["topic"].to_pylist()) <= {"a cat", "a car"}


def test_a_topic_scores_as_its_best_prompt(siglip: str, images: list[Pixels | None]) -> None:
    prompts = {"sky": ("sky", "clouds"), "animal": ("dog", "bird", "cat")}
    templates = ("a photo of {}.", "{}")
    operator = Topics(ImageFeatures(siglip, batch_rows=3), prompts=prompts, templates=templates)
    batch = operator(encoded(operator, images))
    model = open_clip_model.load_open_clip(siglip, "")
    inputs = torch.stack([model.prepare(image) for image in images if image is not None])
    with torch.inference_mode():
        features = model.encode_images(inputs)
        scores = {}
        for topic, texts in prompts.items():
            best = torch.zeros(len(inputs))
            for text in texts:
                wordings = [template.format(text) for template in templates]
                mean = model.encode_tokens(model.tokenize(wordings)).mean(0)
                cosines = features @ (mean / mean.norm())
                logits = cosines * model.model.logit_scale.exp() + model.model.logit_bias
                best = torch.maximum(best, logits.sigmoid())
            scores[topic] = best
    expected = torch.stack([*scores.values()])
    assert batch["topic"].to_pylist() == [[*prompts][i] for i in expected.argmax(0)]
    assert batch["topic_score"].to_pylist() == pytest.approx(expected.amax(0).tolist(), rel=1e-4)


def test_prompts_of_ones_own_beside_known_topics(clip: str, images: list[Pixels | None]) -> None:
    prompts = {"animal": ("cat",), "sky": ("sky", "clouds")}
    named = Topics(ImageFeatures(clip, batch_rows=3), ("sky", "food"), prompts=prompts)
    assert set(named(encoded(named, images))["topic"].to_pylist()) <= {"sky", "food"}
    own = Topics(ImageFeatures(clip, batch_rows=3), prompts=prompts)
    assert set(own(encoded(own, images))["topic"].to_pylist()) <= {"sky", "animal"}


def test_rows_do_not_depend_on_their_batch(clip: str, images: list[Pixels | None]) -> None:
    operator = Topics(ImageFeatures(clip, batch_rows=3), ("a cat", "a car"))
    together = operator(encoded(operator, images))
    for i, image in enumerate(images):
        assert operator(encoded(operator, [image])).equals(together.slice(i, 1))
    copy = pickle.loads(pickle.dumps(operator))
    assert copy == operator
    assert copy(encoded(copy, images)).equals(together)
    assert len(pickle.dumps(operator)) < 1000


@pytest.mark.parametrize("kind", ["linear", "layers"])
def test_a_laion_head_on_a_tower(
    clip: str, images: list[Pixels | None], tmp_path: Path, kind: str
) -> None:
    torch.manual_seed(1)
    head = torch.nn.Sequential(torch.nn.Linear(24, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
    if kind == "linear":
        network: torch.nn.Module = torch.nn.Linear(24, 1)
        tensors = network.state_dict()
    else:
        network = head.eval()
        tensors = {f"layers.{name}": tensor for name, tensor in head.state_dict().items()}
    torch.save(tensors, tmp_path / "head.pth")
    operator = Aesthetics(ImageFeatures(clip, batch_rows=3), str(tmp_path / "head.pth"))
    batch = operator(encoded(operator, [*images, None]))
    assert batch["aesthetic"].to_pylist()[-1] is None
    model = open_clip_model.load_open_clip(clip, "")
    inputs = torch.stack([model.prepare(image) for image in images if image is not None])
    with torch.inference_mode():
        expected = network(model.encode_images(inputs))[:, 0].tolist()
    assert batch["aesthetic"].to_pylist()[:-1] == pytest.approx(expected, abs=1e-5)
    assert operator(encoded(operator, images[2:3]))["aesthetic"][0] == batch["aesthetic"][2]
    before = operator.identity
    tensors = {name: tensor + 1 for name, tensor in tensors.items()}
    torch.save(tensors, tmp_path / "head.pth")
    assert operator.identity != before


def test_a_head_of_another_tower_is_told(
    clip: str, images: list[Pixels | None], assets: Path
) -> None:
    head = str(assets / "weights/laion_sa_0_4_vit_b_32_linear.pth")
    operator = Aesthetics(ImageFeatures(clip), head)
    with pytest.raises(ValueError, match=r"takes 512 features, but the encoder has 24"):
        operator(encoded(operator, images))
