"""Frame selection of real clips on one core: CPU time by method of flow, and where it is spent.

    python tests/benchmarks/frame_selection.py FOLDER [LARGE_WEIGHTS]

FOLDER contains clips. Of each, one candidate every 2 s of the first 20 s is decoded as in the
pipeline, which is not measured. DIS first and RAFT only take turns, clip by clip, after the weights
were loaded. With the weights of raft_large, the other methods are measured, too.
"""

import os
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from time import process_time
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import cv2
import numpy as np
import pyarrow as pa
import torch

from nextscale.infra.image.pixels import Pixels
from nextscale.infra.schema import ERROR_TYPE, FILE_TYPE
from nextscale.operators.image.level_image import LevelImage
from nextscale.operators.video import frame_selection
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.operators.video.flow.motion_classes import MotionRule, Verdict
from nextscale.operators.video.flow.motion_statistics import Pair
from nextscale.operators.video.flow.optical_flow import Flow, FlowField
from nextscale.operators.video.frame_selection import FrameSelection

CLIP_S = 20.0
EVERY_S = 2.0

spent: Counter[str] = Counter()


def timed(part: str, work: Callable[[], Any]) -> Any:
    start = process_time()
    result = work()
    spent[part] += process_time() - start
    return result


@dataclass(frozen=True, kw_only=True)
class TimedFlow(Flow):
    """Flow that counts its pairs and their time."""

    def flow(self, pairs: Sequence[tuple[Pixels, Pixels] | None]) -> list[FlowField | None]:
        spent[f"{self.method} pairs"] += sum(pair is not None for pair in pairs)
        compute = super().flow
        fields: list[FlowField | None] = timed(self.method, lambda: compute(pairs))
        return fields


@dataclass(frozen=True)
class TimedRule(MotionRule):
    def classify(self, short: Pair | None, across: Pair | None) -> Verdict:
        classify = super().classify
        verdict: Verdict = timed("classify", lambda: classify(short, across))
        return verdict


class TimedImage(LevelImage):
    def cut(self, *arguments: Any) -> dict[str, Any]:
        cut = super().cut
        done: dict[str, Any] = timed("cut, JPEG", lambda: cut(*arguments))
        return done


def files(folder: Path) -> pa.Table:
    names = sorted(path.name for path in folder.iterdir() if path.is_file())
    rows = [
        {"root": str(folder), "uri": name, "offset": 0, "length": None, "start_s": None}
        | {"end_s": CLIP_S, "stream": 0}
        for name in names
    ]
    errors = pa.nulls(len(rows), ERROR_TYPE)
    return pa.table({"name": names, "file": pa.array(rows, FILE_TYPE), "error": errors})


def main(folder: str, large_weights: str = "") -> None:
    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    vars(frame_selection)["LevelImage"] = TimedImage
    decoded = ClipProbe(short_side=768, every_s=EVERY_S)(files(Path(folder)))
    flows = {"DIS first": TimedFlow(), "RAFT only": TimedFlow()}
    if large_weights:
        flows["RAFT, 12 updates"] = TimedFlow(updates=12)
        flows |= {method: TimedFlow(method=method) for method in ("dis", "farneback")}
        flows["raft_large"] = TimedFlow(method="raft_large", weights=large_weights)
    selections = {
        name: FrameSelection(
            level=256, min_frames=1, flow=flow, rule=TimedRule(), dis_first=name == "DIS first"
        )
        for name, flow in flows.items()
    }
    for flow in flows.values():
        flow.flow([(np.zeros((256, 256, 3), np.uint8),) * 2])  # loads the weights
    parts: dict[str, Counter[str]] = {name: Counter() for name in flows}
    for row in range(len(decoded)):
        for name, selection in selections.items():
            spent.clear()
            start = process_time()
            result = selection(decoded.slice(row, 1))
            parts[name] += spent + Counter({"total": process_time() - start})
            describe(name, result)
    for name, seconds in parts.items():
        ratio = parts["RAFT only"]["total"] / seconds["total"]
        print(f"{name}: {ratio:.1f} times as fast as RAFT only")
        print("   ", ", ".join(f"{part} {value:.4g}" for part, value in seconds.items()))


def describe(name: str, result: pa.Table) -> None:
    (clip,) = result.select(["name", "candidates", "error"]).to_pylist()
    classes = [f"[{c['class']}]" if c["kept"] else str(c["class"]) for c in clip["candidates"]]
    failed = f" ({clip['error']['type']})" if clip["error"] else ""
    print(f"{clip['name']:28} {name:10} {' '.join(classes)}{failed}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
