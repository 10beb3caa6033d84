"""Random histories of lookalikes, whose copies are also inside conversations, pages and edits.

After each step, the shards show no withdrawn or held-out image, and each other image unless its
sample is named as an uncertain copy. An image's number is a small barcode on one of two templates,
and `BarcodeTokenizer` writes it into the codes, where the scanner finds it.
"""

import json
import random
from dataclasses import dataclass
from itertools import batched
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from tests.lookalikes import draw_pattern, save
from tests.pipelines.histories import media, scanner
from tests.pipelines.histories.scanner import list_current_shards
from tests.pipelines.projects import command, conversation, save_recipe, save_rows, select
from tests.tiers import nightly_except

SIDE = 256
CELL = SIDE // 16
FORMS = (("PNG", 1.0), ("JPEG", 1.0), ("JPEG", 0.75), ("WEBP", 0.9))
FIRST_OUTPUT = 1000  # The outputs of edits have numbers from here on, and templates of their own.
KINDS = {
    "conversation": ("jsonl", {}),
    "web": ("jsonl", {}),
    "pair": ("pairs", {"columns": {"images": ["input", "output"]}}),
}
OPERATIONS = ("add", "recompress", "replace", "delete", "drop", "forget")


def draw(number):
    """Return a template with a barcode. Each bit has a dark and a bright cell, in its order."""
    template = number if number >= FIRST_OUTPUT else number % 2
    pixels = np.array(draw_pattern(template, (SIDE, SIDE)))
    bits = media.to_bits(number)
    cells = np.where(np.stack([bits, 1 - bits]), 230, 25).repeat(CELL, 0).repeat(CELL, 1)
    pixels[: 2 * CELL, : media.BITS * CELL] = cells[..., None]
    return Image.fromarray(pixels)


