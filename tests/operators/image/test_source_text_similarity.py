"""Each of an image's captions gets the scores that it would get as the only one."""

from pathlib import Path

import pyarrow as pa
import pytest

from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import SAMPLES, SOURCE_TEXT_SCORES, SOURCE_TEXTS
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.image.source_text_similarity import SourceTextSimilarity
from nextscale.operators.models.image_features import ImageFeatures
from tests.operators.image.image_batches import similarity_batch


def test_only_images_with_several_used_captions_are_scored(model: str, photos: Path) -> None:
    names = ("astronaut.png", "chelsea.png", "coffee.png")
    images = [decode((photos / name).read_bytes(), 64).rgb for name in names]
    weights = [None, {"a cat": 1, "unused": 0, "a sofa": 2}, {"a cup": 1, "unused": 0}]
    texts = [row and [{"text": text, "weight": row[text]} for text in row] for row in weights]
    similarity = CaptionSimilarity(ImageFeatures(model, precision="fp32"))
    batch = similarity_batch(similarity, images, ["a woman", "a cat", "a cup"])
    batch = batch.append_column(SOURCE_TEXTS, pa.array(texts, SAMPLES.field(SOURCE_TEXTS).type))

    first, cat, last = SourceTextSimilarity(similarity)(batch)[SOURCE_TEXT_SCORES].to_pylist()
    assert (first, last) == (None, None)
    alone = similarity(similarity_batch(similarity, [images[1]] * 3, ["a cat", None, "a sofa"]))
    for name in similarity.writes.names:
        assert [scores[name] for scores in cat] == pytest.approx(alone[name].to_pylist(), abs=1e-5)
