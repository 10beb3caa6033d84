"""The checks of a caption's text."""

import time

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm.caption_checks import check_language, failed_checks
from nextscale.operators.vlm.cleaning import clean_answer
from nextscale.operators.vlm.prompt import read_prompt

GOOD = "A red motorcycle stands in a garage, in front of shelves full of boxes."


@pytest.mark.parametrize(
    "text",
    [
        GOOD,
        "Sorry-looking tulips droop in a vase.",
        "I ❤ NY is written on a white mug.",
        "一只橘猫坐在窗台上，望着外面的雨和街上的行人。",
        'A sign says "5 < 6 & 7 > 3".',
        "The cat sat on the mat, the dog sat on the rug, and the bird sat on the branch above.",
        "A window shows the file cat.jpg in a folder.",
        "Dots lead on ..... to the end of the menu.",
    ],
)
def test_good_captions_pass_all_checks(text: str) -> None:
    assert failed_checks(text) == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", ["empty"]),
        (" \n\t", ["empty"]),
        ("A cat.", ["too_short"]),
        ("word " * 900, ["too_long", "repeated"]),
        ("I'm sorry, but I can't help with that.", ["refusal"]),
        ("I’m unable to identify people in pictures.", ["refusal"]),
        ("As an AI language model I see no picture.", ["refusal"]),
        ("Es tut mir leid, dabei kann ich nicht helfen.", ["refusal"]),
        ("Lo siento, no puedo describir a esta persona.", ["refusal"]),
        ("抱歉，我无法帮助您描述这张图片中的人物。", ["refusal"]),
        ("申し訳ありませんが、その画像は説明できません。", ["refusal"]),
        ("a cat on a mat and " * 6, ["repeated"]),
        ("A wall of " + "h" * 20, ["repeated"]),
        ("<p>A cat on a mat.</p>", ["markup"]),
        ("```\nA cat on a mat.\n```", ["markup"]),
        ("# A cat\nIt sits on a mat.", ["markup"]),
        ("A cat\x00 on a mat.", ["markup"]),
        ("IMG_20240817_113052.JPG", ["file_name"]),
        ("Screenshot 2024-08-17 at 11.30.png", ["file_name"]),
        ("https://example.org/cat", ["file_name"]),
        ("Our+cat+at+the+caf%C3%A9", ["encoded"]),
        ("DSC_0042+%28edited%29", ["encoded"]),
        ("OLYMPUS DIGITAL CAMERA", ["camera"]),
        ("DSC_0042 (edited)", ["camera"]),
        ("A black digital camera", []),
        ("Salt+pepper on a table, 50%OFF", []),
    ],
)
def test_defects_are_named(text: str, expected: list[str]) -> None:
    assert failed_checks(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        *("橘猫在沙发上睡觉", "猫", "ソファで眠る猫", "소파 위의 고양이", "ohwx cat", "a red fox"),
        *("1girl, <o>_<o>, :<, >_<, smile", "a photo of <sks> dog", "<s0><s1>, <lora:cat:0.8>"),
        *("Sorry, We're Closed", "I'm sorry, written on a card", "I can't help falling in love"),
        "# 1 fan at a football match",
    ],
)
def test_short_or_unusual_given_captions_pass(text: str) -> None:
    assert failed_checks(text, is_given=True) == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("...", "too_short"),
        ("IMG_2024.JPG", "file_name"),
        ("OLYMPUS DIGITAL CAMERA", "camera"),
        ("Our+cat", "encoded"),
        ("A <b>cat</b>", "markup"),
        ("A cat<br>on a mat", "markup"),
        ('<img src="cat.jpg"> cat', "markup"),
        ("I'm sorry, but I can't help with that.", "refusal"),
        ("I’m unable to identify people in pictures.", "refusal"),
        ("As an AI language model I see no picture.", "refusal"),
    ],
)
def test_junk_among_given_captions_is_named(text: str, expected: str) -> None:
    assert failed_checks(text, is_given=True) == [expected]


def test_short_answers_in_dense_scripts_pass() -> None:
    """Chinese and Korean characters count twice towards the default minimum of 12."""
    assert failed_checks("橘猫在沙发上睡觉") == failed_checks("소파 위의 고양이") == []
    assert (
        failed_checks("猫") == failed_checks("猫", is_given=True, min_characters=5) == ["too_short"]
    )


