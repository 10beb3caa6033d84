"""Identify the language of a text.

Uses py3langid 0.4, a naive Bayes classifier over byte n-grams for 140 languages (M. Lui,
T. Baldwin, "langid.py: An Off-the-shelf Language Identification Tool", ACL 2012; retrained by
A. Barbaresi). The package contains the model. fastText and CLD2 are more accurate on whole pages,
but less on texts as short as captions and chats.
"""

import importlib.util
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, ClassVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.installation import install_command
from nextscale.infra.networks.hub import hash_file
from nextscale.infra.schema import column, make_schema
from nextscale.infra.tables.migrations.library_weights import identify_weights
from nextscale.operators.columns import append_rows
from nextscale.operators.operator import Operator
from nextscale.operators.text.text_probe import Turn, read_texts

UNKNOWN = "und"
MAX_CHARS = 2_000  # Only this many characters at the start of a text are read.

# All languages score below 0.015 if a text contains no n-gram of the model.
_MIN_SCORE = 0.02
_NOT_INSTALLED = f"py3langid is not installed: {install_command('text')}, or set `language` to null"


@dataclass(frozen=True)
class Language(Operator):
    """Write the language of a text and the probability of that language.

    Sentences have scores of 0.6 to 1. Three words can have a score of 0.1 and a wrong language, so
    a rule should use both columns: ``language = 'en' AND language_score > 0.5``. The language is
    ``und`` with score 0 if a text is too short, and ``zxx`` if it consists of numbers or codes.
    """

    modalities: ClassVar[tuple[str, ...]] = ("text",)
    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("language", pa.string(), "ISO 639", "language code (ISO 639-1 if it has one)"),
        column("language_score", pa.float32(), "0..1", "probability of the language"),
    )
    version: ClassVar[int] = 1

    @property
    def identity(self) -> str:
        """The identity of the model's weights. Raises ConfigError if py3langid is missing."""
        return identify_weights(hash_file(_find_model()))

    def __call__(self, batch: pa.Table) -> pa.Table:
        texts, errors = read_texts(batch, "language")
        rows = [None if turns is None else self._identify(turns) for turns in texts]
        return append_rows(batch, self.writes, rows, errors)

    def _identify(self, turns: list[Turn]) -> dict[str, Any]:
        """Return the language code and its probability for the messages of one text."""
        text = "\n".join(turn.text for turn in turns)
        name, score = load_identifier().classify(text[:MAX_CHARS])
        if score < _MIN_SCORE:
            return {"language": UNKNOWN, "language_score": 0.0}
        # Round the score, because the last bits of a float32 sum differ between processors.
        return {"language": name, "language_score": round(score, 4)}


def _find_model() -> Path:
    """Return the file of py3langid's model, without importing it. Raises ConfigError."""
    spec = importlib.util.find_spec("py3langid")
    if spec is None or spec.origin is None:
        raise ConfigError(_NOT_INSTALLED)
    return Path(spec.origin).parent / "data" / "model.npz.xz"


@lru_cache(maxsize=1)
def load_identifier() -> Any:
    """Return py3langid's classifier. Raises ConfigError if the package is not installed."""
    model = _find_model()
    from nextscale.operators.text.language_model import CompiledIdentifier

    return CompiledIdentifier.from_model_file(model, norm_probs=True)
