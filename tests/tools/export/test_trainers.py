"""The loaders of trainers on PyPI return the images and texts of an export.

They run in another process with their own packages, which may conflict with ours.
"""

import itertools
import json
import pickle
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image

from nextscale.tools.commands.cli import main
from tests.processes import run_code

pytestmark = pytest.mark.integration

SCRIPT = """
import numpy, pickle, sys
assert {module!r} not in sys.modules
sys.path.insert(0, "packages")
{program}
with open("result", "wb") as file:
    pickle.dump(result, file)
"""
OPEN_CLIP = """
from types import SimpleNamespace
from open_clip_train.data import get_wds_dataset
from open_clip_train.params import parse_args

settings = parse_args(["--train-data", sys.argv[1], "--batch-size", "1", "--workers", "0"])
settings.world_size = 1
traits = SimpleNamespace(naflex_text_in_token_budget=False, variable_text=False)
options = {"tokenizer": lambda text: [text], "model_traits": traits}
batches = get_wds_dataset(settings, numpy.array, is_train=True, **options).dataloader
result = [(batch["text"][0], batch["image"][0].numpy()) for batch in batches]
"""
TRL = """
from datasets import load_dataset
from transformers import AutoProcessor
from trl.trainer.sft_trainer import DataCollatorForVisionLanguageModeling

options = dict.fromkeys(["do_image_splitting", "do_resize", "do_rescale", "do_normalize"], False)
processor = AutoProcessor.from_pretrained(sys.argv[2], image_seq_len=1, **options)
rows = load_dataset(sys.argv[1], split="train", cache_dir="cache")
batch = DataCollatorForVisionLanguageModeling(processor)(list(rows))
pixels = batch["pixel_values"].permute(0, 1, 3, 4, 2).numpy()
result = list(zip(processor.batch_decode(batch["input_ids"]), pixels))
"""


def load(package, program, *arguments):
    """Install a package in the current folder, run a program, and return its ``result``."""
    install = ["uv", "pip", "install", "--quiet", "--no-deps", "--target", "packages"]
    subprocess.run([sys.executable, "-m", *install, package], check=True)
    run_code(SCRIPT.format(module=package.partition("==")[0], program=program), *arguments)
    return pickle.loads(Path("result").read_bytes())


@pytest.fixture
def pictures(tmp_path, monkeypatch, photos):
    """Writes four different images of two formats, and returns their pixels by name."""
    monkeypatch.chdir(tmp_path)
    Path("source").mkdir()
    pixels = {}
    for turns, name in enumerate(["a.jpg", "b.png", "c.jpg", "d.png"]):
        with Image.open(photos / "astronaut.png") as photo:
            photo.convert("RGB").rotate(90 * turns).save(f"source/{name}")
        with Image.open(f"source/{name}") as image:
            pixels[name] = np.array(image)
    return pixels


def export(format_, media, **source):
    recipe = {
        "media": media,
        "dataset": "mine",
        "workspace": "workspace",
        "sources": [{"name": "mine", "path": "source", **source}],
        "decide": {"rules": []},
        "documents": {"level": 64},
    }
    if media == "image":
        recipe["scores"] = []  # The default scores would load models.
    Path("mine.yaml").write_text(yaml.safe_dump(recipe))
    assert main(["curate", "mine.yaml"]) == 0
    assert main(["export", "mine.yaml", "--format", format_]) == 0
    return f"workspace/exports/mine-{format_}"


def test_an_epoch_of_open_clip_has_each_image_with_its_caption(pictures):
    """Its training loader needs webdataset below 1.0, and counts samples with `sizes.json`."""
    for name in pictures:
        Path("source", name).with_suffix(".txt").write_text(f"An astronaut, called {name}")
    folder = export("webdataset", "image", kind="folder", part_rows=2)
    # The helper installs this version, and runs the program `OPEN_CLIP` on the two shards.
    samples = load("webdataset==0.2.86", OPEN_CLIP, f"{folder}/data/{{000000..000001}}.tar")
    assert sorted(text for text, _ in samples) == [f"An astronaut, called {n}" for n in pictures]
    for text, pixels in samples:
        # The last word of a caption is the name of its image.
        assert np.array_equal(pixels, pictures[text.split()[-1]])


@pytest.mark.nightly
def test_trl_shows_each_image_at_its_place_in_a_conversation(pictures, smolvlm):
    # Each conversation has its texts and its images. The first `<image>` is only quoted text.
    conversations = [
        (["Which tag is it?", "The `<image>` tag."], []),
        (["<image>Who is this?", "Eileen."], ["a.jpg"]),
        (["Turn<image>", "<image>", "And<image>too", "No."], ["d.png", "b.png", "c.jpg"]),
    ]
    with open("source/rows.jsonl", "w") as file:
        for texts, names in conversations:
            turns = zip(itertools.cycle(["user", "assistant"]), texts)
            messages = [{"role": role, "content": text} for role, text in turns]
            print(json.dumps({"messages": messages, "images": names}), file=file)

    # The helper installs TRL, and returns the text and the pixels that its collator produces.
    samples = load("trl==1.20.0", TRL, export("parquet", "conversation", kind="jsonl"), smolvlm)
    # The keys omit the spaces and the other special tokens of the model's template.
    images = {re.sub(r"\s|<(?!image>).*?>", "", text): pixels for text, pixels in samples}
    assert len(samples) == len(conversations)
    for texts, names in conversations:
        # Build the key that TRL should produce. The export escapes the quoted tag.
        escaped = (text.replace("`<image>`", "`&lt;image&gt;`") for text in texts)
        turns = zip(itertools.cycle(["User:", "Assistant:"]), escaped)
        pixels = images["".join(role + text for role, text in turns).replace(" ", "")]
        # The batch is padded, so it may have more images than the conversation.
        for name, loaded_image in zip(names, pixels, strict=False):
            assert np.array_equal(loaded_image, pictures[name])
