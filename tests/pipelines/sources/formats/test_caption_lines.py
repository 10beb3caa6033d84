"""Text files with one caption per line, and with one caption in several lines."""

import textwrap

import pytest

from nextscale.pipelines.sources.formats.caption_lines import join_tags, may_be_several, split_lines

LONG = (
    "A white rocket stands upright on its launch pad at Cape Canaveral, while steam rises from "
    "its base and four towers of the Air Force surround it under a clear evening sky."
)


@pytest.mark.parametrize(
    "text",
    [
        "cat, tabby, green eyes\nA tabby cat.\nA cat looks past the camera.",
        "A tabby cat.\r\ncat, tabby, green eyes\r\n",
        "a photo of ohwx cat\nohwx cat on a sofa",
        "A cat sleeps on a sofa.\nIts eyes are closed.",
        "A tabby cat\nThe cat of my neighbour",
        "一只橘猫在沙发上睡觉。\n沙发上的猫",
    ],
)
def test_self_contained_lines_may_be_separate_captions(text):
    assert may_be_several(text)
    assert split_lines(text) == tuple(text.strip().splitlines())
    assert join_tags(text) is None


@pytest.mark.parametrize(
    "text",
    [
        *(textwrap.fill(LONG, width) for width in range(30, 121, 6)),
        textwrap.fill(LONG.lower(), 72),
        "A cat sleeps on a sofa.\n\nThe room is dark.",
        "The image shows:\nA cat\nA sofa",
        "A living room.\n- a cat\n- a sofa",
        "Subject: a cat\nStyle: oil on canvas",
        "cat\nsofa\ngreen eyes",
        "cat, tabby,\ngreen eyes, sofa",
        "一只橘猫在沙发上\n睡觉。",
    ],
)
def test_fragments_stay_together_unless_the_source_separates_them(text):
    assert not may_be_several(text)
    assert split_lines(text) == tuple(filter(None, text.splitlines()))


@pytest.mark.parametrize(
    "tags",
    [
        ["coffee", "no_humans"],
        ["green eyes", "long hair", "looking at viewer", "blue sky"],
        ["1girl", ":d", "!?", "series:k-on!", "d.va (overwatch)"],
        ["猫", "オリジナル", "女の子"],
        ["ohwx", "cat, green eyes"],
    ],
)
def test_tags_are_joined_with_commas(tags):
    assert join_tags("\r\n".join(tags)) == ", ".join(tags)


@pytest.mark.parametrize(
    "text",
    [
        *(textwrap.fill(LONG, width) for width in (12, 30, 80)),
        "ohwx cat\nohwx animal",
        "cat, tabby\nanimal, sofa",
        "Cats\nTwo cats sleep.",
        "- cat\n- sofa",
        "一只橘猫在沙发上\n睡觉。",
        ",\n,",
    ],
)
def test_sentences_and_lists_are_not_taken_for_tags(text):
    assert join_tags(text) is None
