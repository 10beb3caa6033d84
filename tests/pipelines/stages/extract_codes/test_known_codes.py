"""An unchanged image keeps its codes when its text changes, and only then."""

import shutil
from pathlib import Path
from unittest import mock

import pytest

from nextscale.pipelines.engine import sizing
from tests.pipelines.mix_audit import project
from tests.pipelines.projects import command, save_image, save_recipe


@pytest.fixture
def encoded(tmp_path, monkeypatch):
    """The number of images in each batch that the tokenizer encodes."""
    monkeypatch.chdir(tmp_path)
    for number in range(4):
        save_image(f"photos/{number}.png", number, caption=f"Pattern {number}.")
    return project.count_encoded(monkeypatch)


def pack(*overrides):
    """Return the bytes of the shards."""
    command("pack", "photos.yaml", "pack.outdated=rebuild", "--yes", *overrides)
    command("workspace", "gc", "photos.yaml", "--days", "0")
    record = Path("workspace/packs/photos-64/_table.json").read_text()
    shards = sorted(Path("workspace/packs/photos-64").rglob("*.tar"))
    return [path.read_bytes() for path in shards if path.parent.name in record]


@pytest.mark.integration
@pytest.mark.parametrize(("stores_pixels", "noise_variants"), [(False, 1), (True, 2)])
def test_only_changed_pixels_are_encoded_again(encoded, stores_pixels, noise_variants):
    documents = {"level": 64, "store_pixels": stores_pixels}
    sections = {"tokenize": {"noise_variants": noise_variants}, "pack": {"repeats": noise_variants}}
    save_recipe("photos", documents=documents, tokenizer=project.TOKENIZER, **sections)
    first = pack()
    assert sum(encoded) == 4

    for number in range(4):
        Path(f"photos/{number}.txt").write_text(f"Other words for pattern {number}.")
    save_image("photos/0.png", 9)
    encoded.clear()
    second = pack()
    assert sum(encoded) == 1

    shutil.rmtree("workspace")
    assert first != second == pack()

    encoded.clear()
    pack("documents.jpeg_quality=60")
    assert sum(encoded) == 4


@pytest.mark.integration
def test_new_captions_need_no_gpu_even_after_gc(encoded):
    save_recipe(
        "photos", documents={"level": 64}, tokenizer=project.TOKENIZER, tokenize={}, pack={}
    )
    pack()
    Path("photos/1.txt").write_text("Other words.")
    command("curate", "photos.yaml", "--yes")
    command("workspace", "gc", "photos.yaml", "--days", "0")
    encoded.clear()

    with mock.patch.object(sizing, "default_gpus", return_value=0.0) as choose_gpus:
        pack()
        assert not choose_gpus.called
        assert not encoded
        assert not list(Path("workspace/documents").glob("*/_versions/*"))
        save_image("photos/0.png", 9)
        pack()
        assert choose_gpus.called
