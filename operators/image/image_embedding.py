"""One vector per image, close to those of its altered copies: for semantic duplicates."""

from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import images_of
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.schema import column, make_schema
from nextscale.operators.models.fixed_batches import Inputs, Network, prepare_rows, run_fixed
from nextscale.operators.models.image_features import ImageFeatures, features_of, to_lists
from nextscale.operators.models.model_files import EFFICIENTNET

_SIDE = 224  # pixels


@dataclass(frozen=True)
class ImageEmbedding:
    """Write ``embedding``, L2-normalised and in half precision: compare by cosine (dot product).

    Without an ``encoder``, the embedding is the square roots of the 1,280 pooled features of the
    bundled EfficientNet-Lite0 (channels fire rarely and strongly: R. Arandjelović and A. Zisserman,
    "Three things everyone should know to improve object retrieval", CVPR 2012). Copies that were
    re-encoded, resized, cropped by up to 30%, mirrored or recoloured have a cosine above 0.85 to
    the original, and different images 0.3 to 0.75.
    """

    writes: ClassVar[pa.Schema] = make_schema(
        column("embedding", pa.list_(pa.float16()), "", "L2-normalised; compare by cosine")
    )
    version: ClassVar[int] = 2
    not_in_output: ClassVar[tuple[str, ...]] = ("batch_rows", "device")
    packages: ClassVar[tuple[str, ...]] = ("torch",)

    encoder: ImageFeatures | None = None  # default: that of the recipe, if it has one
    # Images per forward pass, without an encoder; null: 16 on a CPU, 32 on a GPU
    batch_rows: int | None = None
    device: str = "auto"  # without an encoder: cpu, cuda or cuda:N; auto: a GPU if there is one

    def __post_init__(self) -> None:
        check_range(self, ("batch_rows",), 1)

    @property
    def needs_device(self) -> bool:
        return self.encoder is None

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column if self.encoder else "image", "error")

    @property
    def identity(self) -> str:
        """Hash of the bundled weights; an encoder has its own identity."""
        return "" if self.encoder else hash_file(EFFICIENTNET)

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self.infer(batch, self.preprocess(batch))

    def preprocess(self, batch: pa.Table) -> Inputs:
        if self.encoder:
            return features_of(batch, self.encoder)
        # Squeezed instead of cropped, because copies are often cropped themselves.
        return prepare_rows(lambda rgb: resize(rgb, _SIDE, _SIDE), images_of(batch))

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        rows = [*inputs] if self.encoder else run_fixed(inputs, _load, self.batch_rows, self.device)
        return batch.append_column(self.writes.field(0), to_lists(rows, pa.float16()))


def _load(device: str) -> Network:
    from torch.nn.functional import normalize

    from nextscale.operators.models.mobilenets import load_efficientnet

    network = load_efficientnet(device)
    return lambda images: normalize(network.features(images).sqrt(), dim=-1)
