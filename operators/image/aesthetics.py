"""How pleasing people would find an image: a mean rating between 1 and 10."""

import os
import re
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of, to_struct
from nextscale.infra.lazy_modules import cv2
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.networks.memory import cache_models, drop_outdated
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import ERROR_TYPE, column, make_schema
from nextscale.operators.models.fixed_batches import (
    Inputs,
    Network,
    prepare_rows,
    run_fixed,
)
from nextscale.operators.models.image_features import (
    Features,
    ImageFeatures,
    features_of,
    require_encoder,
)
from nextscale.operators.models.model_files import NIMA
from nextscale.operators.models.thresholds import SIGLIP2, published_name
from nextscale.operators.operator import Operator
from nextscale.operators.vectors import products

if TYPE_CHECKING:
    from torch import Tensor, nn

# The prompts for a high and a low rating, as in CLIP-IQA (J. Wang et al., arXiv:2207.12396). Of 13
# pairs, this one agreed best with people. Further pairs for sharpness or exposure made it worse.
_PROMPTS = ("a beautiful image", "an ugly image")
# This line gives the photographs of the split `tune` of `benchmarks.aesthetics` the mean and the
# deviation that they have with NIMA, 5.08 and 0.44. Thresholds thus keep similar fractions.
_SIGLIP2_SLOPE = 33.9
_SIGLIP2_INTERCEPT = 5.07


@dataclass(frozen=True)
class Aesthetics(Operator):
    """Write ``aesthetic``, a rating from 1 to 10. Most photographs get 4 to 6.

    With SigLIP 2 base as ``encoder``, the image's features are compared with the prompts "a
    beautiful image" and "an ugly image". This costs nothing if another operator uses the encoder.
    The score does not depend on the resolution, and hardly sees noise, blur or a bad exposure.
    Like people, it rates pleasant subjects higher.

    With a ``head`` of LAION, that head rates the encoder's features. Use the linear head from
    LAION-AI/aesthetic-predictor or the multi-layer head from
    christophschuhmann/improved-aesthetic-predictor. Both exist for OpenAI's ViT-L-14-quickgelu, and
    the linear head also for ViT-B-32 and ViT-B-16.

    Otherwise, the model is the bundled NIMA MobileNet, which was trained on the AVA ratings. It
    mostly rates fine detail, so images of 256 pixels lose about 0.6.

    Raises ConfigError (from ``prepare``) if the head is not found or does not fit the encoder.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("aesthetic", pa.float32(), "1..10", "mean aesthetic rating the model expects")
    )
    version: ClassVar[int] = 3
    not_in_output: ClassVar[tuple[str, ...]] = ("batch_rows", "device")
    packages: ClassVar[tuple[str, ...]] = ("torch",)

    # Image encoder whose features are rated. Default: the recipe's `encoder`, if it is SigLIP 2
    # base or if there is a `head`.
    encoder: ImageFeatures | None = None
    head: FilePath = ""  # Path of a LAION aesthetic head for the encoder's features.
    # Images per forward pass of the bundled model. Default: 4 on a CPU and 32 on a GPU.
    batch_rows: int | None = None
    # Device of the bundled model: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"

    def __post_init__(self) -> None:
        if self.encoder is not None and not self.takes_encoder(self.encoder):
            raise ConfigError(
                f"`encoder` {self.encoder.model} needs a `head`: set one, or use {SIGLIP2}"
            )
        check_range(self, ("batch_rows",), 1)

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "error")

    def takes_encoder(self, encoder: ImageFeatures) -> bool:
        return bool(self.head) or published_name(encoder.model) == SIGLIP2

    @property
    def needs_device(self) -> bool:
        return not self._uses_prompts

    @property
    def _uses_prompts(self) -> bool:
        return self.encoder is not None and not self.head

    @property
    def identity(self) -> str:
        """Hash of the bundled weights or of the head; an encoder has its own identity."""
        if self.head and not os.path.isfile(self.head):
            raise ConfigError(f"head {self.head} does not exist: check the path")
        return "" if self._uses_prompts else hash_file(self.head or NIMA)

    def prepare(self) -> None:
        """Encode the prompts, or raise ConfigError if the head and the encoder do not fit."""
        if self._uses_prompts:
            drop_outdated(self, "_direction", require_encoder(self.encoder).identity)
            _ = self._direction
        elif self.head:
            encoder = require_encoder(self.encoder)
            grey = to_struct([np.full((64, 64, 3), 128, np.uint8)])
            batch = pa.table({"image": grey, "error": pa.nulls(1, ERROR_TYPE)})
            self(encoder(batch))

    def preprocess(self, batch: pa.Table) -> Inputs:
        """Return resized images for the bundled model, or else the encoder's features."""
        if self.encoder is None:
            return prepare_rows(_prepare_nima, images_of(batch))
        return features_of(batch, self.encoder)

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        """Rate the preprocessed inputs, and append the column ``aesthetic``."""
        if self.encoder is None:
            ratings = run_fixed(inputs, _load_nima, self.batch_rows, self.device)
        elif self._uses_prompts:
            ratings = [None if row is None else self._rate_by_prompts(row) for row in inputs]
        else:
            ratings = run_fixed(
                inputs, self._load_head, self.encoder.batch_rows, self.encoder.device
            )
        scores = [None if rating is None else float(rating) for rating in ratings]
        return batch.append_column(self.writes.field("aesthetic"), pa.array(scores, pa.float32()))

    def _rate_by_prompts(self, features: Features) -> Any:
        """Return the rating of an image's features [d]."""
        return _SIGLIP2_INTERCEPT + _SIGLIP2_SLOPE * products(features[None], self._direction)[0, 0]

    @cached_property
    def _direction(self) -> Features:
        """The difference between the prompts for a high and a low rating, [1, d]."""
        beautiful, ugly = require_encoder(self.encoder).encode_prompts(_PROMPTS)
        return np.asarray(beautiful - ugly)[None]

    def _load_head(self, device: str) -> Network:
        """Return a function that maps image features [n, d] to aesthetic ratings [n]."""
        head = load_head(self.head, device)

        def rate(features: "Tensor") -> "Tensor":
            _check_size(head, self.head, features.shape[1])
            return head(features)[:, 0]

        return rate


