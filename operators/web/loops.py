"""Find texts, chats and pages that loop, in any script.

Gopher's measures count words, so they miss loops in languages without spaces. They also count a
passage that only occurs twice, as in a chat whose answer quotes its question.
"""

import re
from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.operator import Operator
from nextscale.operators.text.repetition import without_notation
from nextscale.operators.text.text_probe import TextError, parse
from nextscale.operators.web import web_page

_PASSAGE = 24  # The length of the compared passages, in letters and digits.
_MIN_OCCURRENCES = 3
_MIN_LENGTH = 100  # A shorter message counts as this long, so that "hahaha…" rejects no chat.
# The numbers of a list, such as `1.`, `(2)`, `三、` and `第四步`, would interrupt its short items.
_NUMERAL = r"[\d一二三四五六七八九十]{1,3}"
_END = r"[.:)\]、\uff09\uff0e\uff1a]"  # The last three are the wide forms of the first three.
_ITEM_NUMBER = re.compile(rf"第{_NUMERAL}|(?<![\d.]){_NUMERAL}{_END}(?!\d)|[①-⑳]")


@dataclass(frozen=True)
class Loops(Operator):
    """Write ``loop_fraction``: how much of a text repeats passages that it has at least 3 times.

    A passage has 24 letters or digits, and its first occurrence does not count. A sentence that is
    written 3 times thus scores 0.67, and ordinary texts score below 0.2. Formulas and blocks of
    code do not count as repetition, and the numbers of a list's items are ignored. A chat has the
    score of its worst message.
    """

    modalities: ClassVar[tuple[str, ...]] = ("text", "web", "conversation")
    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("loop_fraction", pa.float32(), "0..1", "The letters and digits that are in loops.")
    )
    version: ClassVar[int] = 2

    def __call__(self, batch: pa.Table) -> pa.Table:
        def measure(data: pa.Scalar) -> dict[str, float]:
            return {"loop_fraction": max(map(loop_fraction, _read_messages(data.as_py())))}

        errors = batch["error"].to_pylist()
        rows = compute_rows(errors, "loops", batch["bytes"], measure)
        return append_rows(batch, self.writes, rows, errors)


def _read_messages(data: bytes | None) -> list[str]:
    """Return each message of a chat, or all other text as one. Raises TextError."""
    try:
        return [turn.text for turn in parse(data)]
    except TextError:
        parts = web_page.parse(data)
    texts = [part.text or "" for part in parts]
    return texts if parts[0].role else ["\n".join(texts)]


def loop_fraction(text: str) -> float:
    """Return the score of `Loops` for one message."""
    from nextscale.operators.text import words  # This imports Numba.

    text = _ITEM_NUMBER.sub("", text)
    prose = words.select_alphanumeric(without_notation(text))
    num_looping = words.count_looping(prose, _PASSAGE, _MIN_OCCURRENCES)
    if not num_looping:
        return 0.0
    return num_looping / max(len(words.select_alphanumeric(text)), _MIN_LENGTH)
