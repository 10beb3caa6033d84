"""How well a caption fits its image."""

from dataclasses import dataclass
from typing import ClassVar, Literal

import pyarrow as pa

from nextscale.infra.schema import column
from nextscale.operators.models.fixed_batches import Network, run_fixed
from nextscale.operators.models.image_features import ImageFeatures, features_of


@dataclass(frozen=True)
class CaptionSimilarity:
    """Write ``caption_similarity`` or ``text_similarity``, the cosine of image and text features.

    The scale depends on the model: CLIP ViT-L/14 gives 0.2 to 0.3 for a fitting caption, so look at
    the distribution before you choose a threshold. Captions are truncated to the model's context.
    Rows without a caption get null.
    """

    version: ClassVar[int] = 1

    encoder: ImageFeatures  # its text encoder is used, too
    of: Literal["caption", "text"] = "caption"  # the given caption, or the generated one

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column, self.of, "error")

    @property
    def writes(self) -> pa.Schema:
        meaning = {
            "caption": "cosine of image and given caption",
            "text": "cosine of image and text",
        }
        name = f"{self.of}_similarity"
        return pa.schema([column(name, pa.float32(), "-1..1", meaning[self.of])])

    def __call__(self, batch: pa.Table) -> pa.Table:
        images = features_of(batch, self.encoder)
        captions = [
            None if image is None else text or None
            for image, text in zip(images, batch.column(self.of).to_pylist(), strict=True)
        ]
        texts = run_fixed(captions, self.load, self.encoder.batch_rows, self.encoder.device)
        scores = [
            None if image is None or text is None else float(image @ text)
            for image, text in zip(images, texts, strict=True)
        ]
        return batch.append_column(self.writes.field(0), pa.array(scores, pa.float32()))

    def load(self) -> Network[str]:
        """Return the text encoder."""
        model = self.encoder.open_clip()
        return Network(lambda caption: model.tokenize([caption])[0], model.encode_tokens)
