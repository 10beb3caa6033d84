"""Text decontamination: find texts that quote a benchmark, by the word n-grams that they contain.

The method follows GPT-3 (T. Brown et al., arXiv:2005.14165, appendix C). All n-grams of the
benchmarks are indexed, and each position of a text is looked up. N-grams that mostly consist of an
instruction that many benchmark rows have in common are left out, because they identify no row.
"""

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.recipe_paths import FilePath
from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_results, compute_rows
from nextscale.operators.metadata_fields import parse_metadata, text_at
from nextscale.operators.operator import Operator
from nextscale.operators.references import References
from nextscale.operators.text import text_probe
from nextscale.operators.web import web_page

# Chinese and Japanese have no spaces, so each of their characters counts as a word.
_WORD = re.compile(r"[\u3040-\u30ff\u3400-\u9fff]|[^\W_\u3040-\u30ff\u3400-\u9fff]+")
# A text with this many words that only some rows contain is a reading passage, not an instruction.
_PASSAGE_WORDS = 60
_MAX_SHARED = 10  # A phrase in more rows of a benchmark is a common instruction.
Words = tuple[str, ...]


@dataclass(frozen=True)
class ReferenceTexts(Operator):
    """Find texts that quote a benchmark for decontamination, and write the match to ``reference``.

    The value is the file and row of the first quoted reference, or null. The rule
    ``reference IS NULL`` excludes the matches. A text quotes a reference if it contains ``words``
    consecutive words of it, or all of a shorter one. Case, punctuation and white space are ignored.

    An instruction that occurs in many rows of a benchmark does not count, so most of the matching
    words must be specific to the row. Raises ConfigError for invalid parameters.
    """

    version: ClassVar[int] = 3

    # One path per benchmark: a file, folder or glob pattern with tables, archives or lines of text.
    paths: tuple[FilePath, ...]
    # Fields to read from the benchmarks' tables. Default: all text fields, including nested ones.
    fields: tuple[str, ...] = ()
    words: int = 13  # Number of consecutive words that a text must quote from a reference.
    min_words: int = 5  # References with fewer words are ignored, because many texts contain them.
    # What to search: the `content` of a text, chat or page, or a sample's given `caption` texts.
    # Recipes of images, clips and pairs always search the captions.
    of: Literal["content", "caption"] = "content"
    column: str = "reference"  # Name of the column to write.
    # Loads the benchmarks' texts. Set automatically.
    references: References = field(default_factory=References)

    def __post_init__(self) -> None:
        if not self.paths:
            raise ConfigError("`paths` is empty: list the files of a benchmark")
        check_range(self, ("min_words",), 1)
        check_range(self, ("words",), self.min_words)

    @property
    def reads(self) -> tuple[str, ...]:
        columns = ("caption", "metadata") if self.of == "caption" else ("bytes", "media")
        return (*columns, "error")

    @property
    def writes(self) -> pa.Schema:
        meaning = "the reference that the sample matches, or null"
        return make_schema(column(self.column, pa.string(), "", meaning))

    def prepare(self) -> None:
        """Read the references, so that a mistake in them ends the run before its work."""
        _load_ngrams(self, self.references.identity)

    def __call__(self, batch: pa.Table) -> pa.Table:
        errors = batch["error"].to_pylist()
        rows = batch.select([name for name in self.reads if name != "error"]).to_pylist()
        names = compute_rows(errors, "reference", rows, self._find)
        return append_results(batch, self.writes, {self.column: names}, errors)

    def _find(self, row: dict[str, Any]) -> str | None:
        """Return the name of the first benchmark row that a sample quotes, or None."""
        words = split_words(_captions(row) if self.of == "caption" else _content(row))
        ngrams, lengths_by_prefix = _load_ngrams(self, self.references.identity)
        # Indexed n-grams differ in length. Their first words tell which lengths to try.
        for start in range(len(words)):
            prefix = words[start : start + self.min_words]
            for length in lengths_by_prefix.get(prefix, ()):
                name = ngrams.get(words[start : start + length])
                if name:
                    return name
        return None


