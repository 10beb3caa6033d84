"""The operator that stores the encoder's output, from which all noise variants are quantized."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.schema import FEATURES
from nextscale.tokenize_offline.extract_codes import (
    IMAGE_FEATURES,
    Converted,
    ExtractCodes,
    PendingImage,
)


@dataclass(frozen=True)
class ExtractFeatures(ExtractCodes):
    """Decode, batch and encode images like `ExtractCodes`, but stop before the quantizer."""

    writes: ClassVar[pa.Schema] = pa.schema([FEATURES.field(IMAGE_FEATURES)])

    @classmethod
    def for_codes(cls, codes: ExtractCodes) -> "ExtractFeatures":
        """Return the operator for ``codes``, which is equal for all settings of noise and text."""
        return cls(
            level=codes.level,
            tokenizer=codes.tokenizer,
            precision=codes.precision,
            batch_rows=codes.batch_rows,
            device=codes.device,
        )

    def _transcribe_choices(
        self, stored: Sequence[dict[str, Any]], task: str
    ) -> list[dict[str, Any]]:
        """Return an empty segment for each image, and leave out the texts."""
        images = (segment for segment in stored if segment["kind"] == "image")
        return [{"kind": "image", "role": "target", "loss": False} for _ in images]

    def _encode_images(self, images: Sequence[PendingImage]) -> None:
        """Add the features of the images to their segments."""
        for _, batch_images, features in self._encode_features(images):
            for image, values in zip(batch_images, features.float().cpu().numpy(), strict=True):
                image.segment["values"] = values.tobytes()

    def _to_columns(self, documents: list[Converted | None]) -> dict[str, list[Any]]:
        return {IMAGE_FEATURES: [document and document.segments for document in documents]}
