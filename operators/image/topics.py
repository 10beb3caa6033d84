"""What an image shows: zero-shot topics, for balancing a dataset."""

import re
from dataclasses import dataclass, field
from functools import cache, cached_property
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import pyarrow as pa
import yaml
from numpy.typing import NDArray
from safetensors import safe_open

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import images_of, resize_crop
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.networks.memory import drop_outdated
from nextscale.infra.schema import column, make_schema
from nextscale.operators.models.fixed_batches import Inputs, Network, prepare_rows, run_fixed
from nextscale.operators.models.image_features import (
    LOGIT_SCALE,
    Features,
    ImageFeatures,
    features_of,
)
from nextscale.operators.models.model_files import EFFICIENTNET, TOPIC_EMBEDDINGS
from nextscale.operators.models.thresholds import default_threshold
from nextscale.operators.operator import Operator
from nextscale.operators.vectors import Mask, Matrix, products, to_matrix, with_nulls

if TYPE_CHECKING:
    from torch import Tensor

OTHER = "other"
SUBTOPIC = "subtopic"
SUBTOPICS_FILE = Path(__file__).with_name("subtopics.yaml")
# Subtopics have many prompts, and each further template would take as long to encode again.
_SUBTOPIC_TEMPLATE = "a photo of {}."
_NUM_LABELS = 10  # Number of ImageNet classes to average. The ConSE paper found T = 10 best.

# The bundled topics, each with the prompts whose mean embedding represents it.
_PROMPTS = {
    "landscape": "landscape, mountain, sea coast, lake, natural scenery, sky",
    "human": "person, people, man, woman, portrait, clothing, dress, hat",
    "animal": "animal, wild animal, pet, dog, bird, insect",
    "plant": "plant, flower, tree, garden, mushroom",
    "food": "food, meal, fruit, vegetable, drink, dessert",
    "vehicle": "vehicle, car, bus, train, aircraft, boat, bicycle",
    "building": "building, architecture, house, church, tower, bridge, monument, city street",
    "indoor": "room, furniture, kitchen, living room, bathroom, shop interior",
    "sport": "sport, athlete, ball, ball game, sports equipment, gymnastics",
    "object": "object, tool, device, musical instrument, container",
    "text": "text, document, menu, website, crossword puzzle, street sign, handwriting, book",
}
TOPICS = {topic: tuple(prompts.split(", ")) for topic, prompts in _PROMPTS.items()}

# The topics and prompts of an encoder, which are inserted into `templates`. ImageNet has no classes
# for the last two topics. Prompts such as "a symbol" or "a texture" would attract product photos.
_PHRASES = {
    "landscape": "a landscape, mountains, the sea, a beach, a field, a forest, the sky",
    "human": "a person, people, a man, a woman, a child, a group of people",
    "animal": "an animal, a dog, a cat, a bird, an insect, a fish, a horse, a reptile, "
    "wild animals, farm animals",
    "plant": "a plant, flowers, a tree, a mushroom, a garden",
    "food": "food, a meal, fruit, vegetables, a drink, a dessert",
    "vehicle": "a vehicle, a car, a bus, a train, an aircraft, a boat, a motorcycle, a bicycle, "
    "a truck",
    "building": "a building, a house, a church, a tower, a bridge, a city street",
    "indoor": "a room, a kitchen, a living room, a bathroom, a bedroom, a shop, an office",
    "sport": "a sports game, an athlete, a person doing sports",
    "object": "an object, a tool, an electronic device, a toy, a musical instrument, "
    "a household item",
    "text": "text, a document, a sign, a screenshot, handwriting, a book cover",
    "abstract": "an abstract background, an abstract wallpaper, an abstract painting",
    "symbol": "a set of icons, a set of vector icons, a company logo",
}
# Some images are closer to all texts than others. These prompts measure by how much.
_NEUTRAL = ("something", "a scene", "a thing", "a place")


