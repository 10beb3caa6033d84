"""Fast checks of a caption. A failed check does not reject the sample; a rule can.

empty       white space only; no other check but `truncated` and `refusal` runs
too_short   fewer characters than the style allows (default 12); Chinese, Japanese and Korean
            characters count twice
too_long    more characters than the style allows (default 4,000)
truncated   the answer was cut at ``max_tokens``
refusal     starts like a model that refuses to answer, in one of nine languages, or says that
            it has got no image, or a content filter has stopped it
talk        addresses the user where `cleaning` cannot remove it
repeated    fewer than half of the word triples are distinct (from 12 words on), or one
            character is repeated 20 times, or the engine has stopped a loop
markup      HTML tags, Markdown that `cleaning` cannot remove, or control characters
file_name   is a URL, or ends like the name of an image file
encoded     is encoded like a URL: `Our+cat+at+the+caf%C3%A9`
structured  is a given list or JSON object that was stored as a text: `["a cat", "a pet"]`
camera      is the default text or file name of a camera, such as `OLYMPUS DIGITAL CAMERA`
echo        repeats eight consecutive words of the prompt
paraphrase  takes at least 85% of its content words, and at least three, from the prompt
language    py3langid is at least 80% sure that it is not in the expected language
value_cut   a value in the prompt was too long (set by `caption_style`)
mismatch    does not fit its images (see `text_match`)
no_content  is about the request instead of the images (see `text_match`)
unread      is a transcription that lacks the words which the OCR has found (see `ocr_agreement`)

A given caption may be a trigger word, a list of tags or the text of a sign. By default, it is only
`too_short` without any letter or digit. It is only a `refusal` if it declines a task, and `markup`
if it has HTML elements or control characters. A verbatim answer may have Markdown, repeat itself
more, and address a reader.
"""

import re
import unicodedata
from functools import lru_cache

from nextscale.infra.errors import ConfigError
from nextscale.operators.text.language import load_identifier
from nextscale.operators.vlm.cleaning import find_talk

MIN_CHARACTERS = 12
MAX_CHARACTERS = 4_000
MIN_WORDS_FOR_REPEATS = 12
_MIN_DISTINCT = 0.5  # This fraction of a text's word triples must be distinct.
_MIN_DISTINCT_IN_PAGE = 0.2  # Tables and forms repeat more.
ECHO_WORDS = 8
MIN_PARAPHRASE_WORDS = 3
MIN_PARAPHRASE_FRACTION = 0.85
_STOP_WORDS = frozenset(
    "the and are was for with that this these there what which from has have its into".split()
)
MIN_LANGUAGE_PROBABILITY = 0.8
LANGUAGE_CHARACTERS = 2_000
_MAX_COMPARED_CHARACTERS = 4 * MAX_CHARACTERS
_STEM_LETTERS = 4

