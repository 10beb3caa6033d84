"""Text files with one caption per line, and with one caption in several lines."""

import textwrap

import pytest

from nextscale.pipelines.sources.formats.caption_lines import split_lines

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
        "A tabby cat\nThe cat of my neighbour",
        "一只橘猫在沙发上睡觉。\n沙发上的猫",
    ],
)
def test_each_line_is_a_caption(text):
    assert split_lines(text, "auto") == tuple(text.strip().splitlines())
    assert split_lines(text, "together") == ()


@pytest.mark.parametrize(
    "text",
    [
        *(textwrap.fill(LONG, width) for width in range(30, 121, 6)),
        textwrap.fill(LONG.lower(), 72),
        "A cat sleeps on a sofa.\n\nThe room is dark.",
        "A cat sleeps on a sofa.\nIts eyes are closed.",
        "The image shows:\nA cat\nA sofa",
        "A living room.\n- a cat\n- a sofa",
        "Subject: a cat\nStyle: oil on canvas",
        "cat\nsofa\ngreen eyes",
        "cat, tabby,\ngreen eyes, sofa",
        "一只橘猫在沙发上\n睡觉。",
    ],
)
def test_fragments_stay_together_unless_the_source_separates_them(text):
    assert split_lines(text, "auto") == ()
    assert split_lines(text, "separate") == tuple(filter(None, text.splitlines()))
