"""How well pair scores without models separate good from bad edits, and what they cost.

    python -m benchmarks.pair_changes FOLDER...

Every image gets three good edits (an object pasted, removed or recoloured) and five bad ones. The
thresholds are those of `init pairs`; they were chosen on half of the images and are measured on the
other half.
"""

import sys
import time
from collections import Counter
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, decode, encode_jpeg
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.pairs.pair_changes import PairChanges
from nextscale.operators.pairs.pair_probe import PairProbe

LONG_SIDE = 1024


def region(rgb, rng):
    """Return a soft elliptical mask that covers an area with detail."""
    height, width = rgb.shape[:2]
    best = None
    for _ in range(8):
        radius = rng.uniform(0.06, 0.16) * min(height, width) * np.array([1, rng.uniform(0.6, 1.6)])
        radius = np.minimum(radius, np.array([width, height]) * 0.3)
        x, y = (int(rng.uniform(r, s - r)) for r, s in zip(radius, (width, height), strict=True))
        mask = np.zeros((height, width), np.uint8)
        cv2.ellipse(mask, (x, y), tuple(map(int, radius)), rng.uniform(0, 180), 0, 360, 255, -1)
        detail = rgb[mask > 0].std()
        best = max(best or (-1.0, None), (detail, mask), key=lambda item: item[0])
    return cv2.GaussianBlur(best[1], (0, 0), 2)[..., None] / 255


def blend(rgb, other, mask):
    return np.clip(rgb * (1 - mask) + other * mask, 0, 255).astype(np.uint8)


def paste(rgb, other, rng):
    height, width = rgb.shape[:2]
    return blend(rgb, cv2.resize(other, (width, height)), region(rgb, rng))


def remove(rgb, other, rng):
    mask = region(rgb, rng)
    hole = cv2.dilate((mask[..., 0] > 0.02).astype(np.uint8), np.ones((5, 5)))
    return cv2.inpaint(rgb, hole, 5, cv2.INPAINT_TELEA)


def recolour(rgb, other, rng):
    hsv = cv2.cvtColor(rgb, cv2.COLOR_RGB2HSV).astype(int)
    hsv[..., 0] = (hsv[..., 0] + rng.integers(40, 140)) % 180
    hsv[..., 1] = np.clip(hsv[..., 1] + 90, 0, 255)
    return blend(rgb, cv2.cvtColor(hsv.astype(np.uint8), cv2.COLOR_HSV2RGB), region(rgb, rng))


def move(rgb, zoom, shift):
    height, width = rgb.shape[:2]
    centre = np.array([width, height]) / 2
    matrix = np.array([[zoom, 0, 0], [0, zoom, 0]], float)
    matrix[:, 2] = centre - zoom * centre + shift
    return cv2.warpAffine(
        rgb, matrix, (width, height), flags=cv2.INTER_CUBIC, borderMode=cv2.BORDER_REPLICATE
    )


GOOD = {"pasted": paste, "removed": remove, "recoloured": recolour}
BAD = {
    "shifted by 3 pixels": lambda rgb, other, rng: move(paste(rgb, other, rng), 1, (3, 0)),
    "zoomed by 2%": lambda rgb, other, rng: move(paste(rgb, other, rng), 1.02, (0, 0)),
    "another image": lambda rgb, other, rng: cv2.resize(other, rgb.shape[1::-1]),
    "no change": lambda rgb, other, rng: rgb,
    "JPEG only": lambda rgb, other, rng: decode(encode_jpeg(rgb, 60)).rgb,
}


def load(folders):
    images = []
    for path in sorted(p for folder in folders for p in Path(folder).iterdir()):
        try:
            rgb = decode(path.read_bytes(), LONG_SIDE).rgb
        except (DecodeError, IsADirectoryError):
            continue
        scale = min(1, LONG_SIDE / max(rgb.shape[:2]))
        size = (round(rgb.shape[1] * scale), round(rgb.shape[0] * scale))
        images.append(cv2.resize(rgb, size, interpolation=cv2.INTER_AREA))
    return images


def verdict(row):
    """Return the rule that a pair fails, as `init pairs` writes them, or None."""
    if row["shift"] >= 1.5 or abs(row["zoom"] - 1) >= 0.005:
        return "moved"
    if row["changed_fraction"] < 0.002:
        return "unchanged"
    return "unlike" if row["changed_fraction"] > 0.5 else None


def main(folders):
    images = load(folders)
    rows, wrong = [], Counter()
    batches = []
    for number, rgb in enumerate(images):
        rng = np.random.default_rng(number)
        other = images[(number + 7) % len(images)]
        for name, edit in (GOOD | BAD).items():
            output = encode_jpeg(edit(rgb, other, rng), int(rng.integers(80, 96)))
            batches.append((name, number, encode_jpeg(rgb, 92), output))
    probe, changes = PairProbe(), PairChanges()
    decode_s = score_s = 0.0
    for start in range(0, len(batches), 16):
        some = batches[start : start + 16]
        table = pa.table(
            {
                "bytes": pa.array([output for *_, output in some], pa.large_binary()),
                "input_bytes": pa.array([[b] for *_, b, _ in some], pa.list_(pa.large_binary())),
                "mask_bytes": pa.nulls(len(some), pa.large_binary()),
                "error": pa.nulls(len(some), ERROR_TYPE),
            }
        )
        times = [time.process_time()]
        decoded = probe(table)
        times.append(time.process_time())
        scored = changes(decoded)
        times.append(time.process_time())
        decode_s, score_s = decode_s + times[1] - times[0], score_s + times[2] - times[1]
        names = [field.name for field in changes.writes]
        for (name, number, *_), row in zip(some, scored.select(names).to_pylist(), strict=True):
            rows.append((name, number, row))
    for half, title in ((0, "images for the thresholds"), (1, "held-out images")):
        counts = Counter()
        for name, number, row in rows:
            if number % 2 == half:
                rule = verdict(row)
                counts[name in GOOD, rule is None] += 1
                if (name in GOOD) != (rule is None):
                    wrong[title, name, rule] += 1
        correct = counts[True, True] + counts[False, False]
        print(f"{title}: accuracy {correct / counts.total():.3f}")
        print(f"  good pairs: {counts[True, True]} kept, {counts[True, False]} rejected")
        print(f"  bad pairs: {counts[False, True]} kept, {counts[False, False]} rejected")
    for (title, name, rule), count in sorted(wrong.items(), key=str):
        print(f"  wrong, {title}: {name} is {rule or 'kept'}: {count}")
    times = f"{1e3 * decode_s / len(rows):.1f} ms, scores {1e3 * score_s / len(rows):.1f} ms"
    print(f"decoding both {times}: {decode_s / score_s:.2f} times the speed of decoding")
    return rows


if __name__ == "__main__":
    cv2.setNumThreads(1)
    main(sys.argv[1:])
