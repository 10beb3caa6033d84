"""A setting of a source works for each container, and no column is ignored in silence."""

import json
from pathlib import Path

import numpy as np
import pytest

from tests.pipelines.projects import HASHES, command, save_image, save_recipe, save_rows, select


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        ("windows.*.text", ["One pattern.", "Some colours."]),
        ("windows.1.text", ["Some colours."]),
        ("missing|title", ["A title."]),
    ],
)
def test_a_caption_may_be_nested_in_a_sidecar(column, expected):
    save_image("photos/a.png", 0)
    windows = [{"text": "One pattern."}, {"text": "Some colours."}]
    Path("photos/a.json").write_text(json.dumps({"windows": windows, "title": "A title."}))
    command("curate", save_recipe("photos", source={"caption_column": column}))
    texts = "coalesce(list_transform(variants, lambda v: v.text), [text])"
    assert select(f"SELECT unnest({texts}) FROM captions") == expected


def test_empty_columns_without_a_name_do_not_matter():
    for seed, name in enumerate("ab"):
        save_image(f"photos/{name}.png", seed)
    lines = ["image,,caption,", "a.png,,One pattern.,", ",,,", "b.png,,Red, and blue."]
    Path("photos/table.csv").write_text("\n".join(lines))
    command("curate", save_recipe("photos", "csv"))
    assert select("SELECT caption FROM results WHERE status = 'kept'") == ["One pattern."]
    assert select("SELECT reason FROM results WHERE status <> 'kept'") == ["index:ragged_row"]


def test_init_lists_the_columns_that_it_does_not_use():
    save_image("photos/a.png", 0)
    row = {"image": "a.png", "caption": ["One pattern.", "Some colours."], "crop": [0, 0, 9, 9]}
    save_rows("photos/table.jsonl", [row])
    assert "they become `metadata`: `crop`" in command("init", "images", "photos", "--offline")


@pytest.mark.parametrize("part_files", [1, 2])
def test_given_embeddings_of_different_lengths_are_refused(part_files):
    for number, size in enumerate((4, 8)):
        save_image(f"photos/{number}.png", number)
        row = {"image": f"{number}.png", "caption": "A pattern.", "vector": [1.0] * size}
        save_rows(f"photos/{number}.jsonl", [row])
    scores = [
        HASHES,
        {"name": "given", "operators": [{"use": "image_embedding", "given": "vector"}]},
    ]
    duplicates = {"semantic": {"threshold": 0.9}}
    source = {"part_files": part_files}
    recipe = save_recipe("photos", "jsonl", source, scores=scores, duplicates=duplicates)
    assert "has 8 numbers, but others have 4" in command("curate", recipe, status=2)


def test_arrays_are_refused_beside_a_table_whose_length_is_unknown():
    save_image("photos/a.png", 0)
    Path("photos/table.csv").write_text("image,caption\na.png,One pattern.")
    np.savez("photos/table.npz", vector=np.eye(3))
    scores = [{"name": "given", "operators": [{"use": "image_embedding", "given": "vector"}]}]
    recipe = save_recipe("photos", "csv", scores=scores)
    assert "convert that to Parquet" in command("curate", recipe, status=2)
