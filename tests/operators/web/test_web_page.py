"""Parsing of web documents."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.web_page import PagePart, content_hash, parse, wanted_images
from tests.operators.web.example_pages import page


def test_parts_keep_their_positions_and_empty_parts_are_dropped() -> None:
    data = page("One.", "a.png", ("Both.", "b.png"), (None, None), " \n", ("", "c.png"))

    # A part has its position, its text and its image. The positions 3 and 4 are empty.
    assert parse(data) == [
        PagePart(0, "One.", None),
        PagePart(1, None, "a.png"),
        PagePart(2, "Both.", "b.png"),
        PagePart(5, None, "c.png"),
    ]


@pytest.mark.parametrize(
    ("data", "type_"),
    [
        (None, "missing_bytes"),
        (b"{", "bad_json"),
        (b"\xff\xfe", "bad_json"),
        (b"[" * 100_000, "bad_json"),
        (b'["texts"]', "bad_document"),
        (b'{"texts": ["a"]}', "bad_document"),
        (b'{"texts": ["a"], "images": [null, null]}', "bad_document"),
        (b'{"texts": [7], "images": [null]}', "bad_document"),
        (b'{"texts": [null], "images": [{"url": "a.png"}]}', "bad_document"),
        (b'{"texts": "ab", "images": [null, null]}', "bad_document"),
        (b'{"texts": ["a\\u0000b"], "images": [null]}', "bad_text"),
        (b'{"texts": ["\\ud800"], "images": [null]}', "bad_text"),
        (b'{"texts": [null], "images": ["\\ud800.png"]}', "bad_text"),
        (b'{"texts": [], "images": []}', "empty"),
        (b'{"texts": [null, " "], "images": ["", null]}', "empty"),
    ],
)
def test_an_invalid_document_raises_an_error_of_the_matching_type(
    data: bytes | None, type_: str
) -> None:
    with pytest.raises(TextError) as raised:
        parse(data)
    assert raised.value.type == type_
    assert "\n" not in str(raised.value)


anything = st.recursive(
    st.none() | st.booleans() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner),
    max_leaves=8,
)


def parsed(data: bytes) -> list[PagePart] | str:
    """The parts, or the type of what is wrong."""
    try:
        return parse(data)
    except TextError as error:
        return error.type


some = st.lists(st.none() | st.sampled_from(["", " ", "a", "b", "\0", "\ud800"]), max_size=5)


@given(anything | some, anything | some)
def test_any_lists_give_either_ordered_parts_or_a_known_error(texts: Any, images: Any) -> None:
    parts = parsed(json.dumps({"texts": texts, "images": images}).encode())

    # `parsed` returns the type of the error as a string if parsing fails.
    if isinstance(parts, str):
        assert parts in ("bad_document", "bad_text", "empty")
        return
    assert parts
    assert [part.place for part in parts] == sorted({part.place for part in parts})
    for part in parts:
        assert part.text in (None, texts[part.place])
        assert part.image in (None, images[part.place])
        assert part.text or part.image

    # Below the limit of 100 images, every distinct image name is read.
    named_images = [(part.place, part.image) for part in parts if part.image]
    to_read = wanted_images(parts, 100)
    assert set(to_read) <= set(named_images)
    assert {name for _, name in to_read} == {name for _, name in named_images}


def test_each_image_name_is_read_once_up_to_the_limit() -> None:
    parts = parse(page("a.png", "b.png", ("text", "a.png"), "c.png", "b.png", "d.png"))
    assert wanted_images(parts, 100) == [(0, "a.png"), (1, "b.png"), (3, "c.png"), (5, "d.png")]
    # The repeated a.png counts towards the limit of four images.
    assert wanted_images(parts, 4) == [(0, "a.png"), (1, "b.png"), (3, "c.png")]
    assert wanted_images(parts, 0) == []


def test_equal_contents_have_equal_hashes() -> None:
    parts = parse(page("One  text.\n", "a.png", "gone.png"))

    # The keys are positions in the page, and the values are hashes of image files.
    hashes = {1: "f00", 2: None}

    # This page differs only in whitespace, and in the name and position of the same image.
    equivalent_parts = parse(page("One text.", " ", "b.png", "gone.png"))
    assert content_hash(parts, hashes) == content_hash(equivalent_parts, {2: "f00"})

    # Another image content or another order changes the hash.
    assert content_hash(parts, hashes) != content_hash(parts, {1: "f01"})
    assert content_hash(parts, hashes) != content_hash(parts[::-1], hashes)
