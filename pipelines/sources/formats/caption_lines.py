"""Whether the lines of a text file are several captions, or one caption with line breaks.

OneTrainer and kohya-ss/sd-scripts (with `enable_wildcard`) read one caption per line. Captioners
also write paragraphs and lists, and editors wrap long lines. In doubt, the lines stay together,
because a fragment is a wrong caption.
"""

import re
from itertools import pairwise

_END = re.compile(r"[.!?。！？][\"'”’)]*$")
_FRAGMENT = re.compile(
    r"[\w'-]*"  # an empty line, or a single tag
    r"|([-*•#]|\d+[.)] |(\w+ ){0,2}\w+: ).*"  # an item, a heading, or `Style: watercolour`
    r"|.*([,;:，、：-]| (a|an|the|of|in|on|at|to|with|and|or|is|are))",
    re.ASCII,
)
_REFERS_BACK = re.compile(
    r"(It|Its|He|His|She|Her|They|Their|Behind|(The|In the) (back|fore)ground|The overall)\b"
)
_WRAPPED_CHARACTERS = 60  # editors do not wrap shorter lines


def split_lines(text: str, mode: str) -> tuple[str, ...]:
    """Return the captions of a text by `Source.caption_lines`, or () if it is one caption."""
    lines = [line.strip() for line in text.strip().splitlines()]
    if len(lines) < 2 or mode == "together":
        return ()
    if mode == "auto" and (
        any(map(_FRAGMENT.fullmatch, lines)) or any(_continues(*pair) for pair in pairwise(lines))
    ):
        return ()
    return tuple(filter(None, lines))


def _continues(line: str, following: str) -> bool:
    """Return whether the following line belongs to the same sentence or description."""
    if _END.search(line):
        return _REFERS_BACK.match(following) is not None
    is_sentence = line[0].isupper()
    if following[0].isupper():  # it may be a name
        return is_sentence and len(line) >= _WRAPPED_CHARACTERS
    return is_sentence or _END.search(following) is not None
