"""Offline topics of real images, and the carried embeddings."""

import json
import pickle
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import torch
from safetensors import safe_open

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, decode, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.image.topics import OTHER, TOPICS, Topics
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.model_files import TOPIC_EMBEDDINGS

EXPECTED = {
    "chelsea.png": "animal",
    "coffee.png": "food",
    "rocket.jpg": "vehicle",
    "camera.png": "object",
    "china.jpg": "building",
    "flower.jpg": "plant",
}


def table(images: list[Pixels | None]) -> pa.Table:
    return pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR.type)})


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels | None]:
    return [decode((photos / name).read_bytes(), 512).rgb for name in EXPECTED]


@pytest.fixture(scope="module")
def topics() -> Topics:
    return Topics(batch_rows=4)


def test_typical_photos_get_their_expected_topics(
    topics: Topics, images: list[Pixels | None]
) -> None:
    batch = topics(table(images))
    assert batch["topic"].to_pylist() == list(EXPECTED.values())
    # Below the bundled model's floor of 0.2, the topic would be `other`.
    assert all(0.2 <= score <= 1 for score in batch["topic_score"].to_pylist())
    for field in topics.writes:
        assert batch.schema.field(field.name).equals(field, check_metadata=True)


@pytest.mark.integration
def test_at_least_70_percent_of_the_sample_images_get_their_labelled_topic(
    topics: Topics, assets: Path
) -> None:
    """All images, including the hard ones, are compared with hand-written labels."""
    labels = json.loads((Path(__file__).parent / "photograph_topics.json").read_text())
    expected = {name: topic for topic, names in labels.items() for name in names}
    files = {path.stem: path for path in (assets / "images").iterdir()}
    assert expected.keys() == files.keys()
    rows = [decode(files[name].read_bytes(), 512).rgb for name in expected]
    predicted = dict(zip(expected, topics(table(rows))["topic"].to_pylist(), strict=True))
    num_correct = sum(predicted[name] == topic for name, topic in expected.items())
    assert num_correct >= 0.7 * len(expected), predicted


def test_noise_gets_the_topic_other(topics: Topics) -> None:
    noise = np.random.default_rng(0).integers(0, 256, (256, 256, 3), dtype=np.uint8)
    batch = topics(table([noise]))
    assert batch["topic"].to_pylist() == [OTHER]
    # The bundled model's floor is 0.2.
    assert batch["topic_score"][0].as_py() < 0.2


def test_topics_can_be_restricted_and_scores_below_the_floor_become_other(
    images: list[Pixels | None],
) -> None:
    # No score is below the floor -1, so no image becomes `other`.
    restricted = Topics(topics=("vehicle", "animal"), batch_rows=4, floor=-1.0)
    assert set(restricted(table(images))["topic"].to_pylist()) <= {"vehicle", "animal"}

    # All scores are below the floor 1, but they are still reported.
    strict_batch = Topics(floor=1.0, batch_rows=4)(table(images))
    assert strict_batch["topic"].to_pylist() == [OTHER] * len(EXPECTED)
    assert strict_batch["topic_score"].null_count == 0


def test_a_row_does_not_depend_on_its_batch(topics: Topics, images: list[Pixels | None]) -> None:
    together = topics(table(images))
    for i, image in enumerate(images):
        assert (
            topics(table([image]))
            .select(["topic", "topic_score"])
            .equals(together.slice(i, 1).select(["topic", "topic_score"]))
        )
    backwards = topics(table(images[::-1]))["topic_score"].to_pylist()
    assert backwards[::-1] == together["topic_score"].to_pylist()


def test_failed_rows_stay_empty(topics: Topics, images: list[Pixels | None]) -> None:
    failed = {"stage": "probe", "type": "empty", "message": ""}
    # The second row has no image, and the third gets an error.
    batch = table([images[0], None, images[1]])
    batch = topics(batch.set_column(1, ERROR, pa.array([None, None, failed], ERROR.type)))
    assert batch["topic"].is_valid().to_pylist() == [True, False, False]
    assert batch["topic_score"].is_valid().to_pylist() == [True, False, False]


def test_batches_without_images_get_null_columns() -> None:
    operator = Topics()
    assert operator(table([]))["topic"].type == pa.string()
    assert operator(table([None]))["topic_score"].to_pylist() == [None]


def test_the_operator_is_pickled_without_its_weights(
    topics: Topics, images: list[Pixels | None]
) -> None:
    before = topics(table(images[:1]))
    data = pickle.dumps(topics)
    # The network has been loaded, but a pickle of less than 1,000 bytes cannot contain it.
    assert len(data) < 1000
    copy = pickle.loads(data)
    assert copy == topics
    assert copy(table(images[:1])).equals(before)


def test_the_bundled_embeddings_belong_to_the_current_prompts() -> None:
    with safe_open(TOPIC_EMBEDDINGS, "pt") as file:
        prompts_in_file = json.loads(file.metadata()["topics"])
        labels = file.get_tensor("labels")
        topics = file.get_tensor("topics")
    assert prompts_in_file == {topic: list(prompts) for topic, prompts in TOPICS.items()}
    assert list(prompts_in_file) == list(TOPICS)
    # There are 1,000 ImageNet classes, and MiniLM's embeddings have 384 dimensions.
    assert labels.shape == (1000, 384)
    assert topics.shape == (len(TOPICS), 384)
    # All embeddings have unit length, up to the rounding of float16.
    for vectors in (labels, topics):
        torch.testing.assert_close(
            vectors.float().norm(dim=-1), torch.ones(len(vectors)), atol=2e-3, rtol=0
        )


def test_the_bundled_embeddings_are_in_the_order_of_the_topics() -> None:
    with safe_open(TOPIC_EMBEDDINGS, "pt") as file:
        assert list(json.loads(file.metadata()["topics"])) == list(Topics().names)
    assert Topics(batch_rows=2).identity == Topics().identity


def test_the_input_columns_depend_on_the_encoder() -> None:
    assert Topics().reads == ("image", "error")
    assert Topics().encoder is None
    encoder = ImageFeatures("ViT-SO400M-16-SigLIP2-384", "webli")
    assert Topics(encoder).reads == (encoder.column, "error")


def test_a_recipe_may_name_prompts() -> None:
    tree = {"encoder": {"model": "ViT-B-32"}, "prompts": {"sky": ["sky", "clouds"]}}
    assert build(Topics, tree).prompts == {"sky": ("sky", "clouds")}
    with pytest.raises(ConfigError, match=r"`prompts.sky` is 'sky': expected a list"):
        build(Topics, tree | {"prompts": {"sky": "sky"}})


def test_invalid_settings_are_rejected() -> None:
    with pytest.raises(
        ValueError, match=r"no embedding for topic cars\. Known topics: landscape, .*`encoder`"
    ):
        Topics(topics=("animal", "cars")).prepare()
    encoder = ImageFeatures("ViT-B-32")
    with pytest.raises(ValueError, match="template 'a photo' has no placeholder"):
        Topics(encoder, templates=("a photo",))
    with pytest.raises(ValueError, match="`prompts` need a text encoder"):
        Topics(prompts={"sky": ("sky", "clouds")}).prepare()
    for mistake in ({"sky": ()}, {OTHER: ("something",)}):
        with pytest.raises(ValueError, match=r"prompts of topic '(sky|other)' are"):
            Topics(encoder, prompts=mistake)
    with pytest.raises(ValueError, match=r"floor is 2\.0"):
        Topics(floor=2.0)
    with pytest.raises(ValueError, match="batch_rows is 0"):
        Topics(batch_rows=0)
