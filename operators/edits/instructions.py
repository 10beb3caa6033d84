"""Read from an English editing instruction what should disappear and what should appear."""

import re
from typing import NamedTuple

_PATTERNS = tuple(
    re.compile(rf"(?:please )?{pattern}[.!]?", re.IGNORECASE | re.DOTALL)
    for pattern in (
        r"(?:replace|swap|exchange|substitute) (?P<old>.+?) (?:with|by|for) (?P<new>.+?)",
        r"(?:turn|change|convert|transform) (?P<old>.+?)(?<! next) (?:into|to) (?P<new>.+?)",
        r"(?:remove|erase|delete|get rid of|take (?:away|out|off)) (?P<old>.+?)(?: from .+)?",
        r"(?:add|insert) (?P<new>.+?)",
    )
)
# The same verbs also ask for another pose, view or tone, or start the first of several edits.
_EXCEPTIONS = re.compile(
    r"\b(pose|perspective|contrast|brightness|saturation|exposure)\b|\bto the (left|right)\W*$"
    r"|\b(and|then) (add|remove|erase|replace|turn|change|make|put)\b",
    re.IGNORECASE,
)
MAX_CHARACTERS = 500  # The encoder reads less, and the patterns take quadratic time.


class Instruction(NamedTuple):
    """What an edit should remove from its input, and add to its output. Either may be empty."""

    old: str
    new: str
    names_content: bool  # Whether the wording asks to add, remove or replace something.


def parse_instruction(text: str) -> Instruction:
    """Return the old and the new content. In any other wording, the whole text counts as new.

    For example, "Turn the cat into a dog" gives "the cat" and "a dog".
    """
    text = text.strip()[:MAX_CHARACTERS]
    for pattern in _PATTERNS:
        match = pattern.fullmatch(text)
        if match and not _EXCEPTIONS.search(text):
            parts = match.groupdict()
            return Instruction(parts.get("old", ""), parts.get("new", ""), names_content=True)
    return Instruction("", text, names_content=False)
