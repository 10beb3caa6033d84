"""The limits of our own trainer keep a sample out of packs, but not out of exports."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageOps

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.tools.export.export import export_dataset
from nextscale.tools.export.formats import WRITERS
from nextscale.tools.forget.forget import Request, forget_samples
from nextscale.tools.reports.explain import explain
from tests.scenes import query

SIZES = {"fits": (96, 80), "small": (40, 30), "tall": (64, 900)}
SMALL = "documents:too_small_for_level"
ELONGATED = "documents:too_elongated"
AMBIGUOUS_BOX = '{"bbox_2d": [1, 2, 20, 25]}'


@pytest.fixture(autouse=True)
def images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    for name, (width, height) in SIZES.items():
        noise = np.random.default_rng(0).integers(0, 255, (height, width, 3), np.uint8)
        Image.fromarray(noise).save(f"data/{name}.png")
        Path(f"data/{name}.txt").write_text(f"The image {name}.")


def make_recipe(source=None, **sections):
    sources = [{"name": "s", "kind": "folder", "path": "data"} | (source or {})]
    tree = {"dataset": "d", "workspace": "workspace", "sources": sources}
    if "media" not in sections:
        tree["scores"] = [{"name": "g", "operators": ["perceptual_hash"]}]
    return build_recipe(tree | {"documents": {"level": 64}} | sections)


def curate_rows(media, rows, **source):
    Path("data/rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    recipe = make_recipe({"kind": "jsonl"} | source, media=media)
    nextscale.run(recipe, "curate")
    return recipe


def read_outcomes(recipe):
    sql = "SELECT status, coalesce(not_packed, reason) FROM results ORDER BY table_row, key"
    return query(recipe, sql)


def export_images(recipe):
    """Export the dataset, and return the names of the images, as recognised by their sizes."""
    export_dataset(recipe, "folder", output="out")
    name_by_size = {size: name for name, size in SIZES.items()}
    names = []
    for path in Path("out").rglob("*.png"):
        with Image.open(path) as image:
            names.append(name_by_size[image.size])
    return sorted(names)


def test_images_of_any_size_are_exported_updated_and_forgotten():
    # The override keeps the small image, which the rule would reject.
    Path("overrides.csv").write_text("small.png,keep")
    rules = [{"name": "narrow", "keep": "width >= 64"}]
    recipe = make_recipe(decide={"rules": rules}, overrides="overrides.csv")
    funnel = nextscale.run(recipe, "curate").funnel

    # All three images are kept, but the small and the tall one get no document.
    assert (funnel["kept"], funnel[f"not packed {SMALL}"], funnel["documents"]) == (3, 1, 1)
    assert read_outcomes(recipe) == [("kept", None), ("kept", SMALL), ("kept", ELONGATED)]
    assert f"packed ({ELONGATED})" in "".join(explain(recipe.storage, "tall.png"))

    # Every format exports all three images.
    assert export_images(recipe) == ["fits", "small", "tall"]
    for format_ in WRITERS:
        export = export_dataset(recipe, format_)
        assert (export.num_examples, export.num_left_out) == (3, 0)

    # An export of resized images needs documents, so it leaves two images out.
    cropped = export_dataset(recipe, images="level", output="cropped")
    assert (cropped.num_examples, cropped.num_left_out) == (1, 2)

    # A corrected caption reaches the export, although the image has no document.
    Path("overrides.csv").write_text("small.png,keep,A corrected caption.")
    nextscale.run(recipe, "curate")
    export_images(recipe)
    assert Path("out/train/small.txt").read_text() == "A corrected caption."

    # `forget` removes an image without a document from all exports.
    assert forget_samples(recipe, Request(where="key = 'tall.png'", verify=True))
    files = [*Path("out").rglob("*.*"), *Path("workspace/exports").rglob("*.*")]
    assert not [path for path in files if b"image tall" in path.read_bytes()]
    nextscale.run(recipe, "curate")
    assert export_images(recipe) == ["fits", "small"]


def test_a_dataset_without_any_document_is_split_and_exported():
    # None of the three images is large enough for level 256.
    recipe = make_recipe(documents={"level": 256}, hold_out=0.4, hold_out_by="key")
    nextscale.run(recipe, "curate")
    held_out = query(recipe, "SELECT key FROM held_out JOIN samples USING (sample_id)")
    assert 0 < len(held_out) < 3
    assert export_images(recipe) == ["fits", "small", "tall"]
    assert {(path.name,) for path in Path("out/validation").glob("*.png")} == set(held_out)

    # Resized images come from documents, so they cannot be exported.
    with pytest.raises(ConfigError, match="remove --images level"):
        export_dataset(recipe, images="level")


def test_edits_with_a_small_input_are_exported():
    rows = [{"before": "small.png", "after": "fits.png", "text": "Enlarge it."}]
    columns = {"images": ["before", "after"], "instruction": "text"}
    recipe = curate_rows("pair", rows, kind="pairs", columns=columns)
    assert read_outcomes(recipe) == [("kept", SMALL)]
    assert export_images(recipe) == ["fits", "small"]


def test_pages_are_exported_with_the_images_that_their_documents_lack():
    rows = [
        {"texts": ["Three.", None, None, None], "images": [None, *(f"{n}.png" for n in SIZES)]},
        {"texts": ["One.", None], "images": [None, "small.png"]},
    ]
    recipe = curate_rows("web", rows)
    assert read_outcomes(recipe) == [("kept", None), ("kept", SMALL)]
    # The first page's document keeps only fits.png, and the second page has no document.
    assert query(recipe, "SELECT unnest(segments).kind FROM documents") == [("text",), ("image",)]
    # The export has all three images of the first page, and the small one of the second.
    assert export_images(recipe) == ["fits", "small", "small", "tall"]


def test_conversations_beyond_our_limits_are_exported_unless_they_are_invalid():
    def conversation(name, answer, role="gpt"):
        messages = [{"from": "human", "value": "<image>Where?"}, {"from": role, "value": answer}]
        return {"image": f"{name}.png", "conversations": messages}

    rows = [
        conversation("small", "Here."),
        conversation("tall", "There."),
        conversation("fits", AMBIGUOUS_BOX),
        # This conversation is invalid, because both messages come from the user.
        conversation("small", "Hello?", role="human"),
    ]
    recipe = curate_rows("conversation", rows)
    assert read_outcomes(recipe) == [
        ("kept", SMALL),
        ("kept", ELONGATED),
        ("kept", "documents:coordinates_unclear"),
        ("failed", "documents:no_response"),
    ]
    assert export_images(recipe) == ["fits", "small", "tall"]
    # The ambiguous box is exported unchanged.
    assert json.dumps(AMBIGUOUS_BOX) in Path("out/train.jsonl").read_text()


def test_an_image_whose_box_lies_in_a_cropped_bar_is_not_exported(photos):
    with Image.open(photos / "china.jpg") as photo:
        # Add black bars of 100 pixels at the top and the bottom. The box is in the top bar.
        ImageOps.expand(photo, (0, 100)).save("data/bars.png")
    Path("data/bars.txt").write_text("A black area is at <box>[10, 10, 900, 50]</box>.")
    recipe = make_recipe(probe={"crop_bars": True})
    nextscale.run(recipe, "curate")
    # Results are sorted by key, so bars.png is first. Only the fixture's images are exported.
    assert read_outcomes(recipe)[0] == ("rejected", "documents:coordinates_lost")
    assert export_images(recipe) == ["fits", "small", "tall"]


def test_a_document_that_fails_to_tokenize_is_exported(curated, write_tokens):
    before = export_dataset(curated)
    # This fixture marks one document as failed.
    write_tokens(curated)
    assert ("kept", "tokenize:text_too_long") in read_outcomes(curated)
    assert export_dataset(curated) == before


def test_a_document_that_is_longer_than_a_pack_has_a_reason():
    # Only the first text fits into a pack of 128 tokens, and a chat is not cut.
    rows = [{"text": "A short text."}, {"prompt": "Why?", "response": "A much longer text. " * 100}]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    recipe = make_recipe(
        {"kind": "jsonl", "path": "rows.jsonl"},
        media="text",
        documents={},
        tokenize={},
        pack={"packing": {"tokens_per_pack": 128}},
    )
    funnel = nextscale.run(recipe).funnel
    assert read_outcomes(recipe) == [("kept", None), ("kept", "pack:over_token_cap")]
    assert funnel[f"packs {recipe.tokens_name} lack over_token_cap"] == 1
