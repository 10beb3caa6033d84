"""Scores for hidden defects, and learned scores, topics and search with embeddings.

    python -m benchmarks.meaning defects FOLDER [IMAGES]
    python -m benchmarks.meaning speed RECIPE [ROWS]
    python -m benchmarks.meaning learned RECIPE

RECIPE is a curated dataset of photographs with `image_embedding` and an encoder. Its embeddings are
the centres of ROWS synthetic ones, whose noise has the covariance of the real ones.
"""

import io
import random
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import torch
from PIL import Image, ImageDraw, ImageFont, ImageOps

import nextscale
from nextscale.examples.fit_score import create_classifier
from nextscale.infra import cluster
from nextscale.infra.schema import ERROR_TYPE, SAMPLES
from nextscale.infra.tables.records import TableRecord, load_record, save_record
from nextscale.operators.image import defects
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.probe import Probe
from nextscale.operators.vectors import to_matrix
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.engine.whole_table import WholeTable
from nextscale.tools.reports.search.embeddings import choose_ids, part_paths, vectors_of
from nextscale.tools.reports.search.search import Searcher
from tests.pipelines.scoring import score_source

PART_ROWS = 100_000
TEXTS = (
    "a red bus, a dog on a sofa, a bird in flight, a bowl of fruit, a mountain lake, a musician, "
    "a snake in the grass, an old car, a church at night, a child with a toy"
).split(", ")


def jpeg(image: Image.Image, quality: int) -> Image.Image:
    image.save(file := io.BytesIO(), "JPEG", quality=quality)
    return Image.open(file).convert("RGB")


def enlarge(image: Image.Image, factor: int, method: Image.Resampling) -> Image.Image:
    if max(image.size) > 1000:
        image = image.reduce(factor)
    return image.resize((image.width * factor, image.height * factor), method)


def altered(image: Image.Image, quality: int) -> dict[str, Image.Image]:
    methods, low = Image.Resampling, jpeg(image, quality)
    return {
        "original": image,
        "JPEG 5 to 30, as PNG": low,
        "JPEG 5 to 30, cropped": low.crop((3, 5, *low.size)),
        "JPEG 5 to 30, then 75": jpeg(low, 75),
        "x 2, bicubic": enlarge(image, 2, methods.BICUBIC),
        "x 2, bilinear, JPEG 90": jpeg(enlarge(image, 2, methods.BILINEAR), 90),
        "x 2, Lanczos, JPEG 75": jpeg(enlarge(image, 2, methods.LANCZOS), 75),
        "x 4, bicubic, JPEG 85": jpeg(enlarge(image, 4, methods.BICUBIC), 85),
        "x 2, nearest": enlarge(image, 2, methods.NEAREST),
    }


def measure_defects(folder: str, count: str = "200") -> None:
    rng, scores = random.Random(0), defaultdict(list)
    files = [f for f in sorted(Path(folder).iterdir()) if f.suffix.lower() in (".jpg", ".jpeg")]
    for file in rng.sample(files, min(int(count), len(files))):
        for name, image in altered(Image.open(file).convert("RGB"), rng.randint(5, 30)).items():
            luma = defects.central_luma(np.asarray(image))
            scores[name].append((defects.jpeg_quality(luma) or 100, defects.enlargement(luma) or 1))
    print(f"{'image':<26} quality <= 35   enlargement >= 1.5   either   median enlargement")
    for name, rows in scores.items():
        quality, factor = np.array(rows).T
        low, large = quality <= 35, factor >= 1.5
        shares = f"{low.mean():>13.3f} {large.mean():>20.3f} {(low | large).mean():>8.3f}"
        print(f"{name:<26} {shares} {np.median(factor):>20.2f}")


def stored_embeddings(recipe) -> tuple[list[str], np.ndarray]:
    """Return the files in the order of their names, and their embeddings."""
    sql = "SELECT key, embedding FROM samples JOIN scores_embeddings USING (sample_id) ORDER BY key"
    with nextscale.connect(recipe) as con:
        keys, vectors = zip(*con.sql(sql).fetchall(), strict=True)
    return [f"{recipe.sources[0].path}/{key}" for key in keys], np.array(vectors, np.float32)


def collage(images: list[Image.Image], rng: random.Random) -> Image.Image:
    columns, rows = rng.choice([(2, 1), (2, 2), (1, 2), (3, 1)])
    sheet = Image.new("RGB", (columns * 250, rows * 250))
    for number in range(columns * rows):
        corner = number % columns * 250, number // columns * 250
        sheet.paste(ImageOps.fit(images[number], (250, 250)), corner)
    return sheet


