"""Find texts that quote a benchmark, by the n-grams that they contain.

This is the decontamination of GPT-3 (T. Brown et al., arXiv:2005.14165, appendix C).
"""

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_results, compute_rows
from nextscale.operators.metadata_fields import parse_metadata, text_at
from nextscale.operators.text import text_probe
from nextscale.operators.vectors import FittedFile
from nextscale.operators.web import web_page

# Chinese and Japanese have no spaces, so that each of their characters counts as a word.
_WORD = re.compile(r"[\u3040-\u30ff\u3400-\u9fff]|[^\W_\u3040-\u30ff\u3400-\u9fff]+")
_PASSAGE_WORDS = 60  # a longer text that some rows share is a passage, and not an instruction
Words = tuple[str, ...]


@dataclass(frozen=True)
class ReferenceTexts:
    """Write ``reference``: the file and row of the first reference that the text quotes, or null.

    Case, punctuation and white space are ignored. A text quotes a reference if it contains
    ``words`` consecutive words of it, or all of a shorter one. The rule ``reference IS NULL``
    excludes the matches.

    An instruction that many rows of a path share does not count, so most of these words must be
    the row's own. Raises ConfigError for invalid parameters.
    """

    version: ClassVar[int] = 2

    # Each is a benchmark: a file, folder or pattern with tables, archives or lines of plain text.
    paths: tuple[FilePath, ...]
    fields: tuple[str, ...] = ()  # of tables; default: all texts, also nested ones
    words: int = 13
    min_words: int = 5  # shorter references are ignored, because many texts contain them
    of: Literal["content", "caption"] = "content"  # the text, chat or page; or the given captions
    column: str = "reference"
    # A phrase in more rows than this, or in more than a quarter of them, is an instruction.
    max_shared: int = 10
    references: FittedFile | None = None  # set by the pipeline

    def __post_init__(self) -> None:
        if not self.paths:
            raise ConfigError("`paths` is empty: list the files of a benchmark")
        check_range(self, ("min_words", "max_shared"), 1)
        check_range(self, ("words",), self.min_words)

    @property
    def reads(self) -> tuple[str, ...]:
        columns = ("caption", "metadata") if self.of == "caption" else ("bytes", "media")
        return (*columns, "error")

    @property
    def writes(self) -> pa.Schema:
        meaning = "the reference that the sample matches, or null"
        return make_schema(column(self.column, pa.string(), "", meaning))

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors, rows = batch["error"].to_pylist(), batch.select(self.reads[:-1]).to_pylist()
        names = compute_rows(errors, "reference", rows, self._find)
        return append_results(batch, self.writes, {self.column: names}, errors)

    def _find(self, row: dict[str, Any]) -> str | None:
        words = split_words(_captions(row) if self.of == "caption" else _content(row))
        ngrams, lengths = _load_ngrams(self)
        for start in range(len(words)):
            for length in lengths.get(words[start : start + self.min_words], ()):
                if name := ngrams.get(words[start : start + length]):
                    return name
        return None


@cache_models(2)
def _load_ngrams(operator: ReferenceTexts) -> tuple[dict[Words, str], dict[Words, set[int]]]:
    """Return the reference of each n-gram, and the lengths of the n-grams with each start."""
    if operator.references is None:
        raise ConfigError("`reference_texts` are read by `nextscale curate`: use a recipe")
    benchmarks: dict[int, dict[tuple[Words, ...], str]] = defaultdict(dict)
    for row in operator.references.read().to_pylist():  # equal rows count once
        benchmarks[row["path"]].setdefault(tuple(map(split_words, row["texts"])), row["name"])
    ngrams: dict[Words, str] = {}
    lengths: dict[Words, set[int]] = defaultdict(set)
    for rows in benchmarks.values():
        counts = Counter(
            phrase
            for texts in rows
            for phrase in {p for words in texts for p in _windows(words, operator.min_words)}
        )
        for texts, name in rows.items():
            own = [n for words in texts for n in _own_ngrams(operator, words, counts, len(rows))]
            for ngram in own or [max(texts, key=len)]:
                ngrams.setdefault(ngram, name)
                lengths[ngram[: operator.min_words]].add(len(ngram))
    return ngrams, lengths


def _own_ngrams(
    operator: ReferenceTexts, words: Words, counts: Counter[Words], num_rows: int
) -> list[Words]:
    """Return the n-grams of a reference that do not mainly consist of a shared instruction.

    ``counts`` contains the number of rows with each phrase of ``min_words`` words.
    """
    limit = max(min(operator.max_shared, num_rows // 4), 1 if num_rows <= 2 else 2)
    phrases = [counts[phrase] for phrase in _windows(words, operator.min_words)]
    is_own = [True] * len(words)
    if len(words) < _PASSAGE_WORDS or not limit < min(phrases) <= num_rows / 2:
        for start in (start for start, count in enumerate(phrases) if count > limit):
            is_own[start : start + operator.min_words] = [False] * operator.min_words
    if not any(is_own):
        return []
    length = operator.words
    windows = enumerate(_windows(words, length))
    ngrams = [ngram for at, ngram in windows if sum(is_own[at : at + length]) > length / 2]
    # A short problem may be quoted without the instruction before or after it.
    problem = words[is_own.index(True) : len(words) - is_own[::-1].index(True)]
    if operator.min_words <= len(problem) < length:
        ngrams.append(problem)
    return ngrams or [words]


def _windows(words: Words, length: int) -> Iterator[Words]:
    return (words[start : start + length] for start in range(len(words) - length + 1))


def _captions(row: dict[str, Any]) -> str:
    """Return the caption, and the lists in the metadata, which contain the further ones."""
    metadata = parse_metadata(row["metadata"])
    values = metadata.values() if isinstance(metadata, dict) else ()
    items = (item for value in values if isinstance(value, list) for item in value)
    return "\n".join([row["caption"] or "", *(text_at(item, []) for item in items)])


def _content(row: dict[str, Any]) -> str:
    """Return the text of a sample. Raises TextError for a damaged one."""
    if row["media"] == "text":
        return "\n".join(turn.text for turn in text_probe.parse(row["bytes"]))
    if row["media"] not in ("web", "conversation"):
        raise ConfigError(f"`reference_texts` needs `of: caption` for media `{row['media']}`")
    return "\n".join(part.text for part in web_page.parse(row["bytes"]) if part.text)


def split_words(text: str) -> Words:
    """Return the words of a text in lower case."""
    return tuple(_WORD.findall(unicodedata.normalize("NFKC", text).casefold()))
