"""One signature per text, which similar texts share in large parts: for near-duplicates."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_results
from nextscale.operators.text.text_probe import Turn, read_texts

VALUES = 112  # per signature, as FineWeb (G. Penedo et al., arXiv:2406.17557)
END_WORDS = 12  # at each end of the questions, where templates have their blanks

_WORD = re.compile(r"[^\W_]+")


@dataclass(frozen=True)
class Minhash:
    """Write ``minhash``, the signature of a text (see `minhash_signature`).

    It ignores case, punctuation and white space, and is null for texts without words. Row errors
    have the stage ``minhash``.

    Chats often share long instructions or short answers. They are only similar if all of these
    parts are: the questions, the answers, and the first and the last words of the questions.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("minhash", pa.binary(), "", f"{VALUES} MinHash values of word 5-grams, 16 bits each")
    )
    version: ClassVar[int] = 2

    def __call__(self, batch: pa.Table) -> pa.Table:
        texts, errors = read_texts(batch, "minhash")
        signatures = [turns and _sign_turns(turns) for turns in texts]
        return append_results(batch, self.writes, {"minhash": signatures}, errors)


def combine(signatures: Iterable[bytes | None]) -> bytes | None:
    """Return a signature whose similarity to others is the product of those of its parts."""
    parts = [np.frombuffer(signature, "<u2") for signature in signatures if signature]
    return np.sum(parts, axis=0, dtype="<u2").tobytes() if parts else None


def _sign_turns(turns: list[Turn]) -> bytes | None:
    from nextscale.operators.text.minhash_signature import sign  # compiles for seconds

    prompts = "\n".join(turn.text for turn in turns if turn.role != "assistant")
    answers = "\n".join(turn.text for turn in turns if turn.role == "assistant")
    words = [word for turn in turns if turn.role == "user" for word in _WORD.findall(turn.text)]
    ends = (words[:END_WORDS], words[-END_WORDS:]) if len(words) > 2 * END_WORDS else (words,)
    return combine(sign(text, VALUES) for text in (prompts, answers, *map(" ".join, ends)))
