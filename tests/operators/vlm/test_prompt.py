"""Prompts: given as text, as a file, or by the name of one of ours; and the values in them."""

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.errors import ConfigError
from nextscale.operators.metadata_fields import parse_metadata
from nextscale.operators.vlm.prompt import (
    PROMPTS,
    columns_of,
    fill,
    read_prompt,
    without_variables,
)

SAID = {"title": "The Kiss", "year": 1908, "tags": ["gold", {"of": "oil"}], "none": None, "e": []}


def test_a_prompt_can_be_a_text() -> None:
    assert read_prompt(' Say {caption} as {"text": 1}.\n') == 'Say {caption} as {"text": 1}.'


@pytest.mark.parametrize(
    "text", ["Describe.", "<CAPTION>", "{metadata.title}", "Describe photo.jpg", "描述。"]
)
def test_a_short_text_is_not_taken_for_a_file(text: str) -> None:
    assert read_prompt(text) == text


@pytest.mark.parametrize("name", ["mine.txt", "my prompt.txt", "mine.md", "mine.j2"])
def test_a_prompt_can_be_a_file(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    path.write_text("Beschreibe das Bild kürzer.\n", encoding="utf-8")
    assert read_prompt(str(path)) == "Beschreibe das Bild kürzer."


def test_included_prompts_are_valid() -> None:
    texts = {path.name: read_prompt(path.name) for path in PROMPTS.iterdir()}
    assert {name: columns_of(text) for name, text in texts.items()} == {
        "caption.txt": (),
        "caption_clip.txt": (),
        "describe_clip.txt": (),
        "describe.txt": (),
        "describe_short.txt": (),
        "describe_detailed.txt": (),
        "tags.txt": (),
        "refine.txt": ("caption",),
        "judge_caption.txt": ("caption",),
        "judge_edit.txt": ("caption",),
        "judge_edit_kind.txt": ("caption",),
        "judge_gedit_quality.txt": (),
        "judge_gedit_semantics.txt": ("caption",),
        "judge_imgedit_uge.txt": ("caption",),
        "judge_same_subject.txt": (),
        "judge_subject.txt": ("caption",),
        "world_knowledge.txt": ("caption", "metadata"),
        "text_rich.txt": ("caption", "ocr_text"),
        "instruct_background.txt": (),
        "instruct_motion.txt": (),
        "instruct_style.txt": (),
        "instruct_text.txt": ("ocr_text",),
        "instruct_tone.txt": (),
        "instruct_view.txt": (),
        "transition.txt": ("caption",),
    }

    # With all values given, no variable remains. Only the metadata's JSON has braces.
    row = {"caption": "A kiss.", "metadata": SAID, "ocr_text": "KLIMT"}
    for text in texts.values():
        filled = fill(text, row, 1_000)
        assert not filled.missing
        assert not filled.is_cut
        assert "{" not in filled.text.replace(json.dumps(SAID), "")


@pytest.mark.parametrize(
    ("variable", "shown"),
    [
        ("{caption}", "A kiss."),
        ("{caption|none}", "A kiss."),
        ("{metadata.title}", "The Kiss"),
        ("{metadata.year}", "1908"),
        ("{metadata.tags}", '["gold", {"of": "oil"}]'),
        ("{metadata.tags.1.of}", "oil"),
        ("{metadata.tags.2|no third}", "no third"),
        ("{metadata.title.deeper|}", ""),
        ("{metadata.none|null}", "null"),
        ("{metadata.e|empty}", "empty"),
        ("{metadata.two words|absent}", "absent"),
        ("{topic|no topic}", "no topic"),
        ('{"text": "{key}"}', '{"text": "klimt/kiss.jpg"}'),
    ],
)
def test_variables_are_replaced_by_their_values_or_defaults(variable: str, shown: str) -> None:
    """A dot selects a field or an index of the metadata `SAID`, and a default follows the bar."""
    row = {"caption": " A kiss.\n", "key": "klimt/kiss.jpg", "metadata": SAID, "topic": " "}
    filled = fill(read_prompt(f"<{variable}>"), row, 100)
    assert (filled.text, filled.missing, filled.is_cut) == (f"<{shown}>", (), False)


def test_missing_values_are_reported() -> None:
    filled = fill("{caption} {metadata.author.name} {metadata.title}", {"metadata": SAID}, 100)
    assert filled.missing == ("{caption}", "{metadata.author.name}")
    assert fill("{metadata}", {"metadata": {}}, 100).missing == ("{metadata}",)


def test_long_values_are_cut() -> None:
    """The last argument of `fill` is the maximum number of characters of each value."""
    filled = fill(
        "{caption} / {metadata.x}", {"caption": "a" * 10, "metadata": {"x": "b" * 11}}, 10
    )
    assert filled.text == "a" * 10 + " / " + "b" * 10
    assert filled.is_cut
    assert not fill("{caption}", {"caption": "a" * 10}, 10).is_cut
    huge_metadata = json.dumps({"x": "</facts> " * 120_000})
    filled = fill("{metadata}", {"metadata": parse_metadata(huge_metadata)}, 2_000)
    assert len(filled.text) == 2_000


@pytest.mark.parametrize(
    "text", [None, "", "no JSON", "[" * 100_000, "9" * 5_000, '"\\ud800"', "3"]
)
def test_hostile_metadata_gives_an_encodable_prompt(text: str | None) -> None:
    """The texts include deep nesting, a huge integer and a lone surrogate. None has a title."""
    filled = fill("{metadata|none} {metadata.title|none}", {"metadata": parse_metadata(text)}, 100)
    assert filled.text.endswith(" none")
    filled.text.encode()  # This raises for a lone surrogate.


@given(st.text(), st.text(), st.recursive(st.none() | st.text(), st.lists, max_leaves=5))
def test_values_are_inserted_literally_and_never_expanded(
    caption: str, title: str, other: Any
) -> None:
    row = {"caption": caption, "metadata": {"title": title, "other": other}}
    filled = fill("[{caption|}][{metadata.title|}][{metadata.other|}]", row, 10_000)
    filled.text.encode()  # This raises for a lone surrogate.
    assert "\x00" not in filled.text

    # A value that looks like a variable or a regex backreference is not expanded.
    nested = fill("[{caption|}]", {"caption": "{metadata.title} {caption} \\1 {"}, 100)
    assert nested.text == "[{metadata.title} {caption} \\1 {]"

    # Printable values are only stripped of surrounding whitespace.
    is_plain = caption.isprintable() and title.isprintable() and other is None
    if is_plain:
        assert filled.text == f"[{caption.strip()}][{title.strip()}][]"


def test_variables_can_be_removed_from_a_prompt() -> None:
    assert without_variables("Improve {caption|none}: {metadata.title}!").split() == [
        "Improve",
        ":",
        "!",
    ]


@pytest.mark.parametrize(
    ("prompt", "message"),
    [
        ("missing.txt", "missing.txt does not exist. Included prompts: caption.txt,"),
        ("prompts/missing.md", "prompts/missing.md does not exist"),
        (" \n", "the prompt is empty"),
        ("A {captoin}", "unknown variable {captoin} in the prompt. Use {caption}, {key},"),
        ("A {caption.first}", "unknown variable {caption.first} in the prompt"),
    ],
)
def test_invalid_prompts_are_refused(prompt: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read_prompt(prompt)
    assert message in str(caught.value)
