"""The second level of `topics`, with an encoder that gives each text an axis of its own."""

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image import topics
from nextscale.operators.image.frame_scores import FrameScores
from nextscale.operators.image.topics import OTHER, Topics, read_subtopics
from nextscale.operators.models.image_features import ImageFeatures, to_lists

ENCODER = ImageFeatures("my/encoder")
OPERATOR = Topics(ENCODER, floor=0.6, templates=("{}",))
CORRUPT = {"stage": "probe", "type": "corrupt", "message": "half of it is missing"}
AXES: dict[str, int] = {}


def features_of_texts(weights: dict[str, float]) -> np.ndarray:
    """Return features whose dot product with each text is its weight, and 0 with other texts."""
    features = np.zeros(512, np.float32)
    for text, weight in weights.items():
        features[AXES.setdefault(text, len(AXES))] = weight
    return features


# The topics' prompts have no template here, so only the subtopics' prompts start with "a photo".
DOG = features_of_texts({"an animal": 0.02, "a photo of a dog.": 0.1})
BEAR = features_of_texts({"an animal": 0.02, "a photo of a bear.": 0.1})
BUS = features_of_texts({"a vehicle": 0.01, "a photo of a bus.": 0.1})


@pytest.fixture(autouse=True)
def encoded_prompts(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The prompts of each call of the text encoder."""
    calls = []

    def encode_prompts(_, prompts):
        calls.append(list(prompts))
        return np.stack([features_of_texts({prompt: 1.0}) for prompt in prompts])

    monkeypatch.setattr(ImageFeatures, "encode_prompts", encode_prompts)
    monkeypatch.setattr(ImageFeatures, "identity", "weights")
    return calls


def table(features: list, errors: list | None = None) -> pa.Table:
    error_column = pa.array(errors or [None] * len(features), ERROR_TYPE)
    return pa.table({ENCODER.column: to_lists(features, pa.float32()), "error": error_column})


def labels_of(batch: pa.Table) -> list[tuple[str | None, str | None]]:
    return [(row["topic"], row["subtopic"]) for row in batch.to_pylist()]


def test_an_image_gets_the_best_subtopic_of_its_own_topic() -> None:
    bear_on_a_bus = BEAR + features_of_texts({"a photo of a bus.": 0.5})
    batch = table([DOG, BUS, bear_on_a_bus])
    expected = [("animal", "dog"), ("vehicle", "bus"), ("animal", "bear")]
    assert labels_of(OPERATOR(batch)) == expected
    assert labels_of(OPERATOR.infer(batch, OPERATOR.preprocess(batch))) == expected


def test_other_images_and_failed_rows_have_no_subtopic() -> None:
    without_topic = features_of_texts({"a photo of a dog.": 0.1})
    batch = table([None, DOG, without_topic, BUS], errors=[None, CORRUPT, None, None])
    expected = [(None, None), (None, None), (OTHER, None), ("vehicle", "bus")]
    assert labels_of(OPERATOR(batch)) == expected
    assert labels_of(OPERATOR(table([None]))) == [(None, None)]
    assert labels_of(OPERATOR.infer(table([]), [])) == []


def test_a_topic_with_custom_prompts_has_no_subtopics() -> None:
    prompts = {"vehicle": ("a vehicle",)}
    mixed = Topics(ENCODER, ("vehicle", "animal"), 0.6, prompts, templates=("{}",))
    assert labels_of(mixed(table([BUS, DOG]))) == [("vehicle", None), ("animal", "dog")]


def test_the_file_only_changes_the_fingerprint_of_operators_with_subtopics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    custom = [Topics(ENCODER, ("trams",)), Topics(ENCODER, prompts={"animal": ("a pet",)})]
    assert [operator.identity for operator in custom] == ["", ""]
    assert not any("subtopic" in operator.writes.names for operator in (Topics(), *custom))

    bundled_identity = Topics().identity
    encoder_identity = OPERATOR.identity
    changed_file = tmp_path / "subtopics.yaml"
    changed_file.write_bytes(topics.SUBTOPICS_FILE.read_bytes() + b"  seal: a seal\n")
    monkeypatch.setattr(topics, "SUBTOPICS_FILE", changed_file)
    assert Topics().identity == bundled_identity
    assert OPERATOR.identity != encoder_identity


def test_subtopics_leave_the_cached_prompts_of_topics_valid(encoded_prompts) -> None:
    Topics(ENCODER, ("plant",), floor=0.6).prepare()
    topic_prompts, subtopic_prompts = encoded_prompts
    assert "a photo of a mushroom." in topic_prompts
    assert "a photo of a potted plant." not in topic_prompts
    assert len(subtopic_prompts) == len(read_subtopics()["plant"])


def test_each_built_in_topic_has_subtopics_with_names_of_their_own() -> None:
    assert tuple(read_subtopics()) == OPERATOR.names
    names = [name for prompts in read_subtopics().values() for name in prompts]
    assert len(set(names)) == len(names)


def test_the_frames_with_the_topic_of_a_clip_choose_its_subtopic() -> None:
    # The bus is the middle frame and the most frequent subtopic, but the animals score higher.
    frames = [DOG, DOG, BEAR, BUS, BUS, BUS, BEAR, DOG, BUS]
    operator = FrameScores(OPERATOR)
    features = pa.array([[frame.tolist() for frame in frames]], pa.list_(pa.list_(pa.float32())))
    batch = pa.table({operator.encoder.column: features, "error": pa.nulls(1, ERROR_TYPE)})

    scored = operator(batch)

    assert labels_of(scored) == [("animal", "dog")]
    assert scored["topic_score"].to_pylist() == OPERATOR(table([DOG]))["topic_score"].to_pylist()
