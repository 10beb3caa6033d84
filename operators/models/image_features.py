"""Image features of a CLIP or SigLIP model, computed once for all operators that need them.

Aesthetic heads, zero-shot topics, caption similarity and embeddings may use the same image encoder.
The encoder is therefore an operator of its own, and they read its column, which is never stored.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.schema import column
from nextscale.operators.models.fixed_batches import Network, run_fixed

if TYPE_CHECKING:
    from nextscale.operators.models.open_clip_model import OpenClip

Features = NDArray[np.float32]


@dataclass(frozen=True)
class ImageFeatures:
    """Write L2-normalised image features; operators with equal encoders share the column.

    Raises ValueError (from ``identity``) for a model that is not found.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    version: ClassVar[int] = 1

    model: str  # an architecture of open_clip, hf-hub:ID or local-dir:PATH: see `open_clip_model`
    pretrained: str = ""  # of an architecture: a published tag, or the path of a weights file
    batch_rows: int = 16  # images per forward pass; best a divisor of the pool's `batch_rows`
    device: str = "cpu"
    precision: Literal["fp32", "bf16"] = "fp32"  # bf16 is many times as fast on a GPU

    def __post_init__(self) -> None:
        if not self.model:
            raise ConfigError(
                "`model` is empty: see operators/models/open_clip_model.py for its forms"
            )
        if self.batch_rows < 1:
            raise ConfigError(f"batch_rows is {self.batch_rows}: choose at least 1")

    @property
    def column(self) -> str:
        """Name of the column, which contains every setting that the features depend on."""
        encoder = f"{self.model}/{self.pretrained}" if self.pretrained else self.model
        return f"features:{encoder}:{self.device}:{self.precision}:{self.batch_rows}"

    @property
    def writes(self) -> pa.Schema:
        meaning = f"L2-normalised image features of {self.model}"
        return pa.schema([column(self.column, pa.list_(pa.float32()), "", meaning)])

    @property
    def identity(self) -> str:
        """Hash or published name of the weights."""
        from nextscale.operators.models import open_clip_model

        return open_clip_model.identity(self.model, self.pretrained)

    def __call__(self, batch: pa.Table) -> pa.Table:
        features = run_fixed(images_of(batch), self._load, self.batch_rows, self.device)
        return batch.append_column(self.writes.field(0), to_lists(features, pa.float32()))

    def open_clip(self) -> "OpenClip":
        """Load the model, once per process for all operators that use it."""
        from nextscale.operators.models import open_clip_model

        return open_clip_model.load_open_clip(
            self.model, self.pretrained, self.device, self.precision
        )

    def _load(self) -> Network[Pixels]:
        model = self.open_clip()
        return Network(model.prepare, model.encode_images)


def features_of(batch: pa.Table, encoder: ImageFeatures) -> list[Features | None]:
    """Return the features [d] of each row; None for rows that failed or have no image."""
    failed = batch.column("error").is_valid().to_pylist()
    rows: list[Features | None] = []
    for chunk in batch.column(encoder.column).chunks:
        values = chunk.values.to_numpy()
        offsets = chunk.offsets.to_numpy()
        for i, valid in enumerate(chunk.is_valid().to_pylist()):
            rows.append(values[offsets[i] : offsets[i + 1]] if valid else None)
    return [None if bad else row for bad, row in zip(failed, rows, strict=True)]


def to_lists(rows: list[Features | None], type_: pa.DataType) -> pa.ListArray:
    """Convert vectors to an Arrow list array with values of ``type_``; None becomes null."""
    present = [row for row in rows if row is not None]
    flat = np.concatenate(present) if present else np.empty(0, np.float32)
    lengths = [0 if row is None else len(row) for row in rows]
    offsets = pa.array(np.concatenate([[0], np.cumsum(lengths)]), pa.int32())
    missing = pa.array([row is None for row in rows], pa.bool_())
    values = pa.array(flat.astype(type_.to_pandas_dtype()), type_)
    return pa.ListArray.from_arrays(offsets, values, mask=missing)
