"""The functions for Ray Datasets with texts, clips and captions, including Ray's processes.

Each floor is a plain Ray Data script. It splits the texts into words, decodes the clips, or sends
the images' files to the server.
"""

import base64
import json
import os
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import ray
import simplejpeg

import nextscale
from benchmarks.breadth.measure import Result, draw_text, time_per_row_ms
from benchmarks.breadth.store import serve
from benchmarks.breadth.videos import decode
from benchmarks.process_times import TreeClock
from benchmarks.web_scale import shards
from nextscale.examples.demo.clips import BUNNY, read_packaged_video
from nextscale.infra import cluster

Row = dict[str, Any]
Stage = Callable[[ray.data.Dataset], ray.data.Dataset]


def measure(folder: Path, scale: float) -> Iterator[Result]:
    video = folder / "clip.mp4"
    video.write_bytes(read_packaged_video(BUNNY))
    draw_image = shards.tiny_images()

    def draw_photo(row: int) -> Row:
        rgb = draw_image(20 * row + 1)[0].repeat(6, axis=0).repeat(6, axis=1)
        return {"bytes": simplejpeg.encode_jpeg(rgb, 90)}

    with (
        serve("benchmarks.web_scale.server", "3") as url,
        cluster.session(num_cpus=2),
        TreeClock(os.getpid()) as clock,
    ):
        caption = partial(
            nextscale.recaption_images, engine="openai", base_url=url, model="any", min_match=None
        )
        cases = {
            "`score_texts`": (
                partial(nextscale.score_texts, operators=["language", "minhash"]),
                lambda row: {"words": len(row["text"].split())},
                lambda row: {"text": draw_text(row, 30)},
                10_000,
            ),
            "`score_clips`": (
                partial(nextscale.score_clips, operators=["clarity", "moving_area"]),
                lambda row: {"decoded": not decode([row["path"]])},
                lambda row: {"path": str(video)},
                40,
            ),
            "`recaption_images`": (caption, partial(ask_plainly, url), draw_photo, 1000),
        }
        for name, (stage, plain, draw, num_rows) in cases.items():
            num_rows = max(4, round(scale * num_rows))
            rows = [draw(row) | {"sample_id": f"{row:032x}"} for row in range(2 * num_rows)]
            floor = partial(ray.data.Dataset.map, fn=plain)
            works = (partial(run, item, rows) for item in (stage, floor))
            times = (time_per_row_ms(work, num_rows, clock.read_cpu_s) for work in works)
            yield Result(f"{name}, for a row", "CPU ms", *times)


def run(stage: Stage, rows: list[Row], num_rows: int) -> None:
    stage(ray.data.from_items(rows[:num_rows], override_num_blocks=4)).materialize()


def ask_plainly(url: str, row: Row) -> Row:
    image = {"url": f"data:image/jpeg;base64,{base64.b64encode(row['bytes']).decode()}"}
    message = {"role": "user", "content": [{"type": "image_url", "image_url": image}]}
    body = json.dumps({"model": "any", "messages": [message]}).encode()
    with urllib.request.urlopen(f"{url}/chat/completions", body) as response:
        return {"text": json.load(response)["choices"][0]["message"]["content"]}
