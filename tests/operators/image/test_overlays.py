"""Watermarks and collages, with the published SigLIP 2 and the thresholds of the starter."""

from functools import partial
from importlib.resources import files
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.clarity import clarity
from nextscale.operators.image.image_type import ImageType
from nextscale.operators.image.overlays import Overlays
from nextscale.operators.image.topics import Topics
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.weights.make_watermark import fit_weights
from tests.operators.image.altered_images import make_collage, tile_watermark


def scores(model: str, images: list[Image.Image | None]) -> pa.Table:
    encoder = ImageFeatures(model)
    pixels = [None if image is None else np.asarray(image) for image in images]
    batch = pa.table({"image": to_struct(pixels), "error": pa.nulls(len(images), ERROR_TYPE)})
    return Overlays(encoder)(encoder(batch)).select(Overlays.writes.names)


def test_watermarks_and_collages_are_distinguished_from_their_originals(
    siglip2: str, photos: Path
) -> None:
    names = ("rocket.jpg", "chelsea.png", "coffee.png", "china.jpg")
    rng = np.random.default_rng(0)
    clean = [Image.fromarray(decode((photos / name).read_bytes(), 512).rgb) for name in names]
    watermarked = [tile_watermark(image, rng) for image in clean[:3]]
    # The limits below come from the rules of the same names in the starter recipe.
    result = scores(siglip2, [*clean, *watermarked, make_collage(clean, rng)])
    # Rows 0 to 3 are clean, rows 4 to 6 have a watermark, and row 7 is the collage.
    assert (result["watermark"].to_numpy()[:7] >= 0.75).tolist() == [False] * 4 + [True] * 3
    assert (result["collage"].to_numpy() >= 0.3).tolist() == [False] * 7 + [True]
    assert np.flatnonzero(result["tiled_watermark"].to_numpy() >= 0.45).tolist() == [4, 5, 6]


def test_camera_shake_is_detected_in_a_photo_that_passes_the_blur_rule(
    siglip2: str, photos: Path
) -> None:
    paths = (photos / "china.jpg", files("skimage") / "data/clock_motion.png")
    sharp, shaken = (decode(path.read_bytes(), 512).rgb for path in paths)
    result = scores(siglip2, [Image.fromarray(sharp), Image.fromarray(shaken)])
    sharp_score, shaken_score = result["camera_shake"].to_pylist()
    # The limits 0.3 and 0.18 come from the rules `blurred` and `shaken` of the starter recipe.
    assert clarity(shaken) > 0.3
    assert sharp_score - clarity(sharp) < 0.18 < shaken_score - clarity(shaken)


def test_other_encoders_do_not_use_the_bundled_weights(model: str) -> None:
    [row] = scores(model, [Image.new("RGB", (64, 64), "red")]).to_pylist()
    # Without the bundled weights, `tiled_watermark` falls back to the score `watermark`.
    assert 0 <= row["tiled_watermark"] == row["watermark"]


def test_fitted_weights_predict_the_labels() -> None:
    clean = np.random.default_rng(0).normal((3, 1), (0.01, 1), (200, 2))
    weights = fit_weights(clean, clean[:100] + np.array([2, 0]))
    # The first feature is 3 for label 0 and 5 for label 1, so the fit is 0.5 * x - 1.5.
    assert weights["weight"][0] == pytest.approx([0.5, 0], abs=0.01)
    assert weights["bias"] == pytest.approx([-1.5], abs=0.01)


def test_rows_without_an_image_have_no_scores(siglip2: str) -> None:
    assert scores(siglip2, [None]).to_pylist() == [dict.fromkeys(Overlays.writes.names)]
    assert len(scores(siglip2, [])) == 0


def test_an_encoder_is_required() -> None:
    with pytest.raises(ConfigError, match="add `encoder: "):
        Overlays().prepare()


@pytest.mark.parametrize("class_", [Overlays, ImageType, partial(Topics, floor=0.5)])
def test_prompts_are_encoded_again_with_new_weights(class_, monkeypatch) -> None:
    used_weights = []

    def encode_prompts(encoder, prompts):
        used_weights.append(encoder.identity)
        return np.ones((len(prompts), 4), np.float32)

    monkeypatch.setattr(ImageFeatures, "encode_prompts", encode_prompts)
    operator = class_(encoder=ImageFeatures("my/encoder"))
    for identity in "old", "old", "new":
        monkeypatch.setattr(ImageFeatures, "identity", identity)
        operator.prepare()
    # The second `prepare` with the old weights uses the cached prompts.
    num_calls = 2 if isinstance(operator, Topics) else 1  # Subtopics have a call of their own.
    assert used_weights == ["old"] * num_calls + ["new"] * num_calls
