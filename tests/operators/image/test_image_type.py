"""Types of images, with the published SigLIP 2."""

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.image_type import ImageType
from nextscale.operators.models.image_features import ImageFeatures
from tests.operators.image.drawn_images import draw_chart, draw_sprite


def find_types(model: str, images: list[Image.Image | None]) -> list[str | None]:
    encoder = ImageFeatures(model, batch_rows=1)
    pixels = [None if image is None else np.asarray(image) for image in images]
    batch = pa.table({"image": to_struct(pixels), "error": pa.nulls(len(images), ERROR_TYPE)})
    return ImageType(encoder)(encoder(batch))["image_type"].to_pylist()


def test_each_image_gets_its_type(siglip2: str, photos: Path) -> None:
    with Image.open(photos / "chelsea.png") as cat:
        images = [cat, None, draw_chart(), draw_sprite()]
        # A chart belongs to the type "text".
        assert find_types(siglip2, images) == ["photo", None, "text", "pixel_art"]


def test_batches_without_images_get_no_types(siglip2: str) -> None:
    assert find_types(siglip2, [None]) == [None]
    assert find_types(siglip2, []) == []


def test_an_encoder_is_required() -> None:
    with pytest.raises(ConfigError, match="add `encoder: "):
        ImageType().prepare()