@dataclass(frozen=True)
class BarcodeTokenizer(media.ContentTokenizer):
    identity = "barcode"

    def encode(self, pixels: torch.Tensor) -> torch.Tensor:
        cells = torch.nn.functional.adaptive_avg_pool2d(pixels, SIDE // CELL).mean(dim=1)
        signs = torch.sign(cells[:, 0, : media.BITS] - cells[:, 1, : media.BITS])
        return signs[:, :, None, None].repeat(1, 1, 4, 4)


def find_numbers(paths):
    markers = (marker for path in paths for marker in scanner.find_in_file(path.read_bytes()))
    return {marker for marker in markers if isinstance(marker, int) and marker < FIRST_OUTPUT}


def read_packs(name):
    """Return the numbers in the training packs, and those in the validation packs."""
    tables = (f"workspace/packs/{name}", f"workspace/packs/{name}-validation")
    return [find_numbers(list_current_shards(table)) for table in tables]


class History:
    """The folder ``pool`` of images, and the table ``documents`` of another modality."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.media = list(KINDS)[seed % len(KINDS)]
        self.numbers = {}  # The number that each file shows, by its path.
        self.forgotten = set()
        self.drops = {}  # The number of each dropped file.
        self.count = 0
        for _ in range(8):
            self.add()
            self.copy("documents")

    def save(self, path, number):
        image_format, scale = self.random.choice(FORMS)
        save(path, draw(number), scale, format=image_format, quality=80)
        self.numbers[path] = number

    def next_number(self):
        self.count += 1
        return self.count

    def choose(self, folder=""):
        withdrawn = self.forgotten | {*self.drops.values()}
        paths = (path for path, number in self.numbers.items() if number not in withdrawn)
        return self.random.choice([path for path in paths if path.startswith(folder)])

    def add(self):
        number = self.next_number()
        self.save(f"pool/{number}.png", number)

    def copy(self, folder):
        number = self.random.choice([*self.numbers.values(), *sorted(self.forgotten) * 4])
        self.save(f"{folder}/{self.next_number()}.png", number)

    def recompress(self):
        for path, number in self.numbers.items():
            self.save(path, number)

    def replace(self):
        self.save(self.choose(), self.next_number())

    def delete(self):
        path = self.choose()
        Path(path).unlink()
        del self.numbers[path]

    def drop(self):
        path = self.choose("pool")
        self.drops[path] = self.numbers[path]

    def forget(self):
        path = self.choose("pool")
        request = ("--where", f"source = 'pool' AND key = '{Path(path).name}'")
        command("forget", "pool.yaml", *request, "--with-copies", "--yes")
        self.forgotten.add(self.numbers[path])
        self.check_forgotten()

    def describe_document(self, name):
        if self.media == "conversation":
            return conversation([name], f"This is {name}.")
        if self.media == "web":
            return {"texts": [f"The page about {name}.", None], "images": [None, name]}
        save(f"documents/output-{name}", draw(FIRST_OUTPUT + int(Path(name).stem)))
        return {"input": name, "output": f"output-{name}", "instruction": "Change it."}

    def write_inputs(self):
        names = [Path(path).name for path in self.numbers if path.startswith("documents")]
        rows = [self.describe_document(name) | {"id": name} for name in names]
        save_rows("documents/rows.jsonl", rows)
        Path("overrides.csv").write_text("".join(f"{Path(key).name},drop\n" for key in self.drops))
        sections = {
            "hold_out": 0.25,
            "max_lost": 1,
            "tokenizer": {"use": f"{__name__}:BarcodeTokenizer"},
            "tokenize": {"operator": {"level": media.LEVEL, "rate": 0}},
            "pack": {"outdated": "remove", "packing": {"tokens_per_pack": 256}},
        }
        save_recipe("pool", overrides="overrides.csv", **sections)
        kind, source = KINDS[self.media]
        save_recipe("documents", kind, source | {"key_column": "id"}, media=self.media, **sections)

    def run(self, *options):
        self.write_inputs()
        for dataset in ("pool", "documents"):
            command("pack", f"{dataset}.yaml", "--yes", *(item + dataset for item in options))
        self.check_forgotten()
        held = """
            SELECT source || '/' || key FROM samples WHERE sample_id IN (
                SELECT sample_id FROM decisions WHERE reason = 'uncertain_copy'
                UNION SELECT sample_id FROM held_out WHERE role = 'uncertain_copy'
            )
        """
        named = set(select(held))
        for dataset, dropped in (("pool", {*self.drops.values()}), ("documents", set())):
            training, validation = read_packs(f"{dataset}-{media.LEVEL}")
            assert training.isdisjoint(validation)
            files = {path: n for path, n in self.numbers.items() if path.startswith(dataset)}
            allowed = {*files.values()} - self.forgotten - dropped
            assert training | validation <= allowed
            needed = {number for path, number in files.items() if path not in named} & allowed
            assert needed <= training | validation

    def check_forgotten(self):
        assert find_numbers(Path("workspace/packs").rglob("*.tar")).isdisjoint(self.forgotten)

    def check_mixture(self):
        names = ("pool", "documents")
        components = [{"name": name, "recipe": f"{name}.yaml", "share": 1} for name in names]
        mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace"}
        Path("mix.yaml").write_text(json.dumps(mixture | {"components": components}))
        command("pack", "mix.yaml", "--yes")
        training, validation = read_packs("mix")
        assert training
        assert training.isdisjoint(validation | self.forgotten)


@pytest.mark.parametrize("seed", nightly_except(range(3), 0))
@pytest.mark.usefixtures("without_summaries")
def test_readers_get_no_withdrawn_image_and_all_others(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    history = History(seed)
    history.run("--tag=first_")
    for names in batched(history.random.sample(OPERATIONS, len(OPERATIONS)), 2, strict=True):
        print(names)
        # A request names a file that the last run has seen, so it comes first.
        for name in sorted(names, key=lambda name: name not in ("forget", "drop")):
            getattr(history, name)()
        for folder in ("pool", "documents"):
            history.copy(folder)
        history.run()
    history.check_mixture()
