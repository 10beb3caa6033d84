"""One signature per text, which similar texts share in large parts: for near-duplicates."""

from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.columns import append_results
from nextscale.operators.text.text_probe import read_texts

VALUES = 112  # per signature, as FineWeb (G. Penedo et al., arXiv:2406.17557)


@dataclass(frozen=True)
class Minhash:
    """Write ``minhash``, the signature of a text (see `minhash_signature`).

    It ignores case, punctuation and white space, and is null for texts without words. A chat is
    read as the text of its messages. Row errors have the stage ``minhash``.
    """

    reads: ClassVar[tuple[str, ...]] = ("bytes", "error")
    writes: ClassVar[pa.Schema] = make_schema(
        column("minhash", pa.binary(), "", f"{VALUES} MinHash values of word 5-grams, 16 bits each")
    )
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        from nextscale.operators.text.minhash_signature import sign  # compiles for seconds

        texts, errors = read_texts(batch, "minhash")
        signatures = [
            turns and sign("\n".join(turn.text for turn in turns), VALUES) for turns in texts
        ]
        return append_results(batch, self.writes, {"minhash": signatures}, errors)