def test_an_answer_that_hits_the_token_limit_is_truncated() -> None:
    assert failed_checks(GOOD, "length") == ["truncated"]
    assert failed_checks(GOOD, "stop") == []


def test_the_length_limits_are_configurable() -> None:
    assert failed_checks("cat, wall, sun", min_characters=20) == ["too_short"]
    assert failed_checks("Cat.", min_characters=0) == []
    assert failed_checks(GOOD, max_characters=len(GOOD) - 1) == ["too_long"]
    assert failed_checks(GOOD, max_characters=len(GOOD)) == []


PROMPT = "Describe this image in one or two plain sentences for someone who cannot see it."


def test_an_answer_that_repeats_the_prompt_is_an_echo() -> None:
    """An echo repeats at least eight consecutive words of the prompt, in any letter case."""
    assert failed_checks(f"Sure! {PROMPT.upper()} {GOOD}", prompt=PROMPT) == ["echo"]
    assert failed_checks(
        "The task: describe this image in one or two plain words.", prompt=PROMPT
    ) == ["echo"]
    assert (
        failed_checks("Two plain sentences for someone are painted on a wall.", prompt=PROMPT) == []
    )
    assert failed_checks(GOOD, prompt="Short.") == []


@pytest.mark.parametrize(
    ("text", "language", "expected"),
    [
        (GOOD, "en", []),
        (GOOD, "de", ["language"]),
        ("Ein rotes Motorrad steht in einer Garage vor Regalen.", "en", ["language"]),
        ("Ein rotes Motorrad steht in einer Garage vor Regalen.", "de", []),
        ("一只橘猫坐在窗台上，望着外面的雨和街上的行人。", "en", ["language"]),
        ("The word “Boulangerie” is written above the door of a shop in Lyon.", "en", []),
        ("red car, street, night", "en", []),  # This is too short to be certain.
        ("12:45 / 0815 --- 4711", "en", []),
    ],
)
def test_another_language_fails_if_it_is_certain(
    text: str, language: str, expected: list[str]
) -> None:
    assert failed_checks(text, language=language) == expected


def test_an_unknown_language_is_refused() -> None:
    check_language("en")
    with pytest.raises(ConfigError, match="`language` is 'english': choose one of af, "):
        check_language("english")


@pytest.mark.parametrize(
    "text", ["<a " * 300_000, "<" * 1_000_000, "#" * 1_000_000, "a b " * 250_000]
)
def test_a_million_characters_are_checked_within_seconds(text: str) -> None:
    start = time.process_time()
    assert "too_long" in failed_checks(text, prompt=PROMPT, language="en")

    # The generous limit of 20 CPU seconds excludes checks that take quadratic time.
    assert time.process_time() - start < 20


@pytest.mark.parametrize(
    "answer",
    [
        "<think>\nThe user wants a caption.\n</think>\n\nA grey harbour.",
        "The user wants a caption.\n</think>\n\nA grey harbour.",
        "<|begin_of_box|>A grey harbour.<|end_of_box|>",
        " A grey harbour.<end_of_utterance>",
        "A grey harbour.</s>",
        "[THINK]A port?[/THINK]A grey harbour.<|im_end|>\n<|im_start|>user\nThanks",
    ],
)
def test_reasoning_and_special_tokens_are_removed(answer: str) -> None:
    assert clean_answer(answer) == "A grey harbour."

    # If the reasoning never ends, no caption remains.
    assert failed_checks(clean_answer("<think>The answer was cut")) == ["empty"]


@pytest.mark.parametrize(
    ("text", "is_paraphrase"),
    [
        ("The second frame moves.", True),  # SmolVLM-256M wrote the first two texts.
        ("The second frame shows another scene, what it turns to.", True),
        ("A dog appears and moves between the cars.", False),
        ("The scene changes from day to night.", False),
        ("The rabbit turns and disappears between two trees.", False),
        ("The scene changes to a kitchen, where a woman appears.", False),
    ],
)
def test_a_paraphrase_of_the_prompt_is_detected(text: str, is_paraphrase: bool) -> None:
    """A paraphrase takes at least 85% of its content words from the prompt."""
    checks = failed_checks(text, prompt=read_prompt("transition.txt"))
    assert ("paraphrase" in checks) == is_paraphrase
