"""Talk and Markdown are removed from generated texts, and nothing else is."""

import pytest

from nextscale.operators.vlm.caption_checks import failed_checks
from nextscale.operators.vlm.cleaning import clean_description

CAT = "A tabby cat looks past the camera."


@pytest.mark.parametrize(
    "form",
    [
        "Here's a description of the image, written for a painter:\n\n{}",
        "Sure! Here is a detailed caption: {}",
        "Certainly. I'll describe what I see. {}",
        "Okay, let's break down this image!\n\n{}",
        "Hier ist eine Beschreibung des Bildes:\n\n{}",
        "以下是图片的描述：\n{}",
        "## Description\n\n{}",
        "**Caption:** {}",
        "**Overview**\n{}\n\n---\n\nI hope this helps!",
        "**{}**",
        '"{}"',
        "What a lovely photo! {} I hope it helps!",
        "Great question! {} Need more details? Just ask!",
        "Hier ist eine Beschreibung: {} (Word count: 7)",
        "<|channel|>analysis<|message|>A cat.<|end|><|channel|>final<|message|>{}",
        "<|channel>thought\nIt is a cat.<channel|>{}",
        "<seed:think>It is a cat.</seed:think>{}",
        "{}\n\nWould you like me to describe any part in more detail?",
        "{} Let me know if you need anything else. 😊",
        "{}\n\nMöchten Sie weitere Einzelheiten?",
        "<think>It is a cat.</think>Of course! {}\n\nIf you'd like, I can write a shorter one.",
    ],
)
def test_talk_around_a_description_is_removed(form):
    assert clean_description(form.format(CAT)) == CAT


def test_markdown_becomes_sentences():
    text = "**Main subject:** A *white* rocket.\n\n* **Light:** A deep blue sky\n2. Four `towers`"
    plain = "Main subject: A white rocket.\n\nLight: A deep blue sky.\nFour towers."
    assert clean_description(text) == plain
    assert failed_checks(plain) == []
    assert clean_description("**A tabby cat**\nIt looks left.") == "A tabby cat\nIt looks left."


@pytest.mark.parametrize(
    "text",
    [
        'A poster reads "Stop. Would you like a coffee?" above a cup.',
        "A sign on a wall reads:\n\nWho goes there?",
        "Here is a dog on a sofa. It sleeps.",
        "Great white sharks circle a boat. OK signs hang on it.",
        "A board shows 2*3*4 = 24, a_b_c and 5 * 6 * 7.",
        "A kitchen has these things:\n\nA stove and a sink.",
        "A caption below the chart says 1999. If you look closely, a fly sits on it.",
        'A meme of a cat with a white caption at the top:\n"I should buy a boat"',
        "The image shows a quiz and its answer buttons:\nParis, Rome, Oslo and Bern.",
        "A sign on a door reads:\nDo you have your keys?\nBelow it hangs a red key ring.",
        "A street at night. Unfortunately, the photo is blurred. A tram passes a cafe.",
        "A chalkboard in a classroom.\n\nThe only text on it is: What is love?",
        "1. FC Köln plays in red shirts.",
        "<ref>a cat</ref><box>(1,2),(3,4)</box> &amp; a dog",
    ],
)
def test_a_description_stays_as_it_is(text):
    assert clean_description(text) == text
    assert "talk" not in failed_checks(text)


@pytest.mark.parametrize(
    "text",
    [
        "I don't see an image in your message. Could you attach it, so that I can help?",
        "I'd be glad to help, but no picture came with your request. Please send it again.",
        "Unfortunately, I'm a text-based model, so pictures are not visible to me.",
        "There is no image attached. Once you upload one, I will write the paragraph.",
        "Would you like me to describe it?",
        f"{CAT} Would you like more? {'Its fur is brown with dark stripes and spots. ' * 10}",
        "| animal | colour |\n|---|---|\n| cat | brown |",
    ],
)
def test_what_cannot_be_cleaned_fails_a_check(text):
    assert {"refusal", "talk", "markup"} & set(failed_checks(clean_description(text)))
