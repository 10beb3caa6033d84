"""Measure how often the subtopic is right, and whether resampling by subtopic keeps rare classes.

    python -m benchmarks.subtopics CHECKOUTS [--seeds 200] [--cache FILE.npy]

CHECKOUTS has a git clone at OWNER/NAME for each repository of subtopics.csv. A row of this file is
a class: one image of ImageNet, or the first ``num_images`` of a folder of Caltech-101 (L. Fei-Fei
et al., 2004). It lists the right subtopics with the best one first, or none if no subtopic fits.
"""

import argparse
import csv
import random
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa

from benchmarks.quality.checkouts import PublicFile
from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.topics import Topics, read_subtopics
from nextscale.operators.models.image_features import ImageFeatures, features_of, to_lists
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.pipelines.decisions.balance import cap_for_skew, divide

LABELS = Path(__file__).with_name("subtopics.csv")
ENCODER = ImageFeatures(SIGLIP2)
SMALL_CLASS = 5  # The classes of subtopics.csv with more images are the large ones.
MAX_RARE_IMAGES = 3


def list_images(checkouts: Path) -> pd.DataFrame:
    """Return one row for each image, with its ``file`` and the labels of its class."""
    images = []
    for row in csv.DictReader(LABELS.read_text(encoding="utf-8").splitlines()):
        file = PublicFile(checkouts, row["repository"], row["commit"], row["path"])
        is_folder = bool(row["num_images"])
        files = file.children()[: int(row["num_images"])] if is_folder else [file]
        labels = {
            "dataset": "Caltech-101" if is_folder else "ImageNet",
            "label": row["path"],
            "true_topic": row["topic"],
            "true_subtopics": row["subtopics"].split("|") if row["subtopics"] else [],
        }
        images += [{"file": file, **labels} for file in files]
    return pd.DataFrame(images)


def encode_files(files: Sequence[PublicFile]) -> np.ndarray:
    """Return the encoder's features [files, d]."""
    features = []
    for start in range(0, len(files), 64):
        pixels = [decode(file.read(), 512).rgb for file in files[start : start + 64]]
        batch = pa.table({"image": to_struct(pixels), "error": pa.nulls(len(pixels), ERROR_TYPE)})
        features += features_of(ENCODER(batch), ENCODER)
    return np.stack(features)


def predict_topics(features: np.ndarray) -> pd.DataFrame:
    """Return the ``topic`` and the ``subtopic`` of each image. A missing subtopic is empty."""
    column = to_lists(list(features), pa.float32())
    batch = pa.table({ENCODER.column: column, "error": pa.nulls(len(features), ERROR_TYPE)})
    return Topics(ENCODER)(batch).select(["topic", "subtopic"]).to_pandas().fillna("")


def measure_accuracy(images: pd.DataFrame) -> pd.DataFrame:
    """Count the right topics and subtopics of each dataset, for classes that have a subtopic."""
    topic_of = {name: topic for topic, prompts in read_subtopics().items() for name in prompts}
    counts: dict[str, Counter[str]] = {}
    # The large classes would otherwise decide the result.
    for image in images.groupby("label").head(SMALL_CLASS).itertuples():
        if not image.true_subtopics:
            continue
        outcomes = {
            "images": True,
            "topic is right": image.topic in {topic_of[name] for name in image.true_subtopics},
            "subtopic is right": image.subtopic in image.true_subtopics,
            "subtopic is the first label": image.subtopic == image.true_subtopics[0],
        }
        counts.setdefault(image.dataset, Counter()).update(outcomes)
    return pd.DataFrame(counts).astype(int)


def draw_source(
    images: pd.DataFrame, topic: str, is_skewed: bool, rng: random.Random
) -> pd.DataFrame:
    """Return a source that ``topic`` dominates, in random order and with the column ``is_rare``.

    If it ``is_skewed``, the topic has its large classes, and a few images of each other class.
    Otherwise, all its classes have the same size. Each class of the other topics has one image.
    """
    chosen_rows = []
    rare_rows = []
    for _, members in images.groupby("label"):
        rows = list(members.index)
        if members.true_topic.iloc[0] != topic:
            chosen_rows.append(rng.choice(rows))
        elif is_skewed and len(rows) > SMALL_CLASS:
            chosen_rows += rows
        else:
            size = rng.randint(1, MAX_RARE_IMAGES) if is_skewed else SMALL_CLASS
            rare_rows += rng.sample(rows, min(size, len(rows)))
    source_rows = chosen_rows + rare_rows
    rng.shuffle(source_rows)
    return images.assign(is_rare=images.index.isin(rare_rows)).loc[source_rows]


def resample(source: pd.DataFrame, uses_subtopics: bool) -> pd.DataFrame:
    """Return the rows that stay of a shuffled source. Only the predicted topics are read."""
    cap = cap_for_skew(source.topic.value_counts().tolist())
    if not uses_subtopics:
        return source.groupby("topic").head(cap)
    kept = []
    for _, rows in source.groupby("topic"):
        limits = divide(cap, Counter(rows.subtopic))
        kept.append(rows[rows.groupby("subtopic").cumcount() < rows.subtopic.map(limits)])
    return pd.concat(kept)


def measure_resampling(
    images: pd.DataFrame, topic: str, is_skewed: bool, num_seeds: int
) -> pd.DataFrame:
    """Return the mean counts in a source and after both kinds of resampling, over all seeds."""
    results = []
    for seed in range(num_seeds):
        source = draw_source(images, topic, is_skewed, random.Random(seed))
        # A rare class is also reduced if it has the subtopic of a large class.
        large = source[(source.true_topic == topic) & ~source.is_rare]
        crowded = set(large.groupby("label").subtopic.agg(lambda names: names.mode()[0]))
        versions = {
            "source": source,
            "without subtopics": resample(source, uses_subtopics=False),
            "with subtopics": resample(source, uses_subtopics=True),
        }
        counts = {}
        for name, rows in versions.items():
            rare = rows[rows.is_rare]
            counts[name] = {
                "images": len(rows),
                "images of the largest topic": rows.topic.value_counts().max(),
                "rare classes": rare.label.nunique(),
                "images of rare classes": len(rare),
                "of these, in a large class's subtopic": rare.subtopic.isin(crowded).sum(),
            }
        table = pd.DataFrame(counts)
        gain = table["with subtopics"] - table["without subtopics"]
        results.append(table.assign(**{"% better": 100 * (gain > 0), "% worse": 100 * (gain < 0)}))
    return sum(results) / num_seeds


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("checkouts", type=Path)
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--cache", type=Path, help="a .npy file that keeps the features")
    options = parser.parse_args()

    images = list_images(options.checkouts)
    if options.cache and options.cache.exists():
        features = np.load(options.cache)
    else:
        features = encode_files(list(images.file))
        if options.cache:
            np.save(options.cache, features)
    images = images.join(predict_topics(features))
    print(measure_accuracy(images).to_string())

    caltech = images[images.dataset == "Caltech-101"]
    large_classes = caltech.groupby("label").filter(lambda rows: len(rows) > SMALL_CLASS)
    for topic in sorted(set(large_classes.true_topic)):
        for is_skewed in (True, False):
            print(f"\n{topic}, with {'large and rare' if is_skewed else 'equal'} classes")
            print(measure_resampling(caltech, topic, is_skewed, options.seeds).round(1).to_string())


if __name__ == "__main__":
    main()
