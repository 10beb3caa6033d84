"""Classes of frames with known motion, and the time to find them: with DIS alone, and with RAFT.

    python -m benchmarks.frame_classes [PHOTOGRAPHS] [--dis-first] [--seeds NUMBER]

The cases are both halves of tests/motion_cases.py. With a folder of other photographs, they are 160
cases of these, and 192 whose frames are also compressed as H.264 video. ``--seeds`` limits the
number of cases per kind. With ``--dis-first``, the slow half of the comparison is left out. The CPU
time contains everything except decoding.
"""

import argparse
import io
import os
from dataclasses import replace
from pathlib import Path
from time import process_time

os.environ.setdefault("OMP_NUM_THREADS", "1")

import av
import cv2
import numpy as np
import pyarrow as pa
import torch

from nextscale.infra.schema import ERROR
from nextscale.infra.video.frames import Frame, to_frames
from nextscale.operators.video.frame_selection import FrameSelection
from tests.motion_cases import ACROSS_S, HALVES, KINDS, SHORT_S, Case, make


def compress(case: Case) -> Case:
    """Encode the frames as an H.264 video of low quality, whose noise differs between frames."""
    height, width = (side // 2 * 2 for side in case.now.shape[:2])
    quality = int(np.random.default_rng(case.seed).integers(26, 37))
    file = io.BytesIO()
    with av.open(file, "w", "mp4") as video:
        options = {"crf": str(quality), "preset": "veryfast"}
        stream = video.add_stream(
            "libx264", rate=8, options=options, width=width, height=height, pix_fmt="yuv420p"
        )
        for rgb in (case.before, case.before, case.now, case.after):
            pixels = np.ascontiguousarray(rgb[:height, :width])
            video.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, "rgb24")))
        video.mux(stream.encode())
    file.seek(0)
    with av.open(file) as video:
        _, before, now, after = (f.to_ndarray(format="rgb24") for f in video.decode(video=0))
    return replace(case, before=before, now=now, after=after)


def classify(case: Case, selection: FrameSelection) -> tuple[str, float]:
    """Return the class of the second frame, and the CPU seconds."""
    first = Frame(0.0, case.before, None, None)
    second = Frame(ACROSS_S, case.now, ACROSS_S + SHORT_S, case.after)
    clip = pa.table({"frames": to_frames([[first, second]]), "error": pa.nulls(1, ERROR.type)})
    start = process_time()
    result = selection(clip)
    # A frame that is skipped as part of a fade has no class. The cases label fades as cuts.
    return result["candidates"][0].as_py()[1]["class"] or "cut", process_time() - start


def compare(
    name: str, half: str, num_seeds: int | None, selections: dict[str, FrameSelection]
) -> None:
    errors, seconds = dict.fromkeys(selections, 0), dict.fromkeys(selections, 0.0)
    count = 0
    for seed in HALVES[half][1][:num_seeds]:
        for kind in KINDS:
            case = make(half, kind, seed)
            case = compress(case) if half == "video" else case
            count += 1
            for method, selection in selections.items():
                class_, spent = classify(case, selection)
                seconds[method] += spent
                if class_ != case.truth:
                    errors[method] += 1
                    print(f"    {method}: {kind} {seed} is classified as {class_}", flush=True)
    for method in selections:
        accuracy, spent_ms = 1 - errors[method] / count, 1e3 * seconds[method] / count
        print(
            f"{name:<20}{method:<10}{count} cases, {errors[method]} errors, accuracy "
            f"{accuracy:.3f}, {spent_ms:.0f} ms each",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("photographs", type=Path, nargs="?")
    parser.add_argument("--dis-first", action="store_true")
    parser.add_argument("--seeds", type=int)
    options = parser.parse_args()
    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    selections = {"DIS first": FrameSelection(level=256, min_frames=1)}
    if not options.dis_first:
        selections["RAFT"] = FrameSelection(level=256, min_frames=1, dis_first=False)
    halves = {"tuned on": "tune", "not tuned on": "report"}
    if options.photographs:
        names = tuple(str(path) for path in sorted(options.photographs.glob("*.jpg")))
        HALVES["other"], HALVES["video"] = (names, range(400, 410)), (names, range(600, 612))
        halves = {"other photographs": "other", "as H.264": "video"}
    for selection in selections.values():
        classify(make("tune", "pan", 0), selection)  # loads the weights
    for name, half in halves.items():
        compare(name, half, options.seeds, selections)


if __name__ == "__main__":
    main()