def _load_nima(device: str) -> Network:
    """Return a function that maps images to the mean [n] of NIMA's distribution over ratings."""
    import torch

    from nextscale.operators.models.mobilenets import load_nima

    network = load_nima(device)
    ratings = torch.arange(1.0, 11.0, device=device)
    return lambda images: network(images) @ ratings


@cache_models(4)
def load_head(path: str, device: str = "cpu") -> "nn.Sequential":
    """Load a LAION aesthetic head: linear layers without activations, [n, d] -> [n, 1].

    The file contains ``weight`` and ``bias`` (the linear head) or ``layers.<i>.weight`` and
    ``layers.<i>.bias`` (the multi-layer head, whose dropouts have no effect after training).
    Raises ConfigError for any other file.
    """
    from torch import nn

    from nextscale.infra.networks.weight_files import read_weights

    tensors = read_weights(path)
    weight_names = [name for name in tensors if re.fullmatch(r"(layers\.\d+\.)?weight", name)]
    # Sort by number, so that layer 10 comes after layer 2.
    weight_names.sort(key=lambda name: [int(digits) for digits in re.findall(r"\d+", name)])

    layers = []
    for name in weight_names:
        weight = tensors[name].float()
        out_features, in_features = weight.shape[0], weight.shape[1]
        layer = nn.Linear(in_features, out_features)
        bias = tensors[f"{name.removesuffix('weight')}bias"].float()
        layer.load_state_dict({"weight": weight, "bias": bias})
        layers.append(layer)

    if not layers or layers[-1].out_features != 1:
        raise ConfigError(f"{path} is not a LAION aesthetic head: it contains {', '.join(tensors)}")
    return nn.Sequential(*layers).eval().requires_grad_(False).to(device)


def _check_size(head: "nn.Sequential", path: str, num_features: int) -> None:
    """Raise ConfigError unless the head's input size equals the encoder's feature size."""
    expected = next(head.parameters()).shape[1]
    if num_features != expected:
        raise ConfigError(
            f"head {path} takes {expected} features, but the encoder has {num_features}: choose "
            "the head that was trained for this encoder"
        )


def _prepare_nima(rgb: Pixels) -> Pixels:
    """Resize an image to a square by nearest-neighbour sampling, as Keras did to train NIMA."""
    return np.asarray(cv2.resize(rgb, (224, 224), interpolation=cv2.INTER_NEAREST_EXACT))
