"""How many slots of a simulated server the captions of `init images --paper` keep busy.

    python -m benchmarks.asking IMAGES SLOTS MEAN_LATENCY_S [SETTING ...]

The latencies are log-normal: one answer in a hundred takes five times the mean. The recipe's
section `captions` is unchanged, but a cheap score replaces its filters, which would take hours on a
CPU. The run is ended after the last answer, unless there are settings. With
`captions.operator.min_match=null`, it then shows the CPU time per request without the encoder.
"""

import base64
import io
import json
import math
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import yaml
from PIL import Image
from skimage import data

import nextscale
from tests.simulated_server import SimulatedServer

SIGMA = 0.8
WIDTH = 640  # Each photograph is a pixel wider than the one before, so the server can tell them.
PHOTOS = {
    "coffee": "A cup of coffee stands on a red saucer on a wooden table, with a spoon beside it.",
    "chelsea": "A tabby cat with green eyes and long whiskers looks past the camera.",
    "rocket": "A white rocket stands between four towers on its launch pad at dusk.",
    "astronaut": "An astronaut in an orange suit smiles in front of a flag, beside her helmet.",
}
COMMAND = [sys.executable, "-m", "nextscale"]


def write_images(folder: Path, num_images: int) -> None:
    """Write different crops of the photographs, with 640 x 480 pixels."""
    folder.mkdir()
    photos = [Image.fromarray(getattr(data, name)()).resize((800, 600)) for name in PHOTOS]
    for number in range(num_images):
        position, kind = divmod(number, len(photos))
        top, left = divmod(position, 150)
        crop = photos[kind].crop((left, top, left + WIDTH + kind, top + 480))
        crop.save(folder / f"{number}.jpg", quality=90)


def describe(request: dict) -> tuple[int, bytes]:
    content = request["messages"][0]["content"]
    urls = [item["image_url"]["url"] for item in content if "image_url" in item]
    text = "There is nothing to see."
    if urls:
        header = base64.b64decode(urls[0].partition(",")[2][:4000])
        text = list(PHOTOS.values())[Image.open(io.BytesIO(header)).width % len(PHOTOS)]
    choice = {"message": {"content": text}, "finish_reason": "stop"}
    return 200, json.dumps({"choices": [choice], "usage": {"completion_tokens": 150}}).encode()


def write_recipe(folder: Path, url: str) -> Path:
    path = folder / "recipe.yaml"
    nextscale.init("images", folder / "images", path, server=url, paper=True)
    recipe = yaml.safe_load(path.read_text())
    recipe |= {"scores": [{"name": "cheap", "operators": ["colour"]}], "workspace": "workspace"}
    for section in ("duplicates", "decide"):
        del recipe[section]
    path.write_text(yaml.safe_dump(recipe))
    return path


def main(num_images: int, slots: int, mean_s: float, settings: list[str]) -> None:
    rng = random.Random(0)
    with (
        tempfile.TemporaryDirectory() as name,
        SimulatedServer(describe, slots).serving() as server,
    ):
        folder = Path(name)
        write_images(folder / "images", num_images)
        recipe = write_recipe(folder, server.url)
        server.busy_spans_s.clear()
        server.draw_latency_s = lambda: mean_s * rng.lognormvariate(-(SIGMA**2) / 2, SIGMA)

        with subprocess.Popen([*COMMAND, "curate", recipe, *settings], cwd=folder) as run:
            while run.poll() is None and (settings or len(server.busy_spans_s) < num_images):
                time.sleep(0.2)
            num_timeouts = server.counts["abandoned"]
            run.terminate()

        # The steady state is the second half of the requests.
        starts_s = sorted(start_s for start_s, _ in server.busy_spans_s)
        steady = server.mean_busy_slots(starts_s[len(starts_s) // 2], starts_s[-1])
        overall = server.mean_busy_slots(starts_s[0], starts_s[-1])
        print(
            f"{steady:.1f} of {slots} slots busy, and {overall:.1f} including the start, in "
            f"{math.ceil(starts_s[-1] - starts_s[0])} s. {num_timeouts} timeouts, at most "
            f"{server.most_open} open requests, and the longest took {server.longest_s:.0f} s"
        )
        if settings:
            sql = "SELECT sum(cpu_s) AS cpu_s FROM runs WHERE \"table\" LIKE 'captions/%'"
            [cpu_s] = nextscale.open(recipe).sql(sql)["cpu_s"]
            print(f"{1000 * cpu_s / num_images:.1f} CPU ms per request")


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), sys.argv[4:])
