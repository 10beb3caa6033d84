"""Coordinates in pixels only fit the tokens of the documents' own level."""

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import check
from tests.pipelines.projects import save_image, save_recipe, save_rows


def test_tokens_below_the_level_of_the_documents_are_refused():
    levels = {"documents.level": 512, "tokenize.operator.level": 256}
    with pytest.raises(ConfigError, match=r"set documents\.level=256"):
        load_recipe("conversations", levels)
    assert load_recipe("conversations", levels | {"documents.coordinates": "ignore"}).level == 512


@pytest.mark.parametrize("name", ["demo", "edits"])
def test_captions_and_instructions_with_pixels_refuse_them_too(name):
    levels = {"documents.level": 512, "tokenize.operator.level": 256}
    with pytest.raises(ConfigError, match=r"set documents\.level=256"):
        load_recipe(name, levels | {"documents.coordinates": "pixels"})


@pytest.mark.parametrize("place", ["caption", "reasoning", "instruction"])
def test_coordinates_without_a_unit_refuse_them_by_default(place, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_image("data/a.png", 0, 128)
    row = {"image": "a.png", "caption": "A dog", "bbox_2d": [1, 2, 3, 4]}
    sections = {"documents": {"level": 128}, "tokenize": {"operator": {"level": 64}}}
    column = "caption"
    if place == "instruction":
        row["input"] = "a.png"
        columns = {"images": ["input", "image"], "instruction": "caption"}
        sections |= {"media": "pair", "kind": "pairs", "source": {"columns": columns}}
    elif place == "reasoning":
        column = "thought"
        sections["documents"]["reasoning"] = ["{metadata.thought}"]
    recipe = save_recipe("data", **{"kind": "jsonl"} | sections)

    # This notation is in thousandths, and no document contains the field `bbox_2d`.
    save_rows("data/rows.jsonl", [row | {column: "A dog <box>(10,20),(90,100)</box>"}])
    check(load_recipe(recipe))

    save_rows("data/rows.jsonl", [row | {column: 'A dog {"bbox_2d": [10, 20, 90, 100]}'}])
    with pytest.raises(ConfigError, match=r"\[10, 20, 90, 100\] .* set documents\.level=64"):
        check(load_recipe(recipe))
    for fix in ({"documents.level": 64}, {"documents.coordinates": "thousandths"}):
        check(load_recipe(recipe, fix))
