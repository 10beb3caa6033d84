"""A new sample is rejected if it is a copy of any sample of a reference source."""

import json
from pathlib import Path

import pytest

from tests.pipelines.projects import HASHES, command, save_image, save_recipe, save_rows, select


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def curate(kind, **sections):
    """Curate the folder `new` with the reference `old`, and return the reasons by key."""
    recipe = save_recipe("new", kind, **sections)
    tree = json.loads(Path(recipe).read_text())
    tree["sources"].append({"name": "old", "kind": kind, "path": "old", "reference": True})
    Path(recipe).write_text(json.dumps(tree))
    command("curate", recipe)
    return dict(select("SELECT key, reason FROM results WHERE source = 'new'"))


@pytest.mark.parametrize("first", [0, 1])
def test_a_copy_of_the_second_of_two_similar_references_is_rejected(first):
    # Only neighbours are similar: their cosine is 0.94, and that of the next but one 0.77.
    vectors = {"old/a": [1, 0], "old/b": [0.94, 0.342], "new/c": [0.766, 0.643], "new/d": [0, -1]}
    for seed, (name, vector) in enumerate(vectors.items()):
        save_image(f"{name}.png", seed, side=128 if seed == first else 64)
        row = {"image": f"{name[-1]}.png", "caption": "A pattern.", "vector": vector}
        save_rows(f"{name}.jsonl", [row])
    given = {"name": "given", "operators": [{"use": "image_embedding", "given": "vector"}]}
    reasons = curate(
        "jsonl",
        scores=[HASHES, given],
        duplicates={"semantic": {"threshold": 0.9}},
        decide={"rules": [{"name": "copy", "keep": "NOT semantic_duplicate"}]},
    )
    assert reasons == {"c.png": "copy", "d.png": None}


def test_references_are_compared_despite_gates_and_garbled_captions():
    save_image("old/small.png", 0, side=64, caption="A pattern.")
    save_image("old/garbled.png", 1, side=128, caption="A caf\ufffd.")
    save_image("old/broken.png", 3, side=128)
    Path("old/broken.json").write_text("{oops")
    for seed in range(4):
        save_image(f"new/{seed}.png", seed, side=128, caption="A pattern.")
    rules = [
        {"name": "small", "keep": "width > 100"},
        {"name": "copy", "keep": "NOT perceptual_duplicate"},
    ]
    reasons = curate(
        "folder",
        scores=[{"name": "first", "operators": ["clarity"]}, HASHES | {"gate": "rules"}],
        duplicates={"gate": "width > 100"},
        decide={"rules": rules},
    )
    assert reasons == {"0.png": "copy", "1.png": "copy", "2.png": None, "3.png": "copy"}
