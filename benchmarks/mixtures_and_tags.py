"""Work that a mixture wastes, and space that a takedown adds to tags.

    python -m benchmarks.mixtures_and_tags [--clips 13] [--tags 20]

The mixture has texts, which limit it, and more clips than its share needs. The clips are a patch
that circles over a background, and have 2 to 5 frames. The tags all have the same 100 texts.
"""

import argparse
import json
import tempfile
from contextlib import chdir
from pathlib import Path
from typing import Any

import av
import numpy as np
from PIL import Image

import nextscale
from benchmarks.small_runs import run_here


def write_recipe(name: str, kind: str, **sections: Any) -> str:
    sources = [{"name": name, "kind": kind, "path": name}]
    tree = {"dataset": name, "workspace": "workspace", "sources": sources, "tokenize": {}}
    Path(f"{name}.yaml").write_text(json.dumps(tree | sections))
    return f"{name}.yaml"


def write_texts(num_texts: int, num_words: int) -> str:
    rng = np.random.default_rng(0)
    texts = (" ".join(map(str, rng.integers(1000, size=num_words))) for _ in range(num_texts))
    rows = (json.dumps({"text": text, "number": number}) for number, text in enumerate(texts))
    Path("texts").mkdir()
    Path("texts/rows.jsonl").write_text("\n".join(rows))
    return write_recipe("texts", "jsonl", media="text", pack={})


def write_clips(num_clips: int) -> str:
    rng = np.random.default_rng(0)
    Path("clips").mkdir()
    rows = ["video,start,end,caption"]
    for number in range(num_clips):
        background, patch = (
            Image.fromarray(rng.integers(256, size=(n, n, 3), dtype=np.uint8)) for n in (3, 6)
        )
        duration_s = 2 + number % 4
        with av.open(f"clips/{number}.mp4", "w") as video:
            stream = video.add_stream("libx264", rate=8, width=128, height=128, pix_fmt="yuv420p")
            for step in range(8 * duration_s):
                frame = background.resize((128, 128), Image.Resampling.BICUBIC)
                place = round(44 + 35 * np.cos(step / 5)), round(44 + 35 * np.sin(step / 5))
                frame.paste(patch.resize((40, 40)), place)
                video.mux(stream.encode(av.VideoFrame.from_image(frame)))
            video.mux(stream.encode())
        rows.append(f"{number}.mp4,0,{duration_s},Clip {number}.")
    Path("clips/spans.csv").write_text("\n".join(rows))
    frames = {"every_s": 1, "max_frames": 5, "flow": {"method": "dis", "short_side": 128}}
    sections = {"documents": {"level": 64}, "tokenizer": "nextscale", "frames": frames}
    scores = [{"name": "files", "operators": ["clarity"]}]
    return write_recipe("clips", "csv", media="video", scores=scores, **sections)


def count_clips(num_clips: int, seed: int) -> tuple[int, int]:
    """Return how many clips a mixture encodes and packs. Its share takes about a sixth of them."""
    components = [
        {"name": "texts", "recipe": write_texts(num_clips, 100), "share": 0.96},
        {"name": "clips", "recipe": write_clips(num_clips), "share": 0.04},
    ]
    mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace", "components": components}
    Path("mix.yaml").write_text(json.dumps(mixture | {"packing": {"seed": 1 + seed}}))
    run_here("pack", "mix.yaml", "--num-cpus", "1")
    with nextscale.connect("workspace") as con:
        [(num_encoded, num_packed)] = con.sql("""
            SELECT count(*), count(*) FILTER (doc_id IN (SELECT doc_id FROM pack_plan))
            FROM tokens WHERE dataset = 'clips' AND error IS NULL
        """).fetchall()
    return num_encoded, num_packed


def measure_shards(num_tags: int) -> int:
    """Return the bytes of all shards after the takedown of one text. Hard links count once."""
    recipe = write_texts(100, 400)
    for number in range(num_tags):
        run_here("pack", recipe, "--tag", f"v{number}", "--num-cpus", "1")
    run_here("forget", recipe, "--where", "(metadata->>'number') = '1'", "--num-cpus", "1")
    files = (path.stat() for path in Path("workspace/packs").rglob("*.tar"))
    return sum({file.st_ino: file.st_size for file in files}.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clips", type=int, default=13, help="The number of clips.")
    parser.add_argument("--seeds", type=int, default=5, help="The number of orders of the clips.")
    parser.add_argument("--tags", type=int, default=20, help="The tags to compare with 2 tags.")
    arguments = parser.parse_args()

    counts = []
    for seed in range(arguments.seeds):
        with tempfile.TemporaryDirectory() as folder, chdir(folder):
            counts.append(count_clips(arguments.clips, seed))
    encoded, packed = np.sum(counts, axis=0)
    print(f"clips encoded for each packed one: {encoded / packed:.2f} {counts}")

    sizes = []
    for num_tags in (2, arguments.tags):
        with tempfile.TemporaryDirectory() as folder, chdir(folder):
            sizes.append(measure_shards(num_tags))
    print(f"shards after a takedown, {arguments.tags} tags against 2: {sizes[1] / sizes[0]:.2f}")


if __name__ == "__main__":
    main()
