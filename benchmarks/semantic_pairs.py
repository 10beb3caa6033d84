"""Semantic duplicates: recall of the bundled embedding, and recall and time of the search.

    python -m benchmarks.semantic_pairs FOLDER [crops per image] [rows of the large search]

The first table reports which altered copies of the images in FOLDER the embedding finds. The second
compares the search among these copies and random crops with an exhaustive comparison. The large
search runs on mixtures of these vectors with known copies.
"""

import io
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from nextscale.operators.models.thresholds import THRESHOLDS

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageEnhance, ImageFont, ImageOps

from nextscale.infra.image.pixels import Pixels, decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.pipelines.decisions.duplicates import embeddings
from nextscale.pipelines.decisions.duplicates.buckets import find_linked_sets
from nextscale.pipelines.decisions.duplicates.embeddings import (
    ROWS_PER_CENTROID,
    EmbeddingSearch,
    Semantic,
    train_centroids,
)

SAME = {"exif_portrait_8": "exif_portrait_1"}  # the same image with different numbers on it

Alter = Callable[[Image.Image], Image.Image]
Vectors = NDArray[np.float32]


def encode(image: Image.Image, format_: str, quality: int) -> Image.Image:
    buffer = io.BytesIO()
    image.save(buffer, format_, quality=quality)
    return Image.open(buffer).convert("RGB")


