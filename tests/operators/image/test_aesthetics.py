"""NIMA and SigLIP 2 on real images; LAION heads on real feature vectors."""

import os
import pickle
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import torch
from PIL import Image

from benchmarks.aesthetics import reduce_to_256, shuffle_tiles
from nextscale.infra.image.pixels import Pixels, decode, resize_crop, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.encoders import use_encoder
from nextscale.operators.image.aesthetics import Aesthetics, load_head
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import SIGLIP2


def table(images: list[Pixels | None]) -> pa.Table:
    return pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR.type)})


@pytest.fixture(scope="module")
def nima() -> Aesthetics:
    return Aesthetics(batch_rows=4)


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels]:
    names = ["astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg", "china.jpg", "flower.jpg"]
    return [decode((photos / name).read_bytes(), 512).rgb for name in names]


def scores(operator: Aesthetics, images: list[Pixels]) -> list[float]:
    values: list[float] = operator(table(list(images)))["aesthetic"].to_pylist()
    return values


def test_photos_score_higher_than_their_enlarged_thumbnails(
    nima: Aesthetics, images: list[Pixels]
) -> None:
    degraded = []
    for rgb in images:
        h, w = rgb.shape[:2]
        # Shrink the short side to 48 pixels, and enlarge the image again.
        thumbnail = resize_crop(rgb, h * 48 // min(h, w), w * 48 // min(h, w))[0]
        degraded.append(resize_crop(thumbnail, h, w)[0])
    original_scores = scores(nima, images)
    # NIMA rates from 1 to 10. Ordinary photos are near the middle, and lose more than 1 point.
    assert all(4.9 < score < 6.5 for score in original_scores)
    assert all(
        bad < good - 1 for good, bad in zip(original_scores, scores(nima, degraded), strict=True)
    )


def test_the_score_from_siglip_2_ignores_the_resolution_but_not_the_content(
    siglip2: str, images: list[Pixels]
) -> None:
    encoder = ImageFeatures(siglip2)

    def rate(alter: Callable[[Image.Image], Image.Image]) -> np.ndarray:
        altered = [np.asarray(alter(Image.fromarray(rgb))) for rgb in images[2:5]]
        ratings = Aesthetics(encoder)(encoder(table([*altered, None])))["aesthetic"]
        assert ratings[-1].as_py() is None
        return np.asarray(ratings[:-1])

    original = rate(lambda image: image)
    assert ((original > 4.5) & (original < 6.5)).all()
    assert abs(rate(reduce_to_256) - original).max() < 0.3
    assert (rate(shuffle_tiles) - original).mean() < -0.2


def test_only_siglip_2_replaces_the_bundled_model() -> None:
    assert use_encoder(Aesthetics(), ImageFeatures("facebook/dinov2-small")) == Aesthetics()
    with_prompts = use_encoder(Aesthetics(), ImageFeatures(f"{SIGLIP2}@main"))
    assert with_prompts.encoder is not None
    assert not with_prompts.needs_device


def test_scores_match_the_published_network(nima: Aesthetics, assets: Path) -> None:
    # These scores come from the published network and preprocessing, on the full images.
    published = {
        "exif_portrait_1.jpg": 6.30,
        "coco_19924.jpg": 5.75,
        "coco_10014.jpg": 4.61,
        "skimage_hubble_deep_field.jpg": 3.87,
        "coco_13004.jpg": 3.62,
    }
    files = [assets / "images" / name for name in published]
    actual = scores(nima, [decode(path.read_bytes(), 512).rgb for path in files])
    # The tolerance allows for the downscaling and the colour conversion in `decode`.
    assert actual == pytest.approx(list(published.values()), abs=0.3)
    # The ranking is the same as in `published`, which is in descending order.
    assert np.argsort(actual)[::-1].tolist() == list(range(5))
    # The last image is not downscaled and has no colour profile, so its score matches closely.
    has_same_pixels = [0, 0, 0, 0, 1]
    for score, expected, is_exact in zip(actual, published.values(), has_same_pixels, strict=True):
        if is_exact:
            assert score == pytest.approx(expected, abs=0.01)


def test_a_row_does_not_depend_on_its_batch(nima: Aesthetics, images: list[Pixels]) -> None:
    together = scores(nima, images)
    assert scores(nima, images[::-1]) == together[::-1]
    for rgb, score in zip(images, together, strict=True):
        assert scores(nima, [rgb]) == [score]


def test_failed_rows_stay_empty(nima: Aesthetics, images: list[Pixels]) -> None:
    failed = {"stage": "probe", "type": "empty", "message": ""}
    # The second row has no image, and the third has an error.
    batch = table([images[0], None, images[1]])
    batch = batch.set_column(1, ERROR, pa.array([None, None, failed], ERROR.type))
    rated = nima(batch)
    assert rated["aesthetic"].to_pylist() == [*scores(nima, images[:1]), None, None]
    assert rated.schema.field("aesthetic").equals(Aesthetics.writes[0], check_metadata=True)
    assert rated.column_names == ["image", "error", "aesthetic"]


def test_batches_without_images_get_a_null_column() -> None:
    operator = Aesthetics()
    assert operator(table([]))["aesthetic"].type == pa.float32()
    assert operator(table([None, None]))["aesthetic"].to_pylist() == [None, None]


def test_the_operator_is_pickled_without_its_weights(
    nima: Aesthetics, images: list[Pixels]
) -> None:
    before = scores(nima, images[:1])
    data = pickle.dumps(nima)
    # The network has been loaded, but a pickle of less than 1,000 bytes cannot contain it.
    assert len(data) < 1000
    copy = pickle.loads(data)
    assert copy == nima
    assert scores(copy, images[:1]) == before


def test_the_identity_is_a_hash_that_ignores_the_batch_size() -> None:
    # A SHA-256 hash has 64 hexadecimal digits.
    assert len(Aesthetics().identity) == 64
    assert Aesthetics().identity == Aesthetics(batch_rows=3).identity


def test_invalid_settings_are_rejected() -> None:
    with pytest.raises(ValueError, match="`encoder` ViT-B-32 needs a `head`"):
        Aesthetics(ImageFeatures("ViT-B-32"))
    with pytest.raises(ValueError, match="it needs an encoder"):
        Aesthetics(head="head.pth").prepare()
    with pytest.raises(ValueError, match="batch_rows is 0"):
        Aesthetics(batch_rows=0)
    with pytest.raises(ValueError, match=r"/no/head\.pth cannot be loaded"):
        load_head("/no/head.pth")


@pytest.mark.parametrize(
    ("head", "vectors", "layers"),
    [
        ("laion_sa_0_4_vit_b_32_linear.pth", "vit_b_32.npy", 1),
        ("laion_sa_0_4_vit_l_14_linear.pth", "vit_l_14.npy", 1),
        ("laion_improved_mlp_l14.pth", "vit_l_14.npy", 5),
    ],
)
def test_laion_heads_rank_the_published_rating_embeddings_in_order(
    assets: Path, head: str, vectors: str, layers: int
) -> None:
    """LAION publishes a mean image feature for each rating from 0 to 9: scores must ascend."""
    network = load_head(str(assets / "weights" / head))
    assert len(network) == layers
    folder = assets / "weights/laion_clip_rating_embeddings"
    features = torch.from_numpy(np.load(folder / vectors)).float()
    ratings = network(torch.nn.functional.normalize(features, dim=-1))
    assert ratings.shape == (10, 1)
    assert (ratings.diff(dim=0) > 0).all()


def test_weights_of_another_network_are_rejected_as_a_head(tmp_path: Path) -> None:
    torch.save({"conv.weight": torch.zeros(4, 3, 3, 3)}, tmp_path / "other.pth")
    with pytest.raises(
        ValueError, match=r"is not a LAION aesthetic head: it contains conv\.weight"
    ):
        load_head(str(tmp_path / "other.pth"))


def test_a_head_that_was_saved_again_is_loaded_again(tmp_path: Path) -> None:
    path = str(tmp_path / "head.pth")
    identities = set()
    for rating in 1.0, 9.0:
        time.sleep(0.02)  # The clock of a file system is coarse.
        torch.save({"weight": torch.zeros(1, 16), "bias": torch.tensor([rating])}, path)
        os.utime(path, (0, 0))  # An archive may give all files the same date.
        assert load_head(path)(torch.zeros(1, 16)).item() == rating
        identities.add(Aesthetics(head=path).identity)
    assert len(identities) == 2
