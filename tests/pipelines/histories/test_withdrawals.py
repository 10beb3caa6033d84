"""After any history, nothing that a trainer reads shows a withdrawn or held-out image."""

import hashlib
import io
import random
from pathlib import Path

import pytest
from PIL import Image, ImageChops

from tests.pipelines.histories import media, scanner
from tests.pipelines.histories.driver import small_limits
from tests.pipelines.histories.inputs import family_of
from tests.pipelines.histories.scanner import list_current_shards
from tests.pipelines.projects import command, save_recipe, save_rows, select
from tests.tiers import nightly_except

FORMS = (("PNG", 64), ("PNG", 128), ("JPEG", 64), ("JPEG", 96), ("WEBP", 160))
PACKS = f"workspace/packs/pool-{media.LEVEL}"
OPERATIONS = ("add", "copy", "copy", "rename", "replace", "delete", "drop", "forget", "block")


class History:
    """A source of images, and the families that people have withdrawn."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.has_table = seed % 2 == 1
        self.families = {}  # The family of each file, by its name.
        self.withdrawn = set()
        self.blocked_hashes = []
        self.drops = []
        self.count = 0
        Path("pool").mkdir()
        for _ in range(10):
            self.add()

    def save(self, name, family):
        image_format, side = self.random.choice(FORMS)
        image = Image.open(io.BytesIO(media.create_image(2 * family)))
        # In aligned cells, a quarter of the hashed frequencies would only have the codec's noise.
        image = ImageChops.offset(image, 2).resize((side, side), Image.Resampling.NEAREST)
        image.save(f"pool/{name}", image_format, quality=95)
        self.families[name] = family

    def create_name(self):
        self.count += 1
        return f"{self.count}.png"

    def choose(self):
        names = [name for name, family in self.families.items() if family not in self.withdrawn]
        return self.random.choice(names)

    def add(self):
        self.save(self.create_name(), self.count)

    def copy(self):
        family = self.random.choice([*self.families.values(), *sorted(self.withdrawn) * 4])
        self.save(self.create_name(), family)

    def rename(self):
        old = self.random.choice([*self.families, *(set(self.drops) & self.families.keys())])
        new = self.create_name()
        Path(f"pool/{old}").rename(f"pool/{new}")
        self.families[new] = self.families.pop(old)

    def replace(self):
        self.count += 1
        self.save(self.choose(), self.count)

    def delete(self):
        name = self.choose()
        Path(f"pool/{name}").unlink()
        del self.families[name]
        self.add()

    def drop(self):
        self.drops.append(self.choose())
        self.withdrawn.add(self.families[self.drops[-1]])

    def forget(self):
        name = self.choose()
        command("forget", "pool.yaml", "--where", f"key = '{name}'", "--with-copies", "--yes")
        self.withdrawn.add(self.families[name])
        self.check_withdrawn({self.families[name]})

    def block(self):
        """List all files of a family. The run that finds them must already remove them."""
        family = self.families[self.choose()]
        for name in (name for name, other in self.families.items() if other == family):
            self.blocked_hashes.append(hashlib.md5(Path("pool", name).read_bytes()).hexdigest())
        self.write_inputs()
        assert "nextscale forget" in command("curate", "pool.yaml", status=2)
        self.check_withdrawn({family})
        command("forget", "pool.yaml", "--where", "blocked IS NOT NULL", "--with-copies", "--yes")
        self.withdrawn.add(family)

    def write_inputs(self):
        if self.has_table:
            save_rows("pool/rows.jsonl", [{"image": name} for name in self.families])
        Path("md5.txt").write_text("\n".join(["0" * 32, *self.blocked_hashes]))
        Path("overrides.csv").write_text("".join(f"{name},drop\n" for name in self.drops))
        save_recipe(
            "pool",
            "jsonl" if self.has_table else "folder",
            {"part_rows": 6},
            media="image",
            blocklist={"md5": "md5.txt"},
            overrides="overrides.csv",
            hold_out=0.25,
            max_lost=1,
            documents={"level": media.LEVEL, "allow_no_text": True},
            tokenizer={"use": f"{media.__name__}:ContentTokenizer"},
            tokenize={"operator": {"level": media.LEVEL, "rate": 0}},
            pack={"outdated": "remove", "packing": {"tokens_per_pack": 64}},
        )

    def run(self):
        self.write_inputs()
        command("pack", "pool.yaml", "--yes")
        command("export", "pool.yaml", "--format", "folder", "--output", "export", "--yes")
        present = set(self.families.values()) - self.withdrawn
        validation = find_families(Path("export/validation").glob("*"))
        assert find_families(list_current_shards(f"{PACKS}-validation")) == validation
        assert validation <= present
        # Every other image stays, and only on its own side of the split.
        assert find_families(Path("export/train").glob("*")) == present - validation
        assert find_families(list_current_shards(PACKS)) == present - validation
        assert set(select("SELECT reason FROM results WHERE status = 'failed'")) <= {
            "blocklist:md5"
        }

    def check_withdrawn(self, families):
        files = [*Path("workspace/packs").rglob("*.tar"), *Path("export").rglob("*")]
        assert find_families(files).isdisjoint(families)


def find_families(paths):
    files = (path.read_bytes() for path in paths if path.is_file())
    markers = (marker for data in files for marker in find_markers(data))
    return {family_of(marker) for marker in markers if isinstance(marker, int)}


def find_markers(data):
    if data[8:12] == b"WEBP":
        return [media.read_image(data)]
    return scanner.find_in_file(data)


@pytest.mark.parametrize("seed", nightly_except(range(12), 1))
def test_no_reader_gets_a_withdrawn_or_held_out_image(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with small_limits():
        history = History(seed)
        history.run()
        for name in history.random.sample(OPERATIONS, len(OPERATIONS)):
            print(name)
            getattr(history, name)()
            history.copy()
            history.run()
