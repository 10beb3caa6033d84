"""The paper's recipe for videos, from files to packs. The floor decodes each frame once.

The same files are first the clips of a table, and then raw videos in which cuts are searched. They
have 14 s of H.264 in 720p, and no rule rejects them. The work of a GPU is left out, but OCR counts.
"""

import os
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import av
import numpy as np
import yaml

import nextscale
from benchmarks.breadth.measure import Result, run_command, time_call, time_per_row_ms, write_recipe
from benchmarks.breadth.store import serve, use_stubs
from benchmarks.breadth.videos import decode
from benchmarks.process_times import TreeClock
from benchmarks.web_scale import stubs
from nextscale.examples.demo.clips import BUNNY, read_packaged_video

NUM_CLIPS = 6
NUM_FIRST = 2  # `time_per_row_ms` subtracts a run with this many clips.
DURATION_S = 14
FPS = 25
ENCODING = {"preset": "veryfast", "b": "2M", "g": "125", "threads": "1"}
PIPELINES = Path(nextscale.__path__[0], "pipelines")


def measure(folder: Path, scale: float) -> Iterator[Result]:
    num_clips = max(1, round(min(scale, 1) * NUM_CLIPS))
    paths = write_clips(folder, NUM_FIRST + num_clips)
    use_stubs(folder)

    # Videos are decoded in other processes, which the clock includes.
    with serve("benchmarks.web_scale.server", "6") as url, TreeClock(os.getpid()) as clock:

        def read_host_s() -> float:
            return clock.read_cpu_s() - stubs.read_counts(folder).get("quantizer_ms", 0) / 1000

        for name, kind in (("a clip from a table", "csv"), ("raw video", "folder")):
            work = partial(pack, folder / kind, kind, paths, url)
            cost_s = time_per_row_ms(work, num_clips, read_host_s) / 1000
            floor_s = time_call(decode, paths[NUM_FIRST:]) / num_clips
            yield Result(f"{name}, to its pack", f"CPU s per {DURATION_S} s", cost_s, floor_s)


def write_clips(folder: Path, count: int) -> list[Path]:
    """Write clips in which one shot plays back and forth, each from another start."""
    source = folder / "source.mp4"
    source.write_bytes(read_packaged_video(BUNNY))
    with av.open(source) as video:
        images = [frame.to_ndarray(format="yuv420p") for frame in video.decode(video=0)]
    back_and_forth = images + images[-2:0:-1]

    paths = [folder / f"{number}.mp4" for number in range(count)]
    for number, path in enumerate(paths):
        start = number * len(back_and_forth) // count
        encode(path, list(islice(cycle(back_and_forth), start, start + DURATION_S * FPS)))
    return paths


def encode(path: Path, images: Sequence[np.ndarray]) -> None:
    frames = [av.VideoFrame.from_ndarray(image, format="yuv420p") for image in images]
    with av.open(path, "w") as video:
        size = {"width": frames[0].width, "height": frames[0].height}
        stream = video.add_stream("libx264", FPS, ENCODING, **size)
        for frame in (*frames, None):  # None flushes the encoder.
            video.mux(stream.encode(frame))


def pack(folder: Path, kind: str, paths: Sequence[Path], url: str, num_clips: int) -> None:
    folder /= str(num_clips)
    videos = folder / "videos"
    videos.mkdir(parents=True)
    for path in paths[:num_clips]:
        (videos / path.name).hardlink_to(path)

    tree = read_recipe("videos.yaml") | {"workspace": str(folder / "workspace"), "hold_out": 0}
    if kind == "csv":
        rows = [f'{path.name},"[0, {DURATION_S}]"\n' for path in paths[:num_clips]]
        (videos / "clips.csv").write_text("videoID,timestamp\n" + "".join(rows), encoding="utf-8")
        tree["sources"][0]["path"] = str(videos)
    else:
        tree["sources"] = [{"name": "raw", "kind": kind, "path": str(videos)}]
        tree["clips"] = read_recipe("recipes/starters/videos.yaml")["clips"]
    # The stubs' scores and the server's texts mean nothing, so no rule may save work.
    tree["decide"] = {"rules": []}
    tree["frames"]["min_frames"] = 1
    tree["transitions"]["operator"] |= {"base_url": url, "min_match": 0}
    run_command("pack", write_recipe(folder / "clips.yaml", tree), "--num-cpus", 1)


def read_recipe(name: str) -> dict[str, Any]:
    return yaml.safe_load((PIPELINES / name).read_text(encoding="utf-8"))