_REFUSAL = re.compile(
    r"(i['’]?m (very )?(sorry|unable)|i am (very )?(sorry|unable)|sorry,|i apologi[sz]e"
    r"|i (can['’]?t|cannot|can not|won['’]?t|will not) (assist|help|describe|identify|provide|see)"
    r"|i (can['’]?t|cannot|could not|couldn['’]?t) (read|make out) (the|this|any) (page|text|image)"
    r"|as an ai\b|as a (large )?language model"
    r"|es tut mir leid|(je suis )?désolée?,|lo siento,|mi dispiace,|desculpe,|(很?抱歉|对不起)[,，]"
    r"|申し訳(ありません|ございません)|죄송(합니다|하지만))",
    re.IGNORECASE,
)
_NO_IMAGE = re.compile(
    r"\bno (image|picture|photo|frame|visual input)s? (is |are |was |were |has been )?"
    r"(attached|provided|uploaded|included|came)"
    r"|\bI (do not|don['’]t|cannot|can['’]t) (see|view|access) (an|any|the) (image|picture|photo)",
    re.IGNORECASE,
)
# A given caption may also have been written by a model, but a mere apology is not a refusal there.
_GIVEN_REFUSAL = re.compile(
    r"(.{0,20}sorry\W+(but )?)?i(['’]?m unable to| am unable to| can['’]?t| cannot) "
    r"((assist|help) with|(describe|identify|provide) (th|an?y? |people))"
    r"|as an? (ai|large|language) (language )?model",
    re.IGNORECASE,
)
_RUN = re.compile(r"(\S)\1{19}")
_FILE_NAME = re.compile(r"https?://\S+|.*\.(jpe?g|png|gif|webp|tiff?|heic)", re.IGNORECASE)
_ENCODED = re.compile(r"(?=[!-~]+$)(?!https?://).*([A-Za-z]{2}\+\w|%[0-9A-F]{2})")
_CAMERA = re.compile(
    r"(?-i:([A-Z]+ ){1,2}DIGITAL (STILL )?CAMERA)|sony dsc|samsung csc|<[\w /,-]*digimax.*>"
    r"|(exif_)?jpeg_(picture|420)|dcim\W*\d+\w*(\W.*)?|(created with|processed with) (gimp|vsco).*"
    r"|(_?dsc[nf]?|_?img|_mg|imgp|cimg|pict|gopr|dji|pxl|p)[_ -]?\d{3,}[\d_ -]*(\(\w+\)|\w+)?",
    re.IGNORECASE,
)
_STRUCTURED = re.compile(
    r"""\[\s*(["'].*["']|[{[].*[]}])\s*\]|\{\s*["'].*["']\s*:.*\}""", re.DOTALL
)
_CONTROL = r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]"
_MARKUP = re.compile(
    rf"</?[a-z][a-z0-9]*(\s[^<>]*)?/?>|```|^#{{1,6}} |\*\*\w|^\|.*\|$|\]\(http|{_CONTROL}",
    re.IGNORECASE | re.MULTILINE,
)
# Unlike `<sks>` and `<o>_<o>`, HTML has an end tag, an attribute or a common element.
_GIVEN_MARKUP = re.compile(
    rf"</[a-z][a-z0-9]*>|<[a-z]+ [a-z-]+=|<(br|hr|p|div|span|li) ?/?>|{_CONTROL}", re.IGNORECASE
)


def failed_checks(
    text: str,
    finish_reason: str | None = None,
    *,
    is_given: bool = False,
    is_verbatim: bool = False,
    min_characters: int | None = None,
    max_characters: int = MAX_CHARACTERS,
    prompt: str = "",
    language: str | None = None,
) -> list[str]:
    """Return the names of the checks that a caption fails.

    Args:
        text: The caption.
        finish_reason: Why the model stopped. "length" and "loop" each fail a check.
        is_given: Whether the caption came with the sample, which makes some checks more lenient.
        is_verbatim: Whether the text may quote a page, with its tables, rules and questions.
        min_characters: The minimum length. Default: 12, or one letter or digit for a given caption.
        max_characters: The maximum length.
        prompt: The prompt without its variables, to detect answers that only repeat it.
        language: The expected ISO 639-1 language, or None to skip this check.
    """
    text = text.strip()
    if not text:
        causes = {"length": ["truncated"], "content_filter": ["refusal"]}
        return [*causes.get(finish_reason or "", []), "empty"]

    if min_characters is not None:
        is_short = _is_shorter(text, min_characters)
    elif is_given:
        is_short = not any(character.isalnum() for character in text)
    else:
        is_short = _is_shorter(text, MIN_CHARACTERS)
    refusal = (
        _GIVEN_REFUSAL.match(text) if is_given else _REFUSAL.match(text) or _NO_IMAGE.search(text)
    )
    is_refusal = bool(refusal) or finish_reason == "content_filter"
    if is_verbatim:
        has_markup = re.search(_CONTROL, text) is not None
        is_repeated = _is_repeated(" ".join(re.findall(r"[^\W_]+", text)), _MIN_DISTINCT_IN_PAGE)
        has_talk = False
    else:
        has_markup = (_GIVEN_MARKUP if is_given else _MARKUP).search(text) is not None
        is_repeated = _is_repeated(text, _MIN_DISTINCT)
        has_talk = not is_given and find_talk(text[:_MAX_COMPARED_CHARACTERS]) is not None

    results = {
        "too_short": is_short,
        "too_long": len(text) > max_characters,
        "truncated": finish_reason == "length",
        "refusal": is_refusal,
        "talk": has_talk and not is_refusal,
        "repeated": finish_reason == "loop" or is_repeated,
        "markup": has_markup,
        "file_name": _FILE_NAME.fullmatch(text) is not None,
        "encoded": _ENCODED.match(text) is not None,
        "structured": is_given
        and _STRUCTURED.fullmatch(text[:_MAX_COMPARED_CHARACTERS]) is not None,
        "camera": _CAMERA.fullmatch(text) is not None,
        "echo": bool(prompt) and bool(_word_runs(prompt) & _word_runs(text)),
        "paraphrase": _is_paraphrase(text, prompt),
        "language": language is not None and _is_other_language(text, language),
    }
    return [name for name, failed in results.items() if failed]


