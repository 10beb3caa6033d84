"""What an image shows: zero-shot topics, for balancing a dataset."""

import json
import re
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import pyarrow as pa
from safetensors import safe_open

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import images_of, resize_crop
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.networks.memory import cache_models, drop_outdated
from nextscale.infra.recipe_paths import FilePath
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
from nextscale.operators.vectors import Mask, Matrix, products, to_matrix, with_nulls

if TYPE_CHECKING:
    from torch import Tensor

OTHER = "other"
_NUM_LABELS = 10  # T of the ConSE paper, which found 10 best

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

# The same topics for an encoder, whose prompts complete a template.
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
}
# Some images are closer to all texts than others. These prompts measure by how much.
_NEUTRAL = ("something", "a scene", "a thing", "a place")


@dataclass(frozen=True)
class Topics:
    """Write ``topic``, the best of the chosen topics, and its ``topic_score``.

    Without an ``encoder``, topics are matched by ConSE (M. Norouzi et al., "Zero-shot learning by
    convex combination of semantic embeddings", arXiv:1312.5650). The sentence embeddings of the ten
    best ImageNet labels of the bundled EfficientNet-Lite0 are averaged by their probabilities. The
    score, -1..1, is the cosine of this average to the topic's embedding, times the sum of the ten
    probabilities, so it is low if the classifier does not recognise anything. ImageNet has no
    people: ``human`` is recognised by clothes.

    With an ``encoder``, each topic also has a column such as ``topic_human``, 0..1, which does not
    depend on the other topics. It compares the topic's best prompt with neutral prompts such as
    "something": at 0.5, they fit equally well. With SigLIP 2, an image shows a topic above 0.6.

    Raises ConfigError for unknown topics and for prompts or templates that cannot be used.
    """

    version: ClassVar[int] = 4
    not_in_output: ClassVar[tuple[str, ...]] = ("batch_rows", "device")
    packages: ClassVar[tuple[str, ...]] = ("torch",)

    encoder: ImageFeatures | None = None  # default: that of the recipe, if it has one
    topics: tuple[str, ...] = ()  # default: all of `prompts`, or all that are known
    # The topic is `other` if the best score is lower. Default: see `operators.models.thresholds`.
    floor: float | None = None
    # Without an encoder: file of operators/weights/make_embeddings.py, for topics of your own.
    embeddings: FilePath = ""
    # With an encoder: topic -> prompts, such as {sky: [sky, clouds]}; default: the topic's name.
    prompts: dict[str, tuple[str, ...]] = field(default_factory=dict)
    # With an encoder: a prompt's feature is the mean over these templates.
    templates: tuple[str, ...] = ("a photo of {}.", "an image showing {}.")
    # Images per forward pass, without an encoder; null: 16 on a CPU, 32 on a GPU
    batch_rows: int | None = None
    device: str = "auto"  # without an encoder: cpu, cuda or cuda:N; auto: a GPU if there is one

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
        if len({*self.writes.names}) < len(self.writes):
            raise ConfigError(f"the columns {', '.join(self.writes.names)} repeat: rename a topic")

    @property
    def writes(self) -> pa.Schema:
        return make_schema(
            column("topic", pa.string(), "", "best topic, or `other` below the floor"),
            column("topic_score", pa.float32(), "-1..1", "how well the best topic fits"),
            *(
                column(_column_of(name), pa.float32(), "0..1", f"how well the topic `{name}` fits")
                for name in (self.names if self.encoder else ())
            ),
        )

    @property
    def needs_device(self) -> bool:
        return self.encoder is None

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "error")

    @property
    def identity(self) -> str:
        """Hashes of the classifier and the embeddings; an encoder has its own identity."""
        if self.encoder:
            return ""
        self._check_known()
        return f"{hash_file(EFFICIENTNET)} {hash_file(self._embeddings_file)}"

    @property
    def names(self) -> tuple[str, ...]:
        """The topics that images are compared with."""
        if self.topics or self.prompts or not self.embeddings or self.encoder:
            return self.topics or tuple(self.prompts or TOPICS)
        self._check_known()
        return tuple(_read_prompts(self._embeddings_file))

    def prepare(self) -> None:
        """Encode the prompts, so that workers do not load the text encoder. Raises ConfigError."""
        self._min_score()
        if self.encoder is None:
            self._check_known()
        else:
            drop_outdated(self, "_prompt_features", self.encoder.identity)
            _ = self._prompt_features

    def __call__(self, batch: pa.Table) -> pa.Table:
        if self.encoder is None:
            return self.infer(batch, self.preprocess(batch))
        features, has_features = to_matrix(batch[self.encoder.column])
        return self._append(batch, self._zero_shot(features), has_features)

    def preprocess(self, batch: pa.Table) -> Inputs:
        if self.encoder is None:
            return prepare_rows(lambda rgb: resize_crop(rgb, 224, 224)[0], images_of(batch))
        return features_of(batch, self.encoder)

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        if self.encoder is None:
            inputs = run_fixed(inputs, self._load_conse, self.batch_rows, self.device)
        rows = list(inputs)
        matrix = np.array([row for row in rows if row is not None], np.float32)
        scores = matrix if self.encoder is None else self._zero_shot(matrix)
        return self._append(batch, scores, np.array([row is not None for row in rows], bool))

    def _append(self, batch: pa.Table, scores: Matrix, has_scores: Mask) -> pa.Table:
        """Write the columns, given the scores [n, topics] of the rows in the mask."""
        is_sound = batch["error"].is_null().to_numpy()
        scores = scores.reshape(-1, len(self.names))[is_sound[has_scores]]
        best = np.where(scores.max(axis=1) >= self._min_score(), scores.argmax(axis=1), -1)
        columns = np.array([*self.names, OTHER], object)[best], scores.max(axis=1), *scores.T
        for written, values in zip(self.writes, columns, strict=False):  # by topic with an encoder
            batch = batch.append_column(
                written, with_nulls(values, has_scores & is_sound, written.type)
            )
        return batch

    def _min_score(self) -> float:
        if self.floor is not None:
            return self.floor
        model = self.encoder.model if self.encoder else ""
        return float(default_threshold(model, "topic", "`floor`"))

    @property
    def _embeddings_file(self) -> Path:
        return Path(self.embeddings) if self.embeddings else TOPIC_EMBEDDINGS

    def _check_known(self) -> None:
        if self.prompts:
            raise ConfigError(
                "`prompts` need a text encoder: set `encoder`, or create a file for `embeddings` "
                "with operators/weights/make_embeddings.py"
            )
        if not self._embeddings_file.is_file():
            raise ConfigError(f"embeddings {self.embeddings} does not exist: check the path")
        known = _read_prompts(self._embeddings_file)
        if unknown := [topic for topic in self.topics if topic not in known]:
            raise ConfigError(
                f"no embedding for topic {', '.join(unknown)}. Known topics: {', '.join(known)}. "
                "For others, set `encoder`, or use operators/weights/make_embeddings.py"
            )

    def _load_conse(self, device: str) -> Network:
        import torch
        from torch.nn.functional import normalize

        from nextscale.operators.models.mobilenets import load_efficientnet

        network = load_efficientnet(device)
        known = list(_read_prompts(self._embeddings_file))
        with safe_open(self._embeddings_file, "np") as file:
            labels, topics = (
                torch.from_numpy(file.get_tensor(name)).float().to(device)
                for name in ("labels", "topics")
            )
        topics = topics[[known.index(name) for name in self.names]]

        def score(images: "Tensor") -> "Tensor":
            shares, best = network(images).softmax(-1).topk(_NUM_LABELS)
            combination = (shares[..., None] * labels[best]).sum(1)
            return normalize(combination, dim=-1) @ topics.T * shares.sum(1, keepdim=True)

        return score

    @cached_property
    def _prompt_features(self) -> list[Features]:
        """The features [prompts, d] of the neutral prompts, and then those of each topic."""
        assert self.encoder is not None
        known = {name: tuple(text.split(", ")) for name, text in _PHRASES.items()} | self.prompts
        groups = [_NEUTRAL, *(known.get(name, (name,)) for name in self.names)]
        templates = self.templates or ("{}",)
        texts = [t.format(prompt) for group in groups for prompt in group for t in templates]
        features = self.encoder.encode_prompts(texts)
        means = features.reshape(-1, len(templates), features.shape[1]).mean(1)
        means /= np.linalg.norm(means, axis=1, keepdims=True)
        return np.split(means, np.cumsum([len(group) for group in groups[:-1]]))

    def _zero_shot(self, features: Matrix) -> Matrix:
        """Return the scores [n, topics] of image features [n, d]."""
        groups = self._prompt_features
        cosines = products(features, np.concatenate(groups))
        neutral, *topics = np.split(cosines, np.cumsum([len(g) for g in groups[:-1]]), axis=1)
        best = np.stack([of_topic.max(axis=1) for of_topic in topics], axis=1)
        logits = LOGIT_SCALE * (best - neutral.mean(axis=1, keepdims=True))
        return (1 / (1 + np.exp(-logits.astype(np.float64)))).astype(np.float32)


def _column_of(topic: str) -> str:
    return "topic_" + re.sub(r"\W+", "_", topic.lower())


@cache_models(4)
def _read_prompts(file: Path) -> dict[str, list[str]]:
    """Read the topics of an embeddings file, each with its prompts."""
    with safe_open(file, "np") as opened:
        prompts: dict[str, list[str]] = json.loads(opened.metadata()["topics"])
    return prompts
