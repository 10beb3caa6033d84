"""Compare a transcription with the words that the OCR has found in its image.

An image-text encoder cannot read a page, and accepts nearly any text about one.
"""

import re
import unicodedata
from collections.abc import Mapping
from typing import Any

UNREAD = "unread"
"""The check that a transcription fails if it lacks the words of the OCR."""

MIN_OCR_SCORE = 0.8  # Handwriting, and scripts that the OCR does not know, have a lower confidence.
MIN_AGREEMENT = 0.4
MIN_SHARED_WORDS = 3
_MAX_UNKNOWN_LETTERS = 0.2  # With a larger fraction in other scripts, the OCR cannot judge a text.

_WITHOUT_SPACES = "\u3040-\u30ff\u3400-\u9fff"  # These are Japanese kana and Chinese characters.
# Short words are common to all texts. In scripts without spaces, any two characters are a word.
_WORD = re.compile(rf"[^\W_{_WITHOUT_SPACES}]{{4,}}")
_PAIR = re.compile(rf"(?=([{_WITHOUT_SPACES}]{{2}}))")
_KNOWN_LETTER = re.compile(rf"[a-z\u00c0-\u024f{_WITHOUT_SPACES}]")


def reliable_ocr_text(row: Mapping[str, Any]) -> str | None:
    """Return a row's ``ocr_text``, or None if its ``ocr_score`` is low."""
    score = float(row["ocr_score"] or 0)  # Recipes pass the scores for prompts as texts.
    return row["ocr_text"] if score >= MIN_OCR_SCORE else None


def can_compare(text: str, ocr_text: str | None) -> bool:
    """Return whether the OCR has found enough words, and can read the script of a transcription."""
    if ocr_text is None or len(_split_words(ocr_text)) < MIN_SHARED_WORDS:
        return False
    letters = "".join(filter(str.isalpha, _normalize(text)))
    num_unknown = len(_KNOWN_LETTER.sub("", letters))
    return num_unknown <= _MAX_UNKNOWN_LETTERS * len(letters)


def disagrees_with_ocr(text: str, ocr_text: str | None) -> bool:
    """Return whether a transcription can be compared, and shares too few words with the OCR.

    The shared words are measured against the smaller of both sets, because the answer also
    describes the image, and either reader may skip a part of it.
    """
    if ocr_text is None or not can_compare(text, ocr_text):
        return False
    words = _split_words(text)
    found = _split_words(ocr_text)
    needed = max(MIN_AGREEMENT * min(len(words), len(found)), min(MIN_SHARED_WORDS, len(found) - 1))
    return len(words & found) < needed


def is_on_page(line: str, ocr_text: str | None) -> bool:
    """Return whether the OCR has found most words of a line."""
    words = _split_words(line)
    return 2 * len(words & _split_words(ocr_text or "")) > len(words)


def _split_words(text: str) -> set[str]:
    text = _normalize(text)
    return {*_WORD.findall(text), *_PAIR.findall(text)}


def _normalize(text: str) -> str:
    """Return a text in lower case, and without accents or separators of thousands, which vary."""
    decomposed = unicodedata.normalize("NFKD", text.casefold())
    return re.sub(r"[\u0300-\u036f]|(?<=\d),(?=\d{3}\b)", "", decomposed)
