"""What an image shows: zero-shot topics, for balancing a dataset."""

import json
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from safetensors import safe_open

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of, resize_crop
from nextscale.infra.schema import column, make_schema
from nextscale.operators.models.fixed_batches import Network, run_fixed
from nextscale.operators.models.image_features import Features, ImageFeatures, features_of
from nextscale.operators.models.model_files import EFFICIENTNET, TOPIC_EMBEDDINGS, hash_file

if TYPE_CHECKING:
    from torch import Tensor

    from nextscale.operators.models.open_clip_model import OpenClip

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


@dataclass(frozen=True)
class Topics:
    """Write ``topic``, the best of the chosen topics, and its ``topic_score``.

    Without an ``encoder``, topics are matched by ConSE (M. Norouzi et al., "Zero-shot learning by
    convex combination of semantic embeddings", arXiv:1312.5650). The sentence embeddings of the ten
    best ImageNet labels of the bundled EfficientNet-Lite0 are averaged by their probabilities. The
    score, -1..1, is the cosine of this average to the topic's embedding, times the sum of the ten
    probabilities, so it is low if the classifier does not recognise anything. ImageNet has no
    people: ``human`` is recognised by clothes.

    With an ``encoder``, the score is the probability of the topic's best prompt, 0..1: sigmoid for
    SigLIP, softmax over the topics for CLIP. A good model is SigLIP 2
    (``ViT-SO400M-16-SigLIP2-384``, ``webli``).

    Raises ValueError for unknown topics and for prompts or templates that cannot be used.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("topic", pa.string(), "", "best topic, or `other` below the floor"),
        column("topic_score", pa.float32(), "-1..1", "how well the best topic fits"),
    )
    version: ClassVar[int] = 1
    packages: ClassVar[tuple[str, ...]] = ("torch",)

    encoder: ImageFeatures | None = None  # its text encoder is used, too
    topics: tuple[str, ...] = ()  # default: all of `prompts`, or all that are known
    # The topic is `other` if the best score is lower. Default: 0.2 without an encoder, 0 with one;
    # each model has its own scale, so look at the scores of images that show none of the topics.
    floor: float | None = None
    # Without an encoder: file of tests/maintenance/make_embeddings.py, for topics of your own.
    embeddings: str = ""
    # With an encoder: topic -> prompts, such as {sky: [sky, clouds]}; default: the topic's name.
    prompts: dict[str, tuple[str, ...]] = field(default_factory=dict)
    # With an encoder: a prompt's feature is the mean over these templates.
    templates: tuple[str, ...] = ("a photo of {}.", "an image showing {}.")
    batch_rows: int = 16  # images per forward pass, without an encoder
    device: str = "cpu"  # without an encoder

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
        if self.encoder is None:
            self._check_known()

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "error")

    @property
    def identity(self) -> str:
        """Hashes of the classifier and the embeddings; an encoder has its own identity."""
        if self.encoder:
            return ""
        return f"{hash_file(EFFICIENTNET)} {hash_file(self._embeddings_file)}"

    @property
    def names(self) -> tuple[str, ...]:
        """The topics that images are compared with."""
        known = self.prompts or TOPICS if self.encoder else _read_prompts(self._embeddings_file)
        return self.topics or tuple(known)

    def __call__(self, batch: pa.Table) -> pa.Table:
        if self.encoder is None:
            images = images_of(batch)
            outputs = run_fixed(images, self._load_conse, self.batch_rows, self.device)
        else:
            features = features_of(batch, self.encoder)
            rows, device = self.encoder.batch_rows, self.encoder.device
            outputs = run_fixed(features, self._load_zero_shot, rows, device)
        default = 0.0 if self.encoder else 0.2
        floor = default if self.floor is None else self.floor
        names = self.names
        scores = [None if output is None else float(output.max()) for output in outputs]
        topics = [
            None if output is None else names[output.argmax()] if output.max() >= floor else OTHER
            for output in outputs
        ]
        batch = batch.append_column(self.writes.field("topic"), pa.array(topics, pa.string()))
        return batch.append_column(self.writes.field("topic_score"), pa.array(scores, pa.float32()))

    @property
    def _embeddings_file(self) -> Path:
        return Path(self.embeddings) if self.embeddings else TOPIC_EMBEDDINGS

    def _check_known(self) -> None:
        if self.prompts:
            raise ConfigError(
                "`prompts` need a text encoder: set `encoder`, or create a file for `embeddings` "
                "with tests/maintenance/make_embeddings.py"
            )
        if not self._embeddings_file.is_file():
            raise ConfigError(f"embeddings {self.embeddings} does not exist: check the path")
        known = _read_prompts(self._embeddings_file)
        if unknown := [topic for topic in self.topics if topic not in known]:
            raise ConfigError(
                f"no embedding for topic {', '.join(unknown)}. Known topics: {', '.join(known)}. "
                "For others, set `encoder`, or use tests/maintenance/make_embeddings.py"
            )

    def _load_conse(self) -> Network[Pixels]:
        import torch
        from torch.nn.functional import normalize

        from nextscale.operators.models.mobilenets import load_efficientnet

        network = load_efficientnet(self.device)
        known = list(_read_prompts(self._embeddings_file))
        with safe_open(self._embeddings_file, "np") as file:
            labels, topics = (
                torch.from_numpy(file.get_tensor(name)).float().to(self.device)
                for name in ("labels", "topics")
            )
        topics = topics[[known.index(name) for name in self.names]]

        def score(images: "Tensor") -> "Tensor":
            shares, best = network(images).softmax(-1).topk(_NUM_LABELS)
            combination = (shares[..., None] * labels[best]).sum(1)
            return normalize(combination, dim=-1) @ topics.T * shares.sum(1, keepdim=True)

        return Network(_prepare, score)

    def _load_zero_shot(self) -> Network[Features]:
        import torch

        assert self.encoder is not None
        model = self.encoder.open_clip()
        prompts = [self.prompts.get(name, TOPICS.get(name, (name,))) for name in self.names]
        wordings = tuple(
            tuple(template.format(prompt) for template in self.templates or ("{}",))
            for prompts_of_topic in prompts
            for prompt in prompts_of_topic
        )
        texts = _encode_prompts(model, wordings)
        num_prompts = [len(prompts_of_topic) for prompts_of_topic in prompts]

        def score(features: "Tensor") -> "Tensor":
            cosines = torch.split(features @ texts.T, num_prompts, dim=1)
            return model.probabilities(torch.stack([c.amax(1) for c in cosines], dim=1))

        return Network(np.asarray, score)


@lru_cache(maxsize=4)
def _encode_prompts(model: "OpenClip", wordings: tuple[tuple[str, ...], ...]) -> "Tensor":
    return model.prompt_features(wordings)


@lru_cache(maxsize=4)
def _read_prompts(file: Path) -> dict[str, list[str]]:
    """Read the topics of an embeddings file, each with its prompts."""
    with safe_open(file, "np") as opened:
        prompts: dict[str, list[str]] = json.loads(opened.metadata()["topics"])
    return prompts


def _prepare(rgb: Pixels) -> NDArray[np.float32]:
    square, _ = resize_crop(rgb, 224, 224)
    return (square.astype(np.float32).transpose(2, 0, 1) - np.float32(127)) / np.float32(128)
