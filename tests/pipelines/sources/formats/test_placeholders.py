"""Captions and instructions with the placeholders of other tools."""

import json

import pytest

from nextscale.pipelines.sources.formats.metadata import texts_of
from nextscale.pipelines.sources.formats.placeholders import replace_placeholders
from nextscale.pipelines.sources.source import Source


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("<__dj__video> a family talks <|__dj__eoc|>", "a family talks"),
        ("<__dj__image> marks on a wall <|__dj__eoc|>", "marks on a wall"),
        ('<image>A sign with "Stop"<|im_end|>', 'A sign with "Stop"'),
        ("<image>Two cats.<|endofchunk|><image>A sink.<|endofchunk|>", "Two cats. A sink."),
        ("</s><s>A cat.</s><pad><pad>", "A cat."),
        ("a cat <image>", "a cat"),
        ("A cat.<image> It sleeps.", "A cat. It sleeps."),
        ("<|vision_start|><|video_pad|><|vision_end|>A wave.", "A wave."),
        ("Picture 1: <img>a.jpg</img>\nA cat.", "A cat."),
        ("Image-1: <image>\nImage-2: <image>\nMerge them.", "Merge them."),
        ("<img><|image_1|></img> remove the hat", "remove the hat"),
        ("<image>\nmark the door in red", "mark the door in red"),
        ("<image> <image> merge them", "merge them"),
        ("Hang <img><|image_2|></img> into <img><|image_1|></img>.", "Hang image 2 into image 1."),
        ("<image_0> hugs <image_1>", "image 1 hugs image 2"),
        ("Put <image> on <image>", "Put image 1 on image 2"),
        ("The man in <image> is a king.", "The man in the image is a king."),
        ("Remove the dog from <image>", "Remove the dog from the image"),
        ("Blur the <image>.", "Blur the image."),
    ],
)
def test_placeholders_become_words_or_are_removed(given, expected):
    assert replace_placeholders(given) == expected


@pytest.mark.parametrize(
    "text",
    [
        "a photo of <sks> dog, <s0><s1>, >_<, <|>_<|>",
        "A slide about the <video> element and `<image>`.",
        'A shirt that reads "<|endoftext|>".',
        "A cup <|box_start|>(1,2),(3,4)<|box_end|>",
    ],
)
def test_brackets_that_are_not_placeholders_are_kept(text):
    assert replace_placeholders(text) == text


def test_all_captions_of_an_image_are_cleaned(put, workspace, index, jpegs):
    # The second caption is repaired. The third has lost a character, so it is dropped.
    captions = json.dumps(["<image>A cat.", "A cafÃ©.</s>", "A caf\ufffd."]).encode()
    source = Source(name="s", kind="folder", path=put({"a.jpg": jpegs[0], "a.json": captions}))
    [row] = index(workspace, source).to_pylist()
    assert row["caption"] == "A cat."
    choices = [text for text in texts_of(row) if text["weight"]]
    assert [choice["text"] for choice in choices] == ["A cat.", "A café."]
