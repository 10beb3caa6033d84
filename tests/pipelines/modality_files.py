"""Add a file of each modality to the folder ``data``, and write a recipe for it."""

import json
from pathlib import Path

import numpy as np
import yaml
from PIL import Image

import nextscale
from nextscale.infra.schema import digest
from tests.clips import write_images
from tests.small_tokenizer import write_small_tokenizer

PAIRS = {"kind": "pairs", "columns": {"images": ["a", "b"], "group": "g", "turn": "t"}}
VIDEO = {
    "clips": {"shots": {}},
    "frames": {"min_frames": 1, "max_frames": 1, "flow": {"method": "dis", "short_side": 128}},
    "transitions": {"operator": {"engine": "none"}},
}
NEAR_TEXT = {"duplicates": {"near_text": {}}, "documents": {}}


def draw(name):
    cells = np.random.default_rng([*name.encode()]).integers(0, 255, (6, 6, 3), np.uint8)
    return Image.fromarray(cells).resize((256, 256), Image.Resampling.BICUBIC)


def image(name):
    draw(name).save(f"data/{name}.png")
    return f"{name}.png"


def write_rows(name, *rows):
    Path(f"data/{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def add_image(name, _):
    Path(f"data/{image(name)}").with_suffix(".txt").write_text(f"The image {name}.")


def add_video(name, _):
    """Write a pan of 2.4 s."""
    scene = np.asarray(draw(name))
    frames = [np.roll(scene, shift, axis=1) for shift in range(60)]
    write_images(Path(f"data/{name}.mp4"), frames)


def add_text(name, _):
    write_rows(name, *({"text": f"Text {n} is {digest(name, str(n))}."} for n in range(2)))


def add_page(name, _):
    write_rows(name, {"texts": [f"The page {name}.", None], "images": [None, image(name)]})


def add_conversation(name, _):
    turns = [{"role": "user", "content": "<image>What?"}, {"role": "assistant", "content": name}]
    write_rows(name, {"messages": turns, "images": [image(name)]})


def add_edits(name, _):
    files = [image(f"{name}{turn}") for turn in range(3)]
    turns = ({"a": files[t], "b": files[t + 1], "g": name, "t": t} for t in range(2))
    write_rows(name, *(turn | {"instruction": f"Turn {turn['t']} of {name}."} for turn in turns))


MODALITIES = {  # Each has a function that adds a file, a source, an operator, and other sections.
    "image": (add_image, {"kind": "folder"}, "perceptual_hash", {"duplicates": {}}),
    "video": (add_video, {"kind": "folder"}, "clarity", VIDEO),
    "text": (add_text, {"kind": "jsonl"}, "minhash", NEAR_TEXT),
    "web": (add_page, {"kind": "jsonl"}, "web_images", {}),
    "conversation": (add_conversation, {"kind": "jsonl"}, "web_images", {}),
    "pair": (add_edits, PAIRS, "clarity", {}),
}


def write_recipe(modality, **changes):
    _, source, operator, sections = MODALITIES[modality]
    tree = {
        "media": modality,
        "dataset": "d",
        "workspace": "workspace",
        "sources": [{"name": "s", "path": "data", "part_files": 2, "part_rows": 2} | source],
        "scores": [{"name": "first", "operators": [operator]}],
        "documents": {"level": 256},
        "tokenize": {},
        "pack": {"packing": {"tokens_per_pack": 8192}},
    }
    if modality != "text":
        write_small_tokenizer(Path("small.safetensors"))
        tree["tokenizer"] = {"use": "nextscale", "weights": "small.safetensors"}
    tree |= sections | changes
    if modality == "text":
        del tree["documents"]
    Path("d.yaml").write_text(yaml.safe_dump(tree))
    return nextscale.load_recipe("d.yaml")
