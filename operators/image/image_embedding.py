"""Image embeddings for semantic deduplication: altered copies of an image get similar vectors."""

import json
from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import DecodeError, images_of
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.schema import column, make_schema
from nextscale.infra.vectors import decode_vector
from nextscale.operators.columns import append_results, compute_rows
from nextscale.operators.models.fixed_batches import Inputs, Network, prepare_rows, run_fixed
from nextscale.operators.models.image_features import Features, ImageFeatures, features_of, to_lists
from nextscale.operators.models.model_files import EFFICIENTNET
from nextscale.operators.operator import Operator

_SIDE = 224  # Input size of the bundled model, in pixels.


@dataclass(frozen=True)
class ImageEmbedding(Operator):
    """Write ``embedding``, L2-normalised and in half precision: compare by cosine (dot product).

    Without an ``encoder``, the embedding comes from the 1,280 pooled features of the bundled
    EfficientNet-Lite0. Taking their square roots keeps rare, strong activations from dominating
    (R. Arandjelović and A. Zisserman, "Three things everyone should know to improve object
    retrieval", CVPR 2012). Duplicates that were re-encoded, resized, cropped by up to 30%, mirrored
    or recoloured have a cosine above 0.85 to the original. Different images have 0.3 to 0.75.

    With ``given``, no network runs. A row without a valid vector fails with the type no_embedding.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("embedding", pa.list_(pa.float16()), "", "L2-normalised vector; compare by cosine")
    )
    version: ClassVar[int] = 2
    not_in_output: ClassVar[tuple[str, ...]] = ("batch_rows", "device")
    packages: ClassVar[tuple[str, ...]] = ("torch",)

    # The image encoder. Default: the recipe's `encoder`, or else the bundled model.
    encoder: ImageFeatures | None = None
    # The name of a published embedding to use instead: a column, a metadata field, or an array in
    # the .npz file beside each table. Its model is unknown, so thresholds have no defaults.
    given: str = ""
    # Images per forward pass of the bundled model. Default: 4 on a CPU and 32 on a GPU.
    batch_rows: int | None = None
    # Device of the bundled model: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"

    def __post_init__(self) -> None:
        check_range(self, ("batch_rows",), 1)
        if self.given and self.encoder:
            raise ConfigError(f"`given` is {self.given!r}, so no model runs: remove `encoder`")

    def takes_encoder(self, _: ImageFeatures) -> bool:
        return not self.given

    @property
    def needs_device(self) -> bool:
        return not (self.encoder or self.given)

    @property
    def reads(self) -> tuple[str, ...]:
        if self.given:
            return ("metadata", "error")
        return (self.encoder.column if self.encoder else "image", "error")

    @property
    def identity(self) -> str:
        """Hash of the bundled weights; an encoder has its own identity."""
        return hash_file(EFFICIENTNET) if self.needs_device else ""

    def preprocess(self, batch: pa.Table) -> Inputs:
        """Return the encoder's features, or resized images for the bundled model."""
        if self.given:
            return []
        if self.encoder:
            return features_of(batch, self.encoder)
        # Squeeze the image instead of cropping it, because copies are often already cropped.
        return prepare_rows(lambda rgb: resize(rgb, _SIDE, _SIDE), images_of(batch))

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        """Append the column ``embedding``. With an encoder, the inputs already are embeddings."""
        if self.given:
            errors = batch["error"].to_pylist()
            rows = compute_rows(errors, "score", batch["metadata"].to_pylist(), self._read_given)
            batch = append_results(batch, pa.schema([]), {}, errors)
        elif self.encoder:
            rows = list(inputs)
        else:
            rows = run_fixed(inputs, _load, self.batch_rows, self.device)
        return batch.append_column(self.writes.field(0), to_lists(rows, pa.float16()))

    def _read_given(self, metadata: str | None) -> Features:
        """Return the vector in a sample's JSON metadata. Raises DecodeError."""
        value = json.loads(metadata or "{}").get(self.given)
        try:
            return decode_vector(value)
        except (ValueError, TypeError) as error:
            reason = "the sample does not have it" if value is None else error
            raise DecodeError("no_embedding", f"`{self.given}` is no embedding: {reason}") from None


def _load(device: str) -> Network:
    """Return a function that embeds uint8 images with the bundled EfficientNet, as [n, 1280]."""
    from torch.nn.functional import normalize

    from nextscale.operators.models.mobilenets import load_efficientnet

    network = load_efficientnet(device)
    # The square root keeps rare, strong activations from dominating the embedding.
    return lambda images: normalize(network.features(images).sqrt(), dim=-1)