def check_language(language: str) -> None:
    """Raise ConfigError unless py3langid can identify the language."""
    known = load_identifier().labels
    if language not in known:
        raise ConfigError(f"`language` is {language!r}: choose one of {', '.join(known)}")


def misses_image(text: str) -> bool:
    """Return whether an answer says that its request has no image."""
    return _NO_IMAGE.search(text) is not None


def _is_shorter(text: str, length: int) -> bool:
    """Return whether a text has fewer than ``length`` characters. CJK characters count twice."""
    start = text[:length]
    num_wide = sum(unicodedata.east_asian_width(character) == "W" for character in start)
    return len(start) + num_wide < length


def _is_repeated(text: str, min_distinct: float) -> bool:
    """Return whether a text has 20 equal characters in a row, or mostly repeated word triples."""
    words = text.lower().split()
    if _RUN.search(text):
        return True
    if len(words) < MIN_WORDS_FOR_REPEATS:
        return False
    triples = list(zip(words, words[1:], words[2:], strict=False))
    return len(set(triples)) < min_distinct * len(triples)


@lru_cache(maxsize=32)
def _word_runs(text: str) -> frozenset[str]:
    """Return all sequences of `ECHO_WORDS` consecutive words, to detect quotes of the prompt."""
    words = re.findall(r"\w+", text[:_MAX_COMPARED_CHARACTERS].lower())
    return frozenset(
        " ".join(words[i : i + ECHO_WORDS]) for i in range(len(words) - ECHO_WORDS + 1)
    )


def _is_paraphrase(text: str, prompt: str) -> bool:
    """Return whether a caption takes nearly all of its content words from the prompt."""
    words = _stems(text)
    num_shared = len(words & _stems(prompt))
    return num_shared >= max(MIN_PARAPHRASE_WORDS, MIN_PARAPHRASE_FRACTION * len(words))


@lru_cache(maxsize=32)
def _stems(text: str) -> frozenset[str]:
    """Return the first letters of content words, so that `frame` and `frames` are equal."""
    words = re.findall(r"\w{3,}", text[:_MAX_COMPARED_CHARACTERS].lower())
    return frozenset(word[:_STEM_LETTERS] for word in words if word not in _STOP_WORDS)


def _is_other_language(text: str, language: str) -> bool:
    """Return whether py3langid is confident that a text is not in ``language``."""
    name, probability = load_identifier().classify(text[:LANGUAGE_CHARACTERS])
    return name != language and probability >= MIN_LANGUAGE_PROBABILITY
