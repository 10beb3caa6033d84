"""A source that is only compared with rejects its copies in the other sources."""

import random

import pytest

from tests.pipelines.projects import (
    COPY_RULE,
    HASHES,
    command,
    save_image,
    save_recipe,
    save_rows,
    select,
)

KEPT = "SELECT key FROM results WHERE status = 'kept'"


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_reference_rejects_its_copies_even_if_they_are_better():
    save_image("old/small.png", 1, side=48)
    save_image("old/other.png", 2)
    for name, seed in (("copy", 1), ("fresh", 3)):
        save_image(f"new/{name}.png", seed, side=128, caption="A pattern of colours.")
    sources = [{"name": name, "kind": "folder", "path": name} for name in ("new", "old")]
    sources[1]["reference"] = True
    rules = [{"name": "small", "keep": "width >= 64"}, COPY_RULE]
    scores = [{"name": "first", "operators": ["clarity"]}, HASHES]
    command(
        "curate",
        save_recipe("new", sources=sources, scores=scores, duplicates={}, decide={"rules": rules}),
    )
    assert select("SELECT key, reason FROM results WHERE status = 'rejected'") == [
        ("copy.png", "copy"),
        ("other.png", "reference_source"),
        ("small.png", "reference_source"),
    ]
    assert select(KEPT) == ["fresh.png"]


def test_a_rule_on_the_source_does_not_outrank_a_preference_for_another():
    words = random.Random(0).choices(range(10**6), k=300)
    texts = [" ".join(map(str, words[start : start + 100])) for start in (0, 100, 200)]
    save_rows("old/0.jsonl", [{"id": "a", "text": texts[0]}, {"id": "b", "text": texts[1]}])
    save_rows("new/0.jsonl", [{"id": "same", "text": texts[0]}, {"id": "fresh", "text": texts[2]}])
    sources = [
        {"name": name, "kind": "jsonl", "path": name, "key_column": "id"} for name in ("old", "new")
    ]
    rules = [
        {"name": "copy", "keep": "NOT exact_duplicate"},
        {"name": "old", "keep": "source = 'new'"},
    ]
    duplicates = {"prefer": ["(source = 'old')::INT"]}
    command(
        "curate",
        save_recipe(
            "new", media="text", sources=sources, duplicates=duplicates, decide={"rules": rules}
        ),
    )
    assert select(KEPT) == ["fresh"]
