"""Decide whether the lines of a text file are several captions, tags, or one wrapped caption.

OneTrainer and kohya-ss/sd-scripts (with `enable_wildcard`) read one caption per line. However,
captioning models also write paragraphs and lists, and editors wrap long lines. If both readings are
possible, only the source's ``caption_lines`` decides, because a fragment would be a wrong caption.
"""

import re
from itertools import pairwise
from statistics import median

UNDECIDED = "caption_lines"  # The type of error for a file with two possible readings.

_SENTENCE_END = re.compile(r"[.!?。！？][\"'”’)]*$")
# Lines that cannot be a caption on their own.
_FRAGMENT = re.compile(
    r"[\w'-]*"  # An empty line, or a single tag.
    r"|([-*•#]|\d+[.)] |(\w+ ){0,2}\w+: ).*"  # A list item, a heading, or `Style: watercolour`.
    r"|.*([,;:，、：-]| (a|an|the|of|in|on|at|to|with|and|or|is|are))",  # An unfinished sentence.
    re.ASCII,
)
_MIN_WRAPPED_CHARS = 60  # Editors do not wrap shorter lines.

# This finds a list item, a heading, or the start or end of a sentence.
_PROSE = re.compile(r"^(?:[-*•#]+|\d+[.)]|(?i:an?|the)) |\w:(?: |$)|\w\w[.。]$| \w+[!?]$|[，、]")
_WORD = re.compile(r"[\u0e00-\u9fff]{1,3}|[^\s\u0e00-\u9fff]+")  # Asian scripts have no spaces.
_MAX_TAG_WORDS = 5
_MAX_MEDIAN_TAG_WORDS = 2
_MAX_PROSE_FRACTION = 0.1  # A few tags are titles, such as "the legend of zelda".
_MIN_LONG_TAGS = 4  # Fewer lines are short captions, unless one of them is a single word.


def join_tags(text: str) -> str | None:
    """Join lines of tags with commas, or return None if the text does not consist of such lines.

    gallery-dl and Hydrus write one tag per line, but trainers split tags at commas.
    """
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if len(lines) < 2:
        return None
    # Each line may be a complete list of tags, and a wrapped line may end within a tag.
    are_lists = "," in text and may_be_several(text)
    is_wrapped = any(len(line) >= _MIN_WRAPPED_CHARS and " " in line for line in lines[:-1])
    if are_lists or is_wrapped:
        return None

    tags = [tag.strip() for tag in ",".join(lines).split(",") if tag.strip()]
    word_counts = [len(_WORD.findall(tag)) for tag in tags]
    if 1 not in word_counts and len(tags) < _MIN_LONG_TAGS:
        return None
    num_prose = sum(bool(_PROSE.search(tag)) for tag in tags)
    num_prose += sum(count > _MAX_TAG_WORDS for count in word_counts)
    if num_prose > _MAX_PROSE_FRACTION * len(lines) or median(word_counts) > _MAX_MEDIAN_TAG_WORDS:
        return None
    return ", ".join(tags)


def split_lines(text: str) -> tuple[str, ...]:
    """Return the lines of a text that are not blank, or () if it only has one."""
    lines = tuple(filter(None, map(str.strip, text.splitlines())))
    return lines if len(lines) > 1 else ()


def may_be_several(text: str) -> bool:
    """Return whether each line could be a caption, unlike in paragraphs, lists and wrapped text."""
    lines = [line.strip() for line in text.strip().splitlines()]
    if len(lines) < 2 or any(_FRAGMENT.fullmatch(line) for line in lines):
        return False
    return not any(_continues(line, following) for line, following in pairwise(lines))


def is_whole_sentence(line: str) -> bool:
    return _SENTENCE_END.search(line) is not None


def _continues(line: str, following: str) -> bool:
    """Return whether ``following`` seems to continue the sentence in ``line``."""
    if is_whole_sentence(line):
        return False
    starts_sentence = line[0].isupper()
    if following[0].isupper():  # A wrapped sentence may continue with a proper name.
        return starts_sentence and len(line) >= _MIN_WRAPPED_CHARS
    # The lines are one wrapped sentence if the first starts like a sentence, or if the second ends
    # like one.
    return starts_sentence or is_whole_sentence(following)
