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

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, decode, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.topics import OTHER, Topics
from nextscale.operators.models import open_clip_model
from nextscale.operators.models.image_features import ImageFeatures, features_of


@pytest.fixture(scope="module")
def clip(save_clip: Any, tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_clip(tmp_path_factory.mktemp("models") / "clip")


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels | None]:
    names = ["astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg", "china.jpg"]
    return [decode((photos / name).read_bytes(), 512).rgb for name in names]


def table(images: list[Pixels | None]) -> pa.Table:
    return pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR.type)})


def features(encoder: ImageFeatures, images: list[Pixels | None]) -> np.ndarray:
    return np.stack(features_of(encoder(table(images)), encoder))


def test_a_model_is_loaded_again_when_its_files_change(
    clip: str, images: list[Pixels | None], tmp_path: Path
) -> None:
    shutil.copytree(clip.removeprefix("local-dir:"), tmp_path / "copy")

    # A copy of the model has the same identity as the original.
    encoder = ImageFeatures(str(tmp_path / "copy"))
    assert encoder.identity == ImageFeatures(clip).identity
    before = features(encoder, images)

    # Overwriting the copy's weights changes its identity and its features.
    weights = tmp_path / "copy/open_clip_model.safetensors"
    save_file({name: tensor + 1 for name, tensor in load_file(weights).items()}, weights)
    assert encoder.identity != ImageFeatures(clip).identity
    assert not np.allclose(features(encoder, images), before)


def test_bf16_features_are_close_to_fp32_features(clip: str, images: list[Pixels | None]) -> None:
    full, half = (features(ImageFeatures(clip, precision=p), images) for p in ("fp32", "bf16"))
    assert not np.array_equal(full, half)
    # Features have unit length, so their dot product is the cosine similarity.
    assert (full * half).sum(1).min() > 0.99
    np.testing.assert_allclose(np.linalg.norm(half, axis=1), 1, atol=1e-6)


def test_a_local_weights_file_is_identified_by_content_and_uses_the_models_preprocessing(
    tmp_path: Path,
) -> None:
    # Published weights are identified by their tag.
    assert open_clip_model.identity("ViT-B-32", "openai") == "ViT-B-32:openai"

    # A local file gets another identity when its content changes.
    weights = tmp_path / "weights.safetensors"
    weights.write_bytes(b"1")
    old_identity = open_clip_model.identity("ViT-B-32", str(weights))
    weights.write_bytes(b"2")
    assert old_identity != open_clip_model.identity("ViT-B-32", str(weights))

    # The preprocessing is SigLIP's, although the file contains no settings.
    settings = open_clip_model.preprocessing("ViT-B-16-SigLIP2", str(weights))
    assert settings["mean"] == settings["std"] == (0.5, 0.5, 0.5)
    assert (settings["interpolation"], settings["resize_mode"]) == ("bilinear", "squash")