def smaller(image: Image.Image, by: int) -> Image.Image:
    return image.resize((max(1, image.width // by), max(1, image.height // by)))


def crop(image: Image.Image, share: float, x: float, y: float) -> Image.Image:
    """Remove ``share`` of the area. x and y in 0..1 are the position of the rest."""
    side = (1 - share) ** 0.5
    width, height = round(image.width * side), round(image.height * side)
    left, top = round((image.width - width) * x), round((image.height - height) * y)
    return image.crop((left, top, left + width, top + height))


def rotate_hue(image: Image.Image, degrees: int) -> Image.Image:
    hue, saturation, value = image.convert("HSV").split()
    moved = hue.point([(level + degrees * 256 // 360) % 256 for level in range(256)])
    return Image.merge("HSV", (moved, saturation, value)).convert("RGB")


def marked(image: Image.Image) -> Image.Image:
    image = image.copy()
    font = ImageFont.load_default(max(12, image.width // 10))
    centre = (image.width // 2, image.height // 2)
    draw = ImageDraw.Draw(image, "RGBA")
    draw.text(centre, "SAMPLE PHOTO", (255, 255, 255, 150), font, anchor="mm")
    return image


ALTERED: dict[str, Alter] = {
    "JPEG at quality 30": lambda p: encode(p, "JPEG", 30),
    "WebP at quality 40": lambda p: encode(p, "WEBP", 40),
    "half the size": lambda p: smaller(p, 2),
    "a quarter of the size": lambda p: smaller(p, 4),
    "5% cropped": lambda p: crop(p, 0.05, 0, 0),
    "10% cropped": lambda p: crop(p, 0.10, 1, 1),
    "20% cropped": lambda p: crop(p, 0.20, 0.5, 0.5),
    "30% cropped": lambda p: crop(p, 0.30, 0, 0),
    "mirrored": ImageOps.mirror,
    "brighter by 30%": lambda p: ImageEnhance.Brightness(p).enhance(1.3),
    "saturation 40%": lambda p: ImageEnhance.Color(p).enhance(0.4),
    "hue rotated by 20°": lambda p: rotate_hue(p, 20),
    "grey": lambda p: ImageOps.grayscale(p).convert("RGB"),
    "watermark across": marked,
}


def embed(images: list[Pixels]) -> Vectors:
    operator = ImageEmbedding()
    rows = []
    for start in range(0, len(images), 64):
        some = [as_decoded(image) for image in images[start : start + 64]]
        errors = pa.nulls(len(some), ERROR_TYPE)
        batch = operator(pa.table({"image": to_struct(some), "error": errors}))
        rows.append(np.array(batch["embedding"].to_pylist(), np.float16))
    return normalize(np.concatenate(rows))


def normalize(vectors: NDArray[Any]) -> Vectors:
    vectors = vectors.astype(np.float32)
    return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


def as_decoded(image: Pixels) -> Pixels:
    """Encode and decode the image as the pipeline does, at its working size."""
    buffer = io.BytesIO()
    Image.fromarray(image).save(buffer, "PNG", compress_level=1)
    return decode(buffer.getvalue(), 512).rgb


def copies_table(names: list[str], originals: Vectors, copies: dict[str, Vectors]) -> None:
    threshold = THRESHOLDS[""].duplicate
    print(f"| copy | found at {threshold} | median cosine | lowest |\n|---|---|---|---|")
    for kind, vectors in copies.items():
        cosines = (vectors * originals).sum(1)
        found = (cosines >= threshold).mean()
        print(f"| {kind} | {found:.0%} | {np.median(cosines):.2f} | {cosines.min():.2f} |")
    every = np.concatenate([originals, *copies.values()])
    groups = np.tile([SAME.get(name, name) for name in names], 1 + len(copies))
    cosines, same = every @ every.T, groups[:, None] == groups
    upper = np.triu(np.ones_like(same), 1)
    right, wrong = cosines[upper & same], cosines[upper & ~same]
    recall = (right >= threshold).mean()
    precision = (right >= threshold).sum() / max(1, (cosines[upper] >= threshold).sum())
    print(f"\nall pairs of {len(every)} images: recall {recall:.3f}, precision {precision:.3f}")
    print(
        f"different images: {np.median(wrong):.2f} in the median, {wrong.max():.2f} at most "
        f"({len(wrong):,} pairs)\n"
    )


def find_pairs(vectors: Vectors, semantic: Semantic) -> set[tuple[int, int]]:
    """Return the similar pairs that the steps of the search find."""
    search = EmbeddingSearch(semantic)
    keys = pa.chunked_array([[vector.tobytes() for vector in vectors.astype(np.float16)]])
    num_clusters = semantic.count_clusters(len(keys))
    sample = np.random.default_rng(0).permutation(len(keys))[: ROWS_PER_CENTROID * num_clusters]
    clusters = search.find_clusters(keys, train_centroids(keys.take(sample), num_clusters))
    columns = {"row": range(len(keys)), "key": keys, "clusters": clusters.tolist()}
    columns |= {"content": range(len(keys)), "is_query": [True] * len(keys)}
    entries = search.create_entries(pa.table(columns))
    rows, linked_sets = find_linked_sets(entries["row"].to_numpy()[search.link(entries)])
    pairs = rows[search.find_pairs(keys.take(rows), linked_sets)]
    return {(a, b) for a, b in np.sort(pairs, axis=0).T.tolist()}


def search_table(vectors: Vectors) -> None:
    """Print the recall of the clustered search."""
    embeddings.EXACT_ROWS = 0  # few rows are otherwise compared exhaustively
    vectors = np.random.default_rng(0).permutation(vectors)
    print(f"{len(vectors):,} real vectors")
    print("| threshold | probes | pairs | found |\n|---|---|---|---|")
    for threshold in (0.8, 0.85, 0.9):
        similar = np.triu(vectors @ vectors.T >= threshold, 1)
        expected = {(a, b) for a, b in np.argwhere(similar).tolist()}
        for probes in (2, 4, 8, 16):
            pairs = find_pairs(vectors, Semantic(threshold=threshold, probes=probes))
            recall = len(pairs & expected) / len(expected)
            print(f"| {threshold} | {probes} | {len(expected):,} | {recall:.4f} |")


def large_search(vectors: Vectors, rows: int) -> None:
    """Print the time of a search, and how many known copies it finds."""
    rng = np.random.default_rng(0)
    num_copies = rows // 10
    mixtures = np.empty((rows, vectors.shape[1]), np.float32)
    for start in range(0, rows - num_copies, 4_096):
        count = min(4_096, rows - num_copies - start)
        first, second = rng.integers(0, len(vectors), (2, count))
        share = rng.uniform(0.3, 0.7, (count, 1)).astype(np.float32)
        mixed = share * vectors[first] + (1 - share) * vectors[second]
        noise = np.abs(rng.normal(size=mixed.shape).astype(np.float32)) * 0.02
        mixtures[start : start + count] = normalize(mixed + noise)
    noise = np.abs(rng.normal(size=(num_copies, vectors.shape[1])).astype(np.float32))
    noise *= rng.uniform(0.001, 0.011, (num_copies, 1)).astype(np.float32)
    mixtures[rows - num_copies :] = normalize(mixtures[:num_copies] + noise)
    cosines = (mixtures[:num_copies] * mixtures[rows - num_copies :]).sum(1)
    copies = {(row, rows - num_copies + row) for row in np.flatnonzero(cosines >= 0.951).tolist()}
    start_s = time.process_time()
    pairs = find_pairs(mixtures, Semantic(threshold=0.95))
    search_s = time.process_time() - start_s
    print(
        f"\n{rows:,} rows of {vectors.shape[1]} numbers, one core: {search_s:.0f} s; "
        f"{len(pairs & copies) / len(copies):.4f} of {len(copies):,} known copies found "
        f"(cosine 0.95 to {cosines.max():.2f}), {len(pairs):,} pairs"
    )


def main(folder: str, crops: int = 50, rows: int = 0) -> None:
    files = sorted(Path(folder).iterdir())
    images = [Image.fromarray(decode(path.read_bytes(), 512).rgb) for path in files]
    originals = embed([np.asarray(image) for image in images])
    copies = {
        kind: embed([np.asarray(alter(image)) for image in images])
        for kind, alter in ALTERED.items()
    }
    copies_table([path.stem for path in files], originals, copies)
    rng = np.random.default_rng(0)
    crops_of_images = [
        np.asarray(crop(image, *rng.uniform((0.05, 0, 0), (0.9, 1, 1))))
        for image in images
        for _ in range(crops)
    ]
    vectors = np.concatenate([originals, *copies.values(), embed(crops_of_images)])
    search_table(vectors)
    if rows:
        large_search(vectors, rows)


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:4]))