@dataclass(frozen=True)
class Topics(Operator):
    """Write ``topic``, the best of the chosen topics, and its ``topic_score``.

    Without an ``encoder``, topics are matched by ConSE (M. Norouzi et al., "Zero-shot learning by
    convex combination of semantic embeddings", arXiv:1312.5650). The sentence embeddings of the ten
    best ImageNet labels of the bundled EfficientNet-Lite0 are averaged by their probabilities. The
    score, -1..1, is the cosine of this average to the topic's embedding, times the sum of the ten
    probabilities, so it is low if the classifier does not recognise anything. ImageNet has no
    people: ``human`` is recognised by clothes.

    With an ``encoder``, the topics include ``abstract`` and ``symbol`` (icons and logos). Each
    topic also has a column such as ``topic_human``, 0..1, which does not depend on the other
    topics. It compares the topic's best prompt with neutral prompts such as "something": at 0.5,
    they fit equally well. With SigLIP 2, an image shows a topic above 0.6.

    An ``encoder`` also gives a ``subtopic``, such as ``dog`` or ``bridge``. It is the best of the
    subtopics of the image's topic, which `operators/image/subtopics.yaml` lists. It is null for
    ``other``, and for custom topics, which include all that have ``prompts``. If all topics are
    custom, the column does not exist.

    Raises ConfigError for unknown topics and for prompts or templates that cannot be used.
    """

    version: ClassVar[int] = 5
    not_in_output: ClassVar[tuple[str, ...]] = ("batch_rows", "device")
    packages: ClassVar[tuple[str, ...]] = ("torch",)

    # Image-text encoder. Default: the recipe's `encoder`, or else the bundled model.
    encoder: ImageFeatures | None = None
    # Topics to choose from. Default: the keys of `prompts`, or else all known topics.
    topics: tuple[str, ...] = ()
    # If the best score is below this value, the topic is `other`. Default: the threshold that was
    # measured for the model (see `operators.models.thresholds`).
    floor: float | None = None
    # The encoder's prompts for each topic, such as {sky: [sky, clouds]}. Default: the built-in
    # prompts of a known topic, or else the topic's name.
    prompts: dict[str, tuple[str, ...]] = field(default_factory=dict)
    # Sentences into which each prompt is inserted at `{}`. The encoder's features are averaged.
    templates: tuple[str, ...] = ("a photo of {}.", "an image showing {}.")
    # Images per forward pass of the bundled model. Default: 4 on a CPU and 32 on a GPU.
    batch_rows: int | None = None
    # Device of the bundled model: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"

    def __post_init__(self) -> None:
        check_range(self, ("batch_rows",), 1)
        check_range(self, ("floor",), -1, 1)
        for template in self.templates:
            if "{}" not in template:
                raise ConfigError(f"template {template!r} has no placeholder {{}} for the prompt")
        for topic, prompts in self.prompts.items():
            if not prompts or topic == OTHER:
                raise ConfigError(
                    f"prompts of topic {topic!r} are {list(prompts)}: set at least one prompt, and "
                    f"do not define `{OTHER}`"
                )
        if len(set(self.writes.names)) < len(self.writes):
            raise ConfigError(f"the columns {', '.join(self.writes.names)} repeat: rename a topic")

    @property
    def writes(self) -> pa.Schema:
        columns = [
            column("topic", pa.string(), "", "best topic, or `other` below the floor"),
            column("topic_score", pa.float32(), "-1..1", "how well the best topic fits"),
        ]
        if self.encoder:
            for name in self.names:
                meaning = f"how well the topic `{name}` fits"
                columns.append(column(_column_of(name), pa.float32(), "0..1", meaning))
        if self.subtopics:
            columns.append(column(SUBTOPIC, pa.string(), "", "best subtopic of the topic"))
        return make_schema(*columns)

    @property
    def needs_device(self) -> bool:
        return self.encoder is None

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "error")

    @property
    def identity(self) -> str:
        """The hashes of the bundled classifier and of the file with the topics' text embeddings.

        An ``encoder`` uses neither. The result is then the hash of the subtopics' file, or empty
        without subtopics.
        """
        if self.encoder:
            return hash_file(SUBTOPICS_FILE) if self.subtopics else ""
        self._check_known()
        return f"{hash_file(EFFICIENTNET)} {hash_file(TOPIC_EMBEDDINGS)}"

    @property
    def names(self) -> tuple[str, ...]:
        """The topics that images are compared with."""
        if self.topics:
            return self.topics
        if self.prompts:
            return tuple(self.prompts)
        return tuple(_PHRASES if self.encoder else TOPICS)

    @property
    def subtopics(self) -> dict[str, dict[str, str]]:
        """The prompt of each subtopic, by topic and subtopic. Custom topics are left out."""
        if self.encoder is None:
            return {}
        known = read_subtopics()
        # Custom prompts may give a known name another meaning, which its subtopics do not cover.
        built_in = [name for name in self.names if name not in self.prompts]
        return {name: known[name] for name in built_in if name in known}

    def prepare(self) -> None:
        """Encode the prompts, so that workers do not load the text encoder. Raises ConfigError."""
        self._min_score()  # This fails early if the encoder has no default threshold.
        if self.encoder is None:
            self._check_known()
        else:
            drop_outdated(self, "_prompt_features", self.encoder.identity)
            drop_outdated(self, "_subtopic_features", self.encoder.identity)
            # Reading a property computes and caches it.
            _ = self._prompt_features
            _ = self._subtopic_features

    def __call__(self, batch: pa.Table) -> pa.Table:
        if self.encoder is None:
            return self.infer(batch, self.preprocess(batch))
        features, has_features = to_matrix(batch[self.encoder.column])
        return self._append(batch, features, has_features)

    def preprocess(self, batch: pa.Table) -> Inputs:
        """Return 224 x 224 crops for the bundled model, or the encoder's features."""
        if self.encoder is None:
            return prepare_rows(lambda rgb: resize_crop(rgb, 224, 224)[0], images_of(batch))
        return features_of(batch, self.encoder)

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        """Score the preprocessed inputs against all topics, and append the topic columns."""
        # The bundled model turns pixels directly into scores. With an encoder, the inputs are
        # features, which `_zero_shot` compares with the topics' prompts.
        if self.encoder is None:
            inputs = run_fixed(inputs, self._load_conse, self.batch_rows, self.device)
        rows = list(inputs)
        matrix = np.array([row for row in rows if row is not None], np.float32)
        has_output = np.array([row is not None for row in rows], bool)
        return self._append(batch, matrix, has_output)

    def _append(self, batch: pa.Table, outputs: Matrix, has_output: Mask) -> pa.Table:
        """Append each row's best topic, its scores and its subtopic. Failed rows get nulls.

        ``outputs`` has the encoder's features [n, d], or the bundled model's scores [n, topics]. It
        only covers the rows for which ``has_output`` is True.
        """
        has_no_error = batch["error"].is_null().to_numpy()
        outputs = outputs[has_no_error[has_output]]
        has_value = has_output & has_no_error
        scores = self._zero_shot(outputs) if self.encoder else outputs.reshape(-1, len(self.names))

        best_scores = scores.max(axis=1)
        names = np.array([*self.names, OTHER], object)
        other_index = len(names) - 1
        best_indices = np.where(
            best_scores >= self._min_score(), scores.argmax(axis=1), other_index
        )

        topics = names[best_indices]
        columns = [topics, best_scores]
        if self.encoder:
            columns.extend(scores.T)  # Each topic also has a column of its own.
        if self.subtopics:
            columns.append(self._choose_subtopics(outputs, topics))
        for written, values in zip(self.writes, columns, strict=True):
            batch = batch.append_column(written, with_nulls(values, has_value, written.type))
        return batch

    def _min_score(self) -> float:
        """Return the score below which an image's topic is `other`."""
        if self.floor is not None:
            return self.floor
        model = self.encoder.model if self.encoder else ""
        return float(default_threshold(model, "topic", "`floor`"))

    def _check_known(self) -> None:
        """Raise ConfigError unless the bundled model has all topics, so no encoder is needed."""
        if self.prompts:
            raise ConfigError("`prompts` need a text encoder: set `encoder`")
        unknown = [topic for topic in self.topics if topic not in TOPICS]
        if unknown:
            raise ConfigError(
                f"no embedding for topic {', '.join(unknown)}. Known topics: {', '.join(TOPICS)}. "
                "For others, set `encoder`"
            )

    def _load_conse(self, device: str) -> Network:
        """Return a function that maps uint8 images to topic scores [n, topics] by ConSE.

        It averages the text embeddings of an image's likeliest ImageNet classes, and compares this
        average with each topic's embedding.
        """
        import torch
        from torch.nn.functional import normalize

        from nextscale.operators.models.mobilenets import load_efficientnet

        network = load_efficientnet(device)
        known = list(TOPICS)  # The file has their embeddings in this order.
        with safe_open(TOPIC_EMBEDDINGS, "np") as file:
            class_embeddings = torch.from_numpy(file.get_tensor("labels")).float().to(device)
            topic_embeddings = torch.from_numpy(file.get_tensor("topics")).float().to(device)
        topic_indices = [known.index(name) for name in self.names]
        topic_embeddings = topic_embeddings[topic_indices]

        def score(images: "Tensor") -> "Tensor":
            probabilities, classes = network(images).softmax(dim=-1).topk(_NUM_LABELS)
            combination = (probabilities[..., None] * class_embeddings[classes]).sum(dim=1)
            cosines = normalize(combination, dim=-1) @ topic_embeddings.T
            confidence = probabilities.sum(dim=1, keepdim=True)
            return cosines * confidence

        return score

    @cached_property
    def _prompt_features(self) -> list[Features]:
        """One matrix of text features [prompts, d] for the neutral prompts, then one per topic."""
        assert self.encoder is not None
        known = {name: tuple(text.split(", ")) for name, text in _PHRASES.items()} | self.prompts
        topic_prompts = [known.get(name, (name,)) for name in self.names]
        groups = [_NEUTRAL, *topic_prompts]
        templates = self.templates or ("{}",)
        texts: list[str] = []
        for group in groups:
            for prompt in group:
                texts.extend(template.format(prompt) for template in templates)

        # Average each prompt's features over the templates.
        features = self.encoder.encode_prompts(texts)
        means = features.reshape(-1, len(templates), features.shape[1]).mean(1)
        means /= np.linalg.norm(means, axis=1, keepdims=True)
        boundaries = np.cumsum([len(group) for group in groups[:-1]])
        return np.split(means, boundaries)

    def _zero_shot(self, features: Matrix) -> Matrix:
        """Return topic scores [n, topics] from 0 to 1 for image features [n, d].

        A score is the sigmoid of how much better the topic's best prompt fits than neutral prompts.
        """
        # The first group has the neutral prompts, and each further group belongs to a topic.
        groups = self._prompt_features
        cosines = products(features, np.concatenate(groups))
        boundaries = np.cumsum([len(group) for group in groups[:-1]])
        neutral, *per_topic = np.split(cosines, boundaries, axis=1)
        best = np.stack([topic_cosines.max(axis=1) for topic_cosines in per_topic], axis=1)
        logits = LOGIT_SCALE * (best - neutral.mean(axis=1, keepdims=True))
        return (1 / (1 + np.exp(-logits.astype(np.float64)))).astype(np.float32)

    @cached_property
    def _subtopic_features(self) -> dict[str, Features]:
        """The text features [subtopics, d] of each topic that has subtopics."""
        assert self.encoder is not None
        if not self.subtopics:
            return {}
        groups = self.subtopics.values()
        texts = [_SUBTOPIC_TEMPLATE.format(prompt) for group in groups for prompt in group.values()]
        # These prompts are cached apart from the topics' prompts, so each set can change alone.
        features = self.encoder.encode_prompts(texts)
        boundaries = np.cumsum([len(group) for group in groups])[:-1]
        return dict(zip(self.subtopics, np.split(features, boundaries), strict=True))

    def _choose_subtopics(
        self, features: Matrix, topics: NDArray[np.object_]
    ) -> NDArray[np.object_]:
        """Return the best subtopic of each image's topic, or None, for image features [n, d]."""
        chosen = np.full(len(topics), None, object)
        for topic, prompts in self.subtopics.items():
            has_topic = topics == topic
            cosines = products(features[has_topic], self._subtopic_features[topic])
            names = np.array(list(prompts), object)
            chosen[has_topic] = names[cosines.argmax(axis=1)]
        return chosen


@cache
def read_subtopics() -> dict[str, dict[str, str]]:
    """Return the prompt of each built-in subtopic, by topic and subtopic."""
    prompts: dict[str, dict[str, str]] = yaml.safe_load(SUBTOPICS_FILE.read_bytes())
    return prompts


def _column_of(topic: str) -> str:
    """Return the name of a topic's score column, such as "topic_street_art" for "Street art"."""
    return "topic_" + re.sub(r"\W+", "_", topic.lower())
