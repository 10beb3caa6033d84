"""The numbers from which an encoder's entry in `operators.models.thresholds` is chosen.

    python -m benchmarks.encoder_thresholds MODEL FOLDER [--labels CSV] [--captions JSONL]

FOLDER contains different photographs. The labels have the columns path, label and also_right, and
the captions the fields image and caption. Both refer to the photographs by their file names.
"""

import argparse
import csv
import json
from pathlib import Path

import numpy as np
import pyarrow as pa

from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.topics import OTHER, Topics
from nextscale.operators.models.image_features import ImageFeatures, features_of, to_lists
from nextscale.operators.models.thresholds import THRESHOLDS, Thresholds

NUM_COPIED = 24
UNKNOWN = Thresholds(topic=0.5, duplicate=0.9, subject=(0.8, 0.9), caption=0.1)  # to start with


def encode(encoder, images):
    batch = pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR_TYPE)})
    return np.stack(features_of(encoder(batch), encoder))


def read(path):
    return decode(path.read_bytes(), 512).rgb


def quantiles(values, *shares):
    return ", ".join(f"{share:.1%}: {np.quantile(values, share):.3f}" for share in shares)


def duplicates(encoder, files, features, limits):
    cosines = (features @ features.T)[np.triu_indices(len(features), 1)]
    low, high = limits.subject
    print(f"{len(files):,} different images   {quantiles(cosines, 0.5, 0.999, 1)}")
    print(f"  pairs from {limits.duplicate}: {(cosines >= limits.duplicate).sum()}")
    print(f"  pairs from {low} to {high}: {((cosines >= low) & (cosines < high)).mean():.2%}")
    images = [read(file) for file in files[:NUM_COPIED]]
    for name, copies in {
        "mirrored": [image[:, ::-1].copy() for image in images],
        "cropped to 80%": [i[len(i) // 5 :, i.shape[1] // 5 :].copy() for i in images],
    }.items():
        cosines = (encode(encoder, copies) * features[:NUM_COPIED]).sum(1)
        found = (cosines >= limits.duplicate).sum()
        print(f"{name}   {quantiles(cosines, 0, 0.5)}, found {found} of {len(copies)}")


def topics(encoder, features, labels, floor):
    column = to_lists([features[Path(row["path"]).name] for row in labels], pa.float32())
    batch = pa.table({encoder.column: column, "error": pa.nulls(len(labels), ERROR_TYPE)})
    scored = Topics(encoder, floor=floor)(batch)
    found = scored["topic"].to_pylist()
    allowed = [[row["label"], *row["also_right"].replace("|", " ").split()] for row in labels]
    strict = sum(topic == right[0] for topic, right in zip(found, allowed, strict=True))
    lenient = sum(topic in right for topic, right in zip(found, allowed, strict=True))
    print(f"topics of {len(labels)}: {strict} right, {lenient} with also_right")
    print(f"  {found.count(OTHER)} below {floor}")
    is_found = scored["topic_human"].to_numpy() > floor
    is_human = np.array([row["label"] == "human" for row in labels])
    print(f"  topic_human finds {is_found[is_human].sum()} of {is_human.sum()} labelled human")
    others = [row["path"] for row, hit in zip(labels, is_found & ~is_human, strict=True) if hit]
    print(f"  and {len(others)} others. Check that they show a person:", *others)


def captions(encoder, features, rows, threshold):
    images = np.stack([features[Path(row["image"]).name] for row in rows])
    cosines = images @ np.stack(encoder.encode_texts([row["caption"] for row in rows])).T
    true, wrong = np.diag(cosines), cosines[~np.eye(len(rows), dtype=bool)]
    print(f"{len(rows):,} true captions   {quantiles(true, 0, 0.01, 0.5)}")
    print(f"shuffled captions   {quantiles(wrong, 0.5, 0.98, 1)}")
    print(f"  {threshold} rejects {(true <= threshold).mean():.1%} of the true ones")
    print(f"  and keeps {(wrong > threshold).mean():.2%} of the shuffled ones")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--labels", type=Path)
    parser.add_argument("--captions", type=Path, action="append", default=[])
    parser.add_argument("--cache", type=Path, help="a .npy file that keeps the features")
    args = parser.parse_args()
    encoder, limits = ImageFeatures(args.model), THRESHOLDS.get(args.model, UNKNOWN)
    files = sorted(args.folder.iterdir())
    if args.cache and args.cache.exists():
        features = np.load(args.cache)
    else:
        batches = (files[start : start + 64] for start in range(0, len(files), 64))
        features = np.concatenate([encode(encoder, [*map(read, batch)]) for batch in batches])
        if args.cache:
            np.save(args.cache, features)
    by_name = {file.name: row for file, row in zip(files, features, strict=True)}
    duplicates(encoder, files, features, limits)
    if args.labels:
        labels = list(csv.DictReader(args.labels.read_text().splitlines()))
        topics(encoder, by_name, labels, limits.topic)
    for path in args.captions:
        rows = [json.loads(line) for line in path.read_text().splitlines()]
        captions(encoder, by_name, rows, limits.caption)


if __name__ == "__main__":
    main()
