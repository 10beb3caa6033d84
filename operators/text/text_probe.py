"""Read texts and chats, and measure their quality.

Every source provides a text as a JSON object: ``{"text": "..."}`` or ``{"messages": [{"role":
"system" | "user" | "assistant", "content": "..."}, ...]}``. A message with ``"loss": false`` is
never predicted. A chat is measured as the text of its messages, joined by newlines.

The measures come from Gopher (J. Rae et al., arXiv:2112.11446, section A.1.1; see also the module
`repetition`) and C4 (C. Raffel et al., arXiv:1910.10683, section 2.2). Words are separated by white
space, so word-based measures do not apply to languages without spaces.
"""

import hashlib
import json
import unicodedata
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_rows, compute_rows
from nextscale.operators.operator import Operator
from nextscale.operators.text.repetition import line_fractions, ngram_fractions, without_notation

if TYPE_CHECKING:
    from nextscale.operators.text.words import Words

ROLES = ("system", "user", "assistant")
STOP_WORDS = frozenset("the be to of and that have with".split())

_BULLETS = tuple("•‣◦▪●-*")
_ELLIPSES = ("...", "…")
_SENTENCE_ENDS = tuple('.!?"”。！？')


class TextError(DecodeError, ValueError):
    """A sample is not a valid text.

    ``type`` is ``missing_bytes``, ``bad_utf8``, ``bad_json``, ``bad_text``, ``bad_messages`` or
    ``empty`` (and ``bad_document`` for web documents).
    """


class Turn(NamedTuple):
    """A message of a chat, or a plain text with the role None."""

    role: str | None
    text: str
    has_loss: bool = True


@dataclass(frozen=True)
class TextProbe(Operator):
    """Write the hash, the lengths and the quality measures of a text.

    ``sha256`` ignores differences in white space and Unicode normalization, so texts with equal
    hashes are exact duplicates. Row errors have the stage ``probe`` and the type of a `TextError`.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("kind", pa.string(), "", "text or chat"),
        column("sha256", pa.string(), "", "SHA-256 of the text in NFC with single spaces"),
        column("num_chars", pa.int64(), "characters", "code points of all messages"),
        column("num_words", pa.int64(), "words", "words, separated by white space"),
        column("num_lines", pa.int64(), "lines", "lines that are not blank"),
        column("num_turns", pa.int32(), "messages", "messages of a chat; 0 for a plain text"),
        column("mean_word_chars", pa.float32(), "characters", "mean word length; Gopher: 3 to 10"),
        column("alnum_fraction", pa.float32(), "0..1", "letters and digits among characters"),
        column("letter_word_fraction", pa.float32(), "0..1", "words with letters; Gopher: >= 0.8"),
        column("symbol_fraction", pa.float32(), ">= 0", "`#` or `...` per word; Gopher: <= 0.1"),
        column("stop_words", pa.int8(), "0..8", "distinct English stop words; Gopher: >= 2"),
        column("ended_line_fraction", pa.float32(), "0..1", "lines that end a sentence (C4)"),
        column("bullet_line_fraction", pa.float32(), "0..1", "lines with bullets; Gopher: <= 0.9"),
        column("ellipsis_line_fraction", pa.float32(), "0..1", "lines with `...`; Gopher: <= 0.3"),
        column("repeated_line_fraction", pa.float32(), "0..1", "repeated lines; Gopher: <= 0.3"),
        column(
            "repeated_line_char_fraction",
            pa.float32(),
            "0..1",
            "characters in repeated lines; Gopher: <= 0.2",
        ),
        column(
            "top_2gram_fraction",
            pa.float32(),
            "0..1",
            "characters in the most frequent 2-gram; Gopher: <= 0.20",
        ),
        column(
            "top_3gram_fraction",
            pa.float32(),
            "0..1",
            "characters in the most frequent 3-gram; Gopher: <= 0.18",
        ),
        column(
            "top_4gram_fraction",
            pa.float32(),
            "0..1",
            "characters in the most frequent 4-gram; Gopher: <= 0.16",
        ),
        column(
            "repeated_5gram_fraction",
            pa.float32(),
            "0..1",
            "characters in repeated 5-grams; Gopher: <= 0.15",
        ),
        column(
            "repeated_10gram_fraction",
            pa.float32(),
            "0..1",
            "characters in repeated 10-grams; Gopher: <= 0.1",
        ),
    )
    version: ClassVar[int] = 2

    def __call__(self, batch: pa.Table) -> pa.Table:
        texts, errors = read_texts(batch, "probe")
        rows = [{} if turns is None else measure(turns) for turns in texts]
        return append_rows(batch, self.writes, rows, errors)


def hash_text(turns: list[Turn]) -> str:
    """Return the SHA-256 of a text's roles and normalised messages, for exact deduplication."""
    return _hash_normalized(turns, [normalize(turn.text) for turn in turns])


def _hash_normalized(turns: list[Turn], texts: list[str]) -> str:
    messages = [(turn.role, text) for turn, text in zip(turns, texts, strict=True)]
    return hashlib.sha256(json.dumps(messages).encode()).hexdigest()


