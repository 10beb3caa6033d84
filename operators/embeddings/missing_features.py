"""Run the image encoder only for the images that have no stored embedding."""

from dataclasses import dataclass, field
from typing import ClassVar

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.operators.image.probe import Probe
from nextscale.operators.models.fixed_batches import Inputs
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator


@dataclass(frozen=True)
class MissingFeatures(Operator):
    """Fill the nulls in an encoder's feature column. Only these images are decoded and encoded.

    Recipes add this operator automatically, because a gate may have skipped a kept image.
    """

    version: ClassVar[int] = 1
    needs_device: ClassVar[bool] = True
    packages: ClassVar[tuple[str, ...]] = ImageFeatures.packages
    not_in_output: ClassVar[tuple[str, ...]] = ("probe",)  # The phase's fingerprint covers it.

    encoder: ImageFeatures  # The encoder that computed the stored embeddings.
    probe: Probe = field(default_factory=Probe)  # Settings for decoding the images.

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column, *self.probe.reads)

    @property
    def writes(self) -> pa.Schema:
        return self.encoder.writes

    @property
    def device(self) -> str:
        return self.encoder.device

    @property
    def memory_gb(self) -> float:
        return self.encoder.memory_gb

    def preprocess(self, batch: pa.Table) -> Inputs:
        """Return the encoder's input for each row without features, and None for the others."""
        is_missing = batch[self.encoder.column].is_null()
        files = batch.select(list(self.probe.reads)).filter(is_missing)
        inputs = iter(self.encoder.preprocess(self.probe(files)))
        return [next(inputs) if needs_input else None for needs_input in is_missing.to_pylist()]

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        """Encode the preprocessed images, and merge their features with the stored features."""
        name = self.encoder.column
        other_columns = batch.drop_columns(name)
        computed = self.encoder.infer(other_columns, inputs)[name]
        return other_columns.append_column(self.writes.field(0), pc.coalesce(batch[name], computed))
