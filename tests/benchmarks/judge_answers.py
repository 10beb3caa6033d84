"""How many answers of a real vision-language model are readable as scores, and what they say.

    transformers serve MODEL --port 8000
    python tests/benchmarks/judge_answers.py http://localhost:8000/v1 MODEL FOLDER [IMAGES]

Each image gets a good edit (a red ball) and two bad ones (no change, another image). A second judge
compares captions with their images, and a caption is written for each image.
"""

import collections
import statistics
import sys
import time
from pathlib import Path

import cv2
import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.judge import Judge

SIDE = 384
INSTRUCTION = "Add a large red ball in the centre."


def load(folder, count):
    images = []
    for path in sorted(Path(folder).iterdir()):
        try:
            rgb = decode(path.read_bytes(), SIDE).rgb
        except (DecodeError, IsADirectoryError):
            continue
        images.append(cv2.resize(rgb, (SIDE, SIDE), interpolation=cv2.INTER_AREA))
    return images[:count]


def add_ball(rgb):
    return cv2.circle(rgb.copy(), (SIDE // 2, SIDE // 2), SIDE // 5, (220, 20, 20), -1)


def table(caption, **images):
    columns = {name: to_struct(column) for name, column in images.items()}
    length = len(next(iter(images.values())))
    captions = pa.array([caption] * length)
    return pa.table({**columns, "caption": captions, "error": pa.nulls(length, ERROR_TYPE)})


def report(name, judge, batch):
    start = time.monotonic()
    rows = judge(batch).select([*judge.writes.names, "error"]).to_pylist()
    seconds = (time.monotonic() - start) / len(rows)
    failed = [row["error"] for row in rows if row["error"]]
    readable = [row for row in rows if not row["error"]]
    means = {
        score: round(statistics.fmean(row[score] for row in readable), 2)
        for score in (judge.scales if readable else ())
    }
    print(
        f"{name}: {len(readable)} of {len(rows)} readable, means {means}, {seconds:.0f} s each",
        flush=True,
    )
    kinds = collections.Counter(error["message"].partition(": ")[0] for error in failed)
    for kind, number in kinds.most_common():
        example = next(e["message"] for e in failed if e["message"].startswith(kind))
        print(f"  {number} x {example[:300]!r}")
    if readable:
        print(f"  such as {readable[0][judge.reasons][:200]!r}")


def main(url, model, folder, count="5"):
    images = load(folder, int(count))
    endpoint = {"base_url": url, "model": model, "concurrency": 1, "timeout_s": 1800}
    judge = Judge(**endpoint, prompt="judge_edit.txt", images=("input_image", "image"))
    edits = {
        "good edits": [add_ball(rgb) for rgb in images],
        "no change": images,
        "another image": [*images[1:], images[0]],
    }
    for name, outputs in edits.items():
        report(name, judge, table(INSTRUCTION, input_image=images, image=outputs))
    report("wrong captions", Judge(**endpoint), table("A page of music notes.", image=images))
    caption = Caption(engine="openai", **endpoint)
    rows = caption(
        table(None, image=images).append_column("sample_id", pa.array(map(str, range(len(images)))))
    ).to_pylist()
    print("captions:")
    for row in rows:
        print(f"  {row['error'] or (row['text'] or '')[:160]!r} {row['checks']}")


if __name__ == "__main__":
    main(*sys.argv[1:])
