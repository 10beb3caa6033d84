"""Find texts that quote a benchmark, by the n-grams that they contain.

This is the decontamination of GPT-3 (T. Brown et al., arXiv:2005.14165, appendix C).
"""

import json
import os
import re
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar, Literal

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import column, digest, make_schema
from nextscale.infra.store.storage import Storage
from nextscale.operators.columns import append_results, compute_rows
from nextscale.operators.text import text_probe
from nextscale.operators.web import web_page

# Chinese and Japanese have no spaces, so that each of their characters counts as a word.
_WORD = re.compile(r"[\u3040-\u30ff\u3400-\u9fff]|[^\W_\u3040-\u30ff\u3400-\u9fff]+")
Words = tuple[str, ...]


@dataclass(frozen=True)
class ReferenceTexts:
    """Write ``reference``: the file and line of the first reference that the text quotes, or null.

    Case, punctuation and white space are ignored. A text quotes a reference if it contains
    ``words`` consecutive words of it, or all of a shorter one. The rule ``reference IS NULL``
    excludes the matches. Raises ConfigError (from ``identity``) if a file cannot be used.
    """

    version: ClassVar[int] = 1

    paths: tuple[FilePath, ...]  # files with a reference per line: plain text, or .jsonl
    fields: tuple[str, ...] = ()  # of JSON lines; default: all texts, also nested ones
    words: int = 13
    min_words: int = 5  # shorter references are ignored, because many texts contain them
    of: Literal["content", "caption"] = "content"  # the text, chat or page; or the given caption
    column: str = "reference"

    def __post_init__(self) -> None:
        check_range(self, ("min_words",), 1)
        check_range(self, ("words",), self.min_words)

    @property
    def reads(self) -> tuple[str, ...]:
        return ("caption", "error") if self.of == "caption" else ("bytes", "media", "error")

    @property
    def writes(self) -> pa.Schema:
        meaning = "the reference that the sample matches, or null"
        return make_schema(column(self.column, pa.string(), "", meaning))

    @cached_property
    def identity(self) -> str:
        return digest(*map(_read, self.paths))

    def prepare(self) -> None:
        _load_ngrams(self, self.identity)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors, rows = batch["error"].to_pylist(), batch.select(self.reads[:-1]).to_pylist()
        names = compute_rows(errors, "reference", rows, self._find)
        return append_results(batch, self.writes, {self.column: names}, errors)

    def _find(self, row: dict[str, Any]) -> str | None:
        words = _split(row["caption"] or "" if self.of == "caption" else _content(row))
        ngrams, lengths = _load_ngrams(self, self.identity)
        for start in range(len(words)):
            for length in lengths.get(words[start : start + self.min_words], ()):
                if name := ngrams.get(words[start : start + length]):
                    return name
        return None


@cache_models(2)
def _load_ngrams(
    operator: ReferenceTexts, _identity: str
) -> tuple[dict[Words, str], dict[Words, set[int]]]:
    """Return the reference of each n-gram, and the lengths of the n-grams with each start."""
    ngrams: dict[Words, str] = {}
    lengths: dict[Words, set[int]] = {}
    for path in operator.paths:
        for name, text in _references(path, operator.fields):
            words = _split(text)
            length = min(len(words), operator.words)
            for start in range(len(words) - length + 1 if length >= operator.min_words else 0):
                ngrams.setdefault(words[start : start + length], name)
                lengths.setdefault(words[start : start + operator.min_words], set()).add(length)
    if not ngrams:
        raise ConfigError(
            f"{', '.join(operator.paths)}: no reference has {operator.min_words} words: check "
            "`paths` and `fields`, or lower `min_words`"
        )
    return ngrams, lengths


def _references(path: str, fields: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each reference in a file."""
    for number, line in enumerate(_read(path).split("\n"), 1):
        name = f"{os.path.basename(path)}:{number}"
        if not path.endswith(".jsonl") or not line.strip():
            yield name, line
            continue
        try:
            record = json.loads(line)
            values = [record[field] for field in fields] if fields else record
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"{path}, line {number}: {error!r}: check it and `fields`") from None
        yield from ((name, text) for text in _texts(values))


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts(item)


def _read(path: str) -> str:
    folder, name = os.path.split(path)
    try:
        return Storage(folder or ".").read(name).decode("utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"reference {path} is not a readable text file ({error})") from None


def _content(row: dict[str, Any]) -> str:
    """Return the text of a sample. Raises TextError for a damaged one."""
    if row["media"] == "text":
        return "\n".join(turn.text for turn in text_probe.parse(row["bytes"]))
    if row["media"] not in ("web", "conversation"):
        raise ConfigError(f"`reference_texts` needs `of: caption` for media `{row['media']}`")
    return "\n".join(part.text for part in web_page.parse(row["bytes"]) if part.text)


def _split(text: str) -> Words:
    return tuple(_WORD.findall(unicodedata.normalize("NFKC", text).casefold()))
