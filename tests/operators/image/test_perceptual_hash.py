"""Near-duplicates of real images are close, different images are far."""

import pickle
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.image.arrays import resize
from nextscale.infra.image.pixels import Pixels, decode, encode_jpeg, resize_crop, to_struct
from nextscale.infra.schema import ERROR
from nextscale.operators.image.perceptual_hash import (
    DEFAULT_RADIUS,
    PerceptualHash,
    perceptual_hash,
    tiny_thumbnail,
)


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels]:
    files = [p for p in sorted(photos.iterdir()) if p.suffix in (".png", ".jpg")]
    return [decode(p.read_bytes(), 512).rgb for p in files]


def distance(a: int, b: int) -> int:
    return (a ^ b).bit_count()


def variants(rgb: Pixels) -> dict[str, Pixels]:
    h, w = rgb.shape[:2]
    brighter = np.clip(rgb.astype(np.float32) * 1.15 + 8, 0, 255).astype(np.uint8)
    return {
        "jpeg 30": decode(encode_jpeg(rgb, 30)).rgb,
        "half": resize_crop(rgb, h // 2, w // 2)[0],
        "third, odd": resize_crop(rgb, h // 3, w // 3)[0],
        "double": resize_crop(rgb, 2 * h, 2 * w)[0],
        "brighter": brighter,
        "thumbnail": np.asarray(Image.fromarray(rgb).resize((128, 96))),
    }


def test_near_duplicates_are_close(images: list[Pixels]) -> None:
    for rgb in images:
        original_hash = perceptual_hash(rgb)
        for name, variant in variants(rgb).items():
            # At most 8 of the 64 bits differ, while unrelated hashes differ in about 32.
            assert distance(original_hash, perceptual_hash(variant)) <= 8, name


def test_different_images_are_far(images: list[Pixels]) -> None:
    hashes = [perceptual_hash(rgb) for rgb in images]
    distances = [distance(a, b) for i, a in enumerate(hashes) for b in hashes[:i]]
    # This is twice the distance of 8 bits that near-duplicates may have.
    assert min(distances) >= 16
    # Unrelated hashes differ in about half of their 64 bits.
    assert 28 <= np.mean(distances) <= 36


def test_sample_images_match_only_their_own_copies(assets: Path) -> None:
    hashes = {}
    for path in sorted((assets / "images").iterdir()):
        rgb = decode(path.read_bytes(), 512).rgb
        hashes[path.stem] = perceptual_hash(rgb)
        recompressed = decode(encode_jpeg(resize_crop(rgb, 200, 300)[0], 60)).rgb
        resized_hash = perceptual_hash(resize_crop(rgb, 200, 300)[0])
        # JPEG compression changes at most 8 of the 64 bits.
        assert distance(resized_hash, perceptual_hash(recompressed)) <= 8, path.name
    # These two files show the same photo with different EXIF orientations.
    duplicates = {"exif_portrait_1", "exif_portrait_8"}
    for a, first in hashes.items():
        for b, second in hashes.items():
            if a < b:
                is_near = distance(first, second) <= 10
                assert is_near == ({a, b} == duplicates), (a, b, distance(first, second))


def test_flat_images_hash_to_zero() -> None:
    for level in (0, 7, 255):
        assert perceptual_hash(np.full((50, 70, 3), level, np.uint8)) == 0
    assert perceptual_hash(np.zeros((1, 1, 3), np.uint8)) == 0


def test_the_operator_adds_its_column_and_leaves_failed_rows_null(images: list[Pixels]) -> None:
    failed = {"stage": "probe", "type": "empty", "message": ""}
    # The second row has an error, and the third has no image.
    errors = pa.array([None, failed, None], ERROR.type)
    image = to_struct([images[0], images[1], None])
    batch = PerceptualHash()(pa.table({"image": image, "error": errors}))
    assert batch["phash"].to_pylist() == [perceptual_hash(images[0]), None, None]
    assert batch.schema.field("phash").equals(PerceptualHash.writes[0], check_metadata=True)
    assert PerceptualHash()(batch.slice(0, 0).drop_columns("phash"))["phash"].to_pylist() == []
    assert pickle.loads(pickle.dumps(PerceptualHash())) == PerceptualHash()


@pytest.mark.parametrize("size", [(32, 32), (45, 77), (480, 640), (1001, 333)])
def test_a_tiny_thumbnail_contains_exact_means(size: tuple[int, int]) -> None:
    rgb = np.random.default_rng(0).integers(0, 256, (*size, 3), np.uint8)
    means = cv2.resize(rgb, (32, 32), interpolation=cv2.INTER_AREA)
    expected = cv2.cvtColor(means, cv2.COLOR_RGB2GRAY).ravel().astype(int)
    luma = np.frombuffer(tiny_thumbnail(rgb), np.uint8)[: 32 * 32]
    assert np.abs(luma - expected).max() <= 1


def mirror_left_half(rgb: Pixels) -> Pixels:
    left = rgb[:, : rgb.shape[1] // 2]
    return np.hstack([left, left[:, ::-1]])


SYMMETRIES = {
    "left and right": mirror_left_half,
    "both axes": lambda rgb: mirror_left_half(mirror_left_half(rgb).swapaxes(0, 1)),
    "half a turn": lambda rgb: np.vstack([rgb[:150], rgb[:150][::-1, ::-1]]),
    "stripes": lambda rgb: rgb[:, 100:101].repeat(400, axis=1),
}


@pytest.mark.parametrize("symmetry", SYMMETRIES)
def test_copies_of_symmetric_images_are_close(images: list[Pixels], symmetry: str) -> None:
    for rgb in images:
        symmetric = np.ascontiguousarray(SYMMETRIES[symmetry](rgb))
        height, width = symmetric.shape[:2]
        smaller = resize(symmetric, round(0.7 * height), round(0.7 * width))
        copy = decode(encode_jpeg(smaller, 85)).rgb
        assert distance(perceptual_hash(symmetric), perceptual_hash(copy)) <= DEFAULT_RADIUS
