"""Types of edits as datasets name them."""

import json

import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.edits.edit_types import EditTypes, classify_edits, find_type

NAMES = {
    ("add", "Local"): [
        "addition",
        "laion_add_part0_edit",
        "添加主体",
        "Add a new object to the scene",
    ],
    ("remove", "Local"): ["removal", "remove_part5", "Remove an existing object"],
    ("replace", "Local"): ["swap", "Replace one object category with another"],
    ("attribute", "Local"): [
        "attribute_modification",
        "Change an object's attribute (e.g., color/material)",
        "Color",
    ],
    ("background", "Global"): ["env", "background_change"],
    ("tone", "Global"): ["tone_transfer", "Add film grain or vintage filter"],
    ("style", "Style"): ["style", "Strong artistic style transfer (e.g., Van Gogh/anime/etc.)"],
    ("view", "View"): ["Zoom in", "相机移动", "Outpainting (extend canvas beyond boundaries)"],
    ("text", "Text"): ["text_change"],
    ("other", "other"): ["ps_human", ""],
    (None, None): [None, 3],
}


@pytest.mark.parametrize("expected", NAMES)
def test_the_names_that_datasets_use_map_to_a_type_and_a_category(expected):
    assert {name: find_type(name) for name in NAMES[expected]} == dict.fromkeys(
        NAMES[expected], expected
    )


def test_instructions_reveal_edits_of_the_whole_image():
    categories = {
        "Zoom out a little.": "View",
        "Move the camera to the left.": "View",
        "Turn it into an oil painting.": "Style",
        "Make the photo brighter.": "Global",
        # These local edits only contain words that resemble edits of the whole image.
        "Add a camera next to the traffic light.": "Local",
        "Remove the painting.": "Local",
        "Change her hair style.": "Local",
        "Remove the rear view mirror.": "Local",
    }
    batch = pa.table({"metadata": pa.nulls(len(categories)), "caption": list(categories)})
    assert [category for _, category in classify_edits(batch)] == list(categories.values())


@pytest.mark.parametrize(
    ("instruction", "expected"),
    [
        ("Add a cup of coffee.", "add"),
        ("let there be a dog standing nearby", "add"),
        ("Could you please get rid of the boats?", "remove"),
        ("删除左边的树", "remove"),
        ("Turn the juice into soda.", "replace"),
        ("Change the color of the door to a dark red.", "attribute"),
        ("Make the woman smile.", "motion"),
        ("Have the sign say OPEN.", "text"),
        ("Make it winter.", "tone"),
        ("Make it better.", None),
        ("A photograph of a harbour.", None),
    ],
)
def test_an_instruction_gives_its_type_if_the_source_has_none(instruction, expected):
    [(type_, _)] = classify_edits(pa.table({"metadata": pa.nulls(1), "caption": [instruction]}))
    assert type_ == expected


def test_the_type_and_the_given_score_are_read_from_the_metadata():
    # The type "swap" means "replace", and takes precedence over the instruction "Zoom in."
    metadata = [json.dumps({"edit_type": "swap", "given_score": 0.5}), None]
    batch = pa.table(
        {"metadata": metadata, "caption": ["Zoom in.", None], "error": pa.nulls(2, ERROR_TYPE)}
    )
    table = EditTypes()(batch)
    assert table.select(EditTypes.writes.names).to_pylist() == [
        {"edit_type": "replace", "edit_category": "Local", "given_score": 0.5},
        {"edit_type": None, "edit_category": None, "given_score": None},
    ]
    assert EditTypes()(batch.slice(0, 0)).schema == table.schema