@cache_models(2)
def _load_ngrams(
    operator: ReferenceTexts, _identity: str
) -> tuple[dict[Words, str], dict[Words, set[int]]]:
    """Build the index of benchmark n-grams in which texts are looked up, once per process.

    ``_identity`` only belongs to the key of the cache.

    Returns:
        A map from each n-gram to the name of its benchmark row, and a map from each prefix of
        ``min_words`` words to the lengths of the n-grams that start with it.
    """
    # For each benchmark, map the words of a row's texts to the row's name.
    benchmarks: dict[int, dict[tuple[Words, ...], str]] = defaultdict(dict)
    for row in operator.references.read().to_pylist():
        texts = tuple(split_words(text) for text in row["texts"])
        benchmarks[row["path"]].setdefault(texts, row["name"])  # Equal rows count once.

    ngrams: dict[Words, str] = {}
    lengths_by_prefix: dict[Words, set[int]] = defaultdict(set)
    for rows in benchmarks.values():
        # Count in how many rows each phrase occurs, to recognise common instructions.
        rows_per_phrase: Counter[Words] = Counter()
        for texts in rows:
            phrases: set[Words] = set()
            for words in texts:
                phrases.update(_windows(words, operator.min_words))
            rows_per_phrase.update(phrases)

        for texts, name in rows.items():
            row_ngrams = []
            for words in texts:
                row_ngrams += _specific_ngrams(operator, words, rows_per_phrase, len(rows))
            if not row_ngrams:  # All phrases are common, so the longest text must match in full.
                row_ngrams = [max(texts, key=len)]
            for ngram in row_ngrams:
                ngrams.setdefault(ngram, name)
                lengths_by_prefix[ngram[: operator.min_words]].add(len(ngram))
    return ngrams, lengths_by_prefix


def _specific_ngrams(
    operator: ReferenceTexts, words: Words, rows_per_phrase: Counter[Words], num_rows: int
) -> list[Words]:
    """Return the n-grams that identify a benchmark text, ignoring instructions common to many rows.

    Args:
        operator: The settings. Its ``words`` is the length of the returned n-grams, and its
            ``min_words`` is the length of the shorter phrases that reveal instructions.
        words: The words of one text in a benchmark row.
        rows_per_phrase: How many benchmark rows contain each phrase of ``min_words`` words.
        num_rows: The number of distinct rows in the benchmark.
    """
    # A phrase in more than `max_rows` rows belongs to an instruction. The limit is a quarter of the
    # rows up to `_MAX_SHARED`, with a lower bound for tiny benchmarks.
    lowest_limit = 1 if num_rows <= 2 else 2
    max_rows = max(min(_MAX_SHARED, num_rows // 4), lowest_limit)
    counts = [rows_per_phrase[phrase] for phrase in _windows(words, operator.min_words)]
    # The exception is a long passage about which several rows ask questions. Even its rarest phrase
    # is repeated, but in at most half of the rows, whereas an instruction is in most of them.
    is_passage = len(words) >= _PASSAGE_WORDS and max_rows < min(counts) <= num_rows / 2

    is_specific = [True] * len(words)
    if not is_passage:
        for start, count in enumerate(counts):
            if count > max_rows:
                is_specific[start : start + operator.min_words] = [False] * operator.min_words
    if not any(is_specific):
        return []

    # Keep the n-grams in which most words are outside the instructions.
    length = operator.words
    ngrams = []
    for start, ngram in enumerate(_windows(words, length)):
        if sum(is_specific[start : start + length]) > length / 2:
            ngrams.append(ngram)

    # Without its instruction, the benchmark's problem may be shorter than an n-gram. Add it whole.
    positions = [position for position, specific in enumerate(is_specific) if specific]
    problem = words[positions[0] : positions[-1] + 1]
    if operator.min_words <= len(problem) < length:
        ngrams.append(problem)
    return ngrams or [words]  # If no n-gram qualifies, the whole text must match.


def _windows(words: Words, length: int) -> Iterator[Words]:
    """Yield every sequence of ``length`` consecutive words."""
    return (words[start : start + length] for start in range(len(words) - length + 1))


def _captions(row: dict[str, Any]) -> str:
    """Join a sample's caption with all lists in its metadata, which may hold further captions."""
    texts = [row["caption"] or ""]
    metadata = parse_metadata(row["metadata"])
    if isinstance(metadata, dict):
        for value in metadata.values():
            if isinstance(value, list):
                texts.extend(text_at(item, path=[]) for item in value)
    return "\n".join(texts)


def _content(row: dict[str, Any]) -> str:
    """Return all text of a plain text, chat or web page. Raises TextError if it is damaged."""
    if row["media"] == "text":
        return "\n".join(turn.text for turn in text_probe.parse(row["bytes"]))
    if row["media"] not in ("web", "conversation"):
        raise ConfigError(f"`reference_texts` needs `of: caption` for media `{row['media']}`")
    return "\n".join(part.text for part in web_page.parse(row["bytes"]) if part.text)


def split_words(text: str) -> Words:
    """Return the words of a text in lower case."""
    return tuple(_WORD.findall(unicodedata.normalize("NFKC", text).casefold()))