def measure(turns: list[Turn]) -> dict[str, Any]:
    """Return the hash, lengths and quality measures of a non-empty text, by column name."""
    from nextscale.operators.text.words import split_words  # This imports Numba.

    text = "\n".join(turn.text for turn in turns)
    words = split_words(text)
    num_words = len(words.lengths)
    prose = without_notation(text)
    prose_words = words if prose == text else split_words(prose)
    lines = _nonblank_lines(text)
    is_chat = turns[0].role is not None
    num_ellipses = sum(text.count(ellipsis) for ellipsis in _ELLIPSES)
    normalized = [normalize(turn.text) for turn in turns]
    lowercase = f" {' '.join(normalized).lower()} "

    return {
        "kind": "chat" if is_chat else "text",
        "sha256": _hash_normalized(turns, normalized),
        "num_chars": sum(len(turn.text) for turn in turns),
        "num_words": num_words,
        "num_lines": len(lines),
        "num_turns": len(turns) if is_chat else 0,
        "mean_word_chars": words.lengths.sum() / num_words,
        "alnum_fraction": words.num_alphanumeric / len(text),
        "letter_word_fraction": words.num_with_letters / num_words,
        "symbol_fraction": max(text.count("#"), num_ellipses) / num_words,
        "stop_words": sum(f" {word} " in lowercase for word in STOP_WORDS),
        "ended_line_fraction": sum(line.endswith(_SENTENCE_ENDS) for line in lines) / len(lines),
        "bullet_line_fraction": sum(line.startswith(_BULLETS) for line in lines) / len(lines),
        "ellipsis_line_fraction": sum(line.endswith(_ELLIPSES) for line in lines) / len(lines),
        **_repetition(lines, words, _nonblank_lines(prose), prose_words),
    }


def _repetition(
    lines: list[str], words: "Words", prose_lines: list[str], prose_words: "Words"
) -> dict[str, float]:
    """Return the repetition measures of a text, given the lines and words of it and of its prose.

    Repetitions in code and formulas do not count, but the fractions refer to the whole text.
    """
    repeated_lines, repeated_line_chars = line_fractions(prose_lines)

    prose_fraction = prose_words.lengths.sum() / words.lengths.sum()
    measures = {
        "repeated_line_fraction": repeated_lines * len(prose_lines) / len(lines),
        "repeated_line_char_fraction": repeated_line_chars * prose_fraction,
    }
    for name, fraction in ngram_fractions(prose_words).items():
        measures[name] = fraction * prose_fraction
    return measures


def _nonblank_lines(text: str) -> list[str]:
    """Return the stripped lines of a text, without the empty ones."""
    stripped_lines = (line.strip() for line in text.splitlines())
    return [line for line in stripped_lines if line]


def normalize(text: str) -> str:
    """Return the text in NFC, with single spaces as the only white space."""
    text = unicodedata.normalize("NFC", text).replace("\n", " ")
    if not text.isprintable():
        return " ".join(text.split())
    # A printable text has no other white space than spaces, and need not be split into words.
    while "  " in text:  # Each pass halves every run of spaces.
        text = text.replace("  ", " ")
    return text.strip()


def read_texts(
    batch: pa.Table, stage: str
) -> tuple[list[list[Turn] | None], list[dict[str, str] | None]]:
    """Parse the column ``bytes``, and return the messages and the error of each row.

    Failed rows have None instead of messages. A row that cannot be parsed fails with ``stage``.
    """
    errors = batch["error"].to_pylist()
    texts = compute_rows(errors, stage, batch["bytes"], lambda data: parse(data.as_py()))
    return texts, errors


def parse(data: bytes | None) -> list[Turn]:
    """Parse a sample's JSON into messages; a plain text gives one. Raises TextError if invalid."""
    if data is None:
        raise TextError("missing_bytes", "the row has no bytes")
    try:
        tree = json.loads(data.decode("utf-8"))
    except UnicodeDecodeError as error:
        raise TextError("bad_utf8", f"byte {error.start:,} is not UTF-8") from None
    except (ValueError, RecursionError) as error:
        raise TextError("bad_json", f"the sample is not JSON: {error}") from None
    if not isinstance(tree, dict) or not tree.keys() & {"messages", "text"}:
        raise TextError("bad_json", "the sample is not an object with `messages` or `text`")

    if "messages" in tree:
        turns = _parse_messages(tree["messages"])
    else:
        turns = [Turn(None, _check_text(tree["text"], "bad_text", "the text"))]
    if not any(turn.text.strip() for turn in turns):
        raise TextError("empty", "the text is only white space")
    return turns


def _parse_messages(messages: object) -> list[Turn]:
    """Validate a chat's JSON list of {role, content}, and return its turns. Raises TextError."""
    if not isinstance(messages, list) or not messages:
        raise TextError("bad_messages", "`messages` is empty or not a list of {role, content}")

    turns = []
    for number, message in enumerate(messages):
        role = message.get("role") if isinstance(message, dict) else None
        check_role(role, f"message {number}")
        text = _check_text(
            message.get("content"), "bad_messages", f"the content of message {number}"
        )
        turns.append(Turn(role, text, has_loss=message.get("loss") is not False))
    return turns


def check_role(role: object, place: str) -> None:
    """Raise TextError unless ``role`` is in `ROLES`. ``place`` names the message in the error."""
    if role not in ROLES:
        message = f"{place} does not have a role of {', '.join(ROLES)}, but {role!r:.100}"
        raise TextError("bad_messages", message)


def _check_text(value: object, type_: str, name: str) -> str:
    """Return ``value`` if it is a valid Unicode string without NUL, or else raise TextError.

    ``name`` describes the value in the message. ``type_`` is the error type for a non-string.
    """
    if not isinstance(value, str):
        raise TextError(type_, f"{name} is {type(value).__name__}, expected text")
    if "\0" in value:
        raise TextError("bad_text", f"{name} contains U+0000")
    try:
        value.encode("utf-8")
    except UnicodeEncodeError as error:
        raise TextError("bad_text", f"{name} has a lone surrogate at {error.start:,}") from None
    return value
