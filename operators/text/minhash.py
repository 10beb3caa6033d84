"""MinHash signatures for near-deduplication: similar texts agree in most signature values."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_results
from nextscale.operators.operator import Operator
from nextscale.operators.text.text_probe import Turn, read_texts

VALUES = 112  # Values per signature, as in FineWeb (G. Penedo et al., arXiv:2406.17557).
END_WORDS = 12  # Questions from one template usually differ within this many words of either end.

_WORD = re.compile(r"[^\W_]+")


@dataclass(frozen=True)
class Minhash(Operator):
    """Write ``minhash``, the signature of a text (see `minhash_signature`).

    It ignores case, punctuation and white space, and is null for texts without words. Row errors
    have the stage ``minhash``.

    Different chats often have the same long instruction or the same short answer. Two chats are
    therefore only similar if their questions, their answers, and the first and the last words of
    their questions are all similar.
    """

    modalities: ClassVar[tuple[str, ...]] = ("text",)
    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("minhash", pa.binary(), "", f"{VALUES} MinHash values of word 5-grams, 16 bits each")
    )
    version: ClassVar[int] = 2

    def __call__(self, batch: pa.Table) -> pa.Table:
        texts, errors = read_texts(batch, "minhash")
        signatures = [_sign_turns(turns) if turns else None for turns in texts]
        return append_results(batch, self.writes, {"minhash": signatures}, errors)


def combine(signatures: Iterable[bytes | None]) -> bytes | None:
    """Merge MinHash signatures by adding their values modulo 2**16. None is skipped.

    A sum only matches if all its terms match (or by chance), so the similarity of two merged
    signatures is the product of the individual similarities.
    """
    parts = [np.frombuffer(signature, "<u2") for signature in signatures if signature]
    return np.sum(parts, axis=0, dtype="<u2").tobytes() if parts else None


def _sign_turns(turns: list[Turn]) -> bytes | None:
    """Return one MinHash signature for a text or chat, or None if it has no words.

    A chat's prompts, answers, and both ends of its questions are signed separately and combined.
    Two chats then only match if all of these do, and not through a long common instruction alone.
    """
    # The import is late, because Numba takes seconds to compile this function.
    from nextscale.operators.text.minhash_signature import sign

    prompts = "\n".join(turn.text for turn in turns if turn.role != "assistant")
    answers = "\n".join(turn.text for turn in turns if turn.role == "assistant")
    question_words = []
    for turn in turns:
        if turn.role == "user":
            question_words += _WORD.findall(turn.text)

    texts = [prompts, answers]
    if len(question_words) > 2 * END_WORDS:
        texts.append(" ".join(question_words[:END_WORDS]))
        texts.append(" ".join(question_words[-END_WORDS:]))
    else:
        texts.append(" ".join(question_words))
    return combine(sign(text, VALUES) for text in texts)