def watermark(images: list[Image.Image], rng: random.Random) -> Image.Image:
    image, text = images[0].copy(), rng.choice(["stockphoto", "PREVIEW", "photobank.com", "sample"])
    place = rng.uniform(0, 0.4) * image.width, rng.uniform(0.1, 0.8) * image.height
    font = ImageFont.load_default(image.width // rng.randint(8, 14))
    layer = Image.new("L", image.size)
    ImageDraw.Draw(layer).text(place, text, rng.randint(120, 220), font)
    image.paste("white", mask=layer)
    return image


def measure_learned(path: str) -> None:
    """Plant 80 images among 750 others. Label 30 and 70 of them, and measure on the rest."""
    recipe, rng = nextscale.load_recipe(path), random.Random(0)
    files, vectors = stored_embeddings(recipe)
    order = rng.sample(range(len(files)), len(files))
    sources, others = order[750:], vectors[order[:750]]
    for plant in collage, watermark:
        encoded = []
        for number in sources[:80]:
            chosen = [number, *rng.sample(sources, 3)]
            image = plant([Image.open(files[n]).convert("RGB") for n in chosen], rng)
            image.save(file := io.BytesIO(), "JPEG", quality=90)
            encoded.append(file.getvalue())
        batch = Probe()(pa.table({"bytes": encoded, "error": pa.nulls(80, ERROR_TYPE)}))
        embedded = ImageEmbedding(encoder=recipe.encoder)(recipe.encoder(batch))
        planted, results = to_matrix(embedded["embedding"])[0], []
        for seed in range(20):
            yes, no = (np.random.default_rng(seed).permutation(v) for v in (planted, others))
            labelled = np.concatenate([yes[:30], no[:70]])
            head = create_classifier().fit(labelled, np.arange(100) < 30)
            right, wrong = (head.predict(vectors).sum() for vectors in (yes[30:], no[70:]))
            results.append((right / (right + wrong), right / 50))
        precision, recall = np.mean(results, axis=0)
        print(f"{plant.__name__}: precision {precision:.2f}, recall {recall:.2f}")


def write_synthetic(storage, phase, real: np.ndarray, num_rows: int) -> TableRecord:
    """Write the samples or the embeddings of a phase, without files."""
    centred, parts = real - real.mean(axis=0), []
    _, values, axes = np.linalg.svd(centred, full_matrices=False)
    spread = (0.6 * values[:, None] * axes / len(real) ** 0.5).astype(np.float32)
    schema = SAMPLES if phase is None else phase.schema
    table = "samples/synthetic" if phase is None else phase.table
    for first in range(0, num_rows, PART_ROWS):
        rng = np.random.default_rng(first)
        size = min(PART_ROWS, num_rows - first)
        ids = [f"{first + n:032x}" for n in range(size)]
        columns = {field.name: pa.nulls(size, field.type) for field in schema}
        columns["sample_id"] = pa.array(ids)
        if phase is not None:
            noise = rng.standard_normal((size, len(spread)), np.float32) @ spread
            vectors = real[rng.integers(len(real), size=size)] + noise
            vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
            offsets = pa.array(np.arange(size + 1) * real.shape[1], pa.int32())
            columns["embedding"] = pa.ListArray.from_arrays(offsets, vectors.astype("f2").ravel())
        writer = WholeTable(storage, table, "synthetic", schema, "sample_id")
        parts.append(writer.write(f"synthetic/{len(parts):05}", lambda c=columns: pa.table(c)))
    described = (phase.row_spec, phase.metadata) if phase else ("", {})
    record = TableRecord(table, "synthetic", described[0], "sample_id", tuple(parts), described[1])
    save_record(storage, record)
    return record


def timed(function):
    start = time.perf_counter()
    return function(), time.perf_counter() - start


def measure_speed(path: str, num_rows: str = "1000000") -> None:
    small, rows = nextscale.load_recipe(path), int(num_rows)
    group = next(group for group in small.scores if "embedding" in group.columns.names)
    tables = [load_record(small.storage, f"scores/{small.sources[0].name}/{group.name}")]
    _, real = vectors_of(small.storage, tables, choose_ids(small.storage, tables, 10_000, 0))
    files = [file.read_bytes() for file in sorted(Path(small.sources[0].path).glob("*.jpg"))[:40]]
    batch = pa.table({"bytes": files, "error": pa.nulls(len(files), ERROR_TYPE)})
    with tempfile.TemporaryDirectory() as folder, cluster.session(None, 1):
        groups = (
            nextscale.ScoreGroup(name="embeddings", operators=["image_embedding"]),
            nextscale.ScoreGroup(name="topics", operators=["topics"]),
        )
        source = replace(small.sources[0], name="synthetic")
        recipe = nextscale.ImageRecipe(
            dataset="d", workspace=folder, sources=(source,), encoder=small.encoder, scores=groups
        )
        storage, seconds = recipe.storage, {}

        def run(storage, phase):
            if phase.table.endswith("embeddings"):
                return write_synthetic(storage, phase, real, rows)
            record, seconds["topics"] = timed(lambda: materialize(storage, phase))
            return record

        recipe.scores[1].operators[0].prepare()
        stored, _ = score_source(recipe, source, write_synthetic(storage, None, real, rows), run)
        pa.set_cpu_count(1)
        _, read_s = timed(lambda: [len(storage.read_table(p)) for p in part_paths([stored])])
        torch.set_num_threads(1)
        small.encoder(Probe()(batch.slice(0, 8)))
        _, model_s = timed(lambda: small.encoder(Probe()(batch)))
        print(f"one core: reading {read_s:.1f} s, topics {seconds['topics']:.1f} s")
        print(f"topics / reading {seconds['topics'] / read_s:.2f}")
        print(f"encoder / topics per image {model_s / len(files) * rows / seconds['topics']:,.0f}")
        measure_search(Searcher(recipe), real)


def measure_search(searcher: Searcher, real: np.ndarray) -> None:
    _, build_s = timed(lambda: searcher.nearest(real[0], 20))
    print(f"building the index {build_s:.0f} s")
    for name, queries in ("texts", map(searcher.encode, TEXTS)), ("images", real[:5]):
        results = []
        for query in queries:
            exact, exact_s = timed(lambda q=query: searcher.nearest(q, 20, exact=True))
            found, index_s = timed(lambda q=query: searcher.nearest(q, 20))
            common = {*exact[0].to_pylist()} & {*found[0].to_pylist()}
            results.append((exact_s, index_s, len(common) / 20))
        exact_s, index_s, recall = np.mean(results, axis=0)
        print(f"{name}: exact {exact_s:.1f} s, index {index_s:.3f} s, recall {recall:.3f}")


if __name__ == "__main__":
    globals()[f"measure_{sys.argv[1]}"](*sys.argv[2:])