@pytest.mark.parametrize(
    ("model", "pretrained", "message"),
    [
        ("ViT-Z-99", "openai", "'ViT-Z-99' is not a folder, a hub id"),
        ("ViT-B-32", "", "neither a file nor a tag of ViT-B-32: choose one of openai"),
        ("ViT-B-32", "nonsense", "pretrained 'nonsense' is neither a file nor a tag"),
        ("local-dir:/nowhere", "", "'/nowhere' is neither a folder nor a hub id"),
    ],
)
def test_a_model_that_cannot_be_found_is_refused(model: str, pretrained: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        _ = ImageFeatures(model, pretrained).identity


def encoded(operator: Aesthetics | Topics, images: list[Pixels | None]) -> pa.Table:
    """The images with the features that the operator reads."""
    assert isinstance(operator.encoder, ImageFeatures)
    return operator.encoder(table(images))


def test_an_unknown_encoder_needs_a_floor(clip: str, images: list[Pixels | None]) -> None:
    """The floor is the similarity below which an image gets the topic `other`."""
    with pytest.raises(ConfigError, match="`floor` has no measured default"):
        Topics(ImageFeatures(clip)).prepare()

    # None of the five images reaches a cosine similarity of 1.
    strict = Topics(ImageFeatures(clip), ("a cat", "a car"), floor=1.0)
    assert strict(encoded(strict, images))["topic"].to_pylist() == [OTHER] * 5


def test_the_score_of_a_topic_does_not_depend_on_the_others(
    clip: str, images: list[Pixels | None]
) -> None:
    prompts = {"blue sky": ("sky", "clouds"), "animal": ("dog", "bird", "cat")}
    two_topics = Topics(ImageFeatures(clip), prompts=prompts, floor=0.0)
    rows = (
        two_topics(encoded(two_topics, [*images, None])).select(two_topics.writes.names).to_pylist()
    )

    # The last row has no image. Every other row gets the topic with the highest score.
    assert set(rows.pop().values()) == {None}
    for row in rows:
        scores = {"blue sky": row["topic_blue_sky"], "animal": row["topic_animal"]}
        assert row["topic_score"] == scores[row["topic"]] == max(scores.values())

    # Without the topic "blue sky", the scores of "animal" stay the same.
    one_topic = Topics(ImageFeatures(clip), ("animal",), prompts=prompts, floor=0.0)
    scores = one_topic(encoded(one_topic, images))["topic_animal"].to_pylist()
    assert scores == pytest.approx([row["topic_animal"] for row in rows], abs=1e-4)


def test_custom_prompts_can_be_combined_with_built_in_topics(
    clip: str, images: list[Pixels | None]
) -> None:
    prompts = {"animal": ("cat",), "sky": ("sky", "clouds")}

    # The topic "sky" has custom prompts, and "food" is built in.
    mixed = Topics(ImageFeatures(clip, batch_rows=3), ("sky", "food"), prompts=prompts, floor=0.0)
    assert set(mixed(encoded(mixed, images))["topic"].to_pylist()) <= {"sky", "food"}

    # Without a list of topics, only the topics of the custom prompts are used.
    custom_only = Topics(ImageFeatures(clip, batch_rows=3), prompts=prompts, floor=0.0)
    assert set(custom_only(encoded(custom_only, images))["topic"].to_pylist()) <= {"sky", "animal"}


def test_rows_do_not_depend_on_their_batch(clip: str, images: list[Pixels | None]) -> None:
    operator = Topics(ImageFeatures(clip, batch_rows=3), ("a cat", "a car"), floor=0.0)
    together = operator(encoded(operator, images))
    for i, image in enumerate(images):
        assert operator(encoded(operator, [image])).equals(together.slice(i, 1))

    # A pickled copy gives the same rows.
    copy = pickle.loads(pickle.dumps(operator))
    assert copy == operator
    assert copy(encoded(copy, images)).equals(together)
    # The pickle contains the features of the prompts, but not the weights.
    assert len(pickle.dumps(operator)) < 2000


@pytest.mark.parametrize("kind", ["linear", "layers"])
def test_a_laion_head_scores_the_features_of_an_encoder(
    clip: str, images: list[Pixels | None], tmp_path: Path, kind: str
) -> None:
    torch.manual_seed(1)
    # The tiny CLIP model has 24 features.
    head = torch.nn.Sequential(torch.nn.Linear(24, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
    if kind == "linear":
        network: torch.nn.Module = torch.nn.Linear(24, 1)
        tensors = network.state_dict()
    else:
        network = head.eval()
        tensors = {f"layers.{name}": tensor for name, tensor in head.state_dict().items()}
    torch.save(tensors, tmp_path / "head.pth")

    # The scores are the head's outputs, in a batch and for a single image.
    operator = Aesthetics(ImageFeatures(clip, batch_rows=3), str(tmp_path / "head.pth"))
    batch = operator(encoded(operator, [*images, None]))
    assert batch["aesthetic"].to_pylist()[-1] is None
    with torch.inference_mode():
        expected = network(torch.from_numpy(features(operator.encoder, images)))[:, 0].tolist()
    assert batch["aesthetic"].to_pylist()[:-1] == pytest.approx(expected, abs=1e-5)
    assert operator(encoded(operator, images[2:3]))["aesthetic"][0] == batch["aesthetic"][2]

    # Other weights change the identity.
    old_identity = operator.identity
    tensors = {name: tensor + 1 for name, tensor in tensors.items()}
    torch.save(tensors, tmp_path / "head.pth")
    assert operator.identity != old_identity


def test_a_head_for_another_encoder_is_refused(
    clip: str, images: list[Pixels | None], assets: Path
) -> None:
    head = str(assets / "weights/laion_sa_0_4_vit_b_32_linear.pth")
    operator = Aesthetics(ImageFeatures(clip), head)
    with pytest.raises(ValueError, match=r"takes 512 features, but the encoder has 24"):
        operator.prepare()
