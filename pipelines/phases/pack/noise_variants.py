"""Compare tokens tables that are packed together, above all noise variants.

Self-correction draws the codes that the model reads (`tokenize_offline.correction`). Noise variants
are tables with the same documents and lengths, but different noise. Copy c of a document comes from
variant c modulo their number, so that repeated documents do not repeat the same wrong codes.
"""

from collections.abc import Mapping
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import Vocabulary
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.packing.slices import COUNTS

SHARED = ("tokenizer_id", "vocabulary_id", "num_codes", "text_vocab_size", "level")
"""Metadata that must be equal in all tokens tables of a set of packs."""

OF_TOKENIZER = ("bitwise", "schedules")
"""Metadata that `tokenizer_id` and `level` determine."""

IMAGE_METADATA = ("tokenizer_id", "num_codes", "level")
"""Metadata that may differ in tables without images."""


def vocabulary_of(tokens: TableRecord) -> Vocabulary:
    """Return the vocabulary of tokens or packs."""
    sizes = tokens.metadata["num_codes"], tokens.metadata["text_vocab_size"]
    return Vocabulary(*sizes, tokens.metadata.get("bitwise", False))


def noise_variant_table(name: str, noise_variant: int = 0) -> str:
    """Return the table of a noise variant: ``tokens/<name>``, ``tokens/<name>-r1`` and so on."""
    return Tables.TOKENS.of(f"{name}-r{noise_variant}") if noise_variant else Tables.TOKENS.of(name)


def find_differences(
    storage: Storage, tokens: TableRecord, expected: Mapping[str, Any]
) -> list[str]:
    """Return the names of the metadata that must be equal to ``expected``, but differ."""
    names = [name for name in SHARED if tokens.metadata[name] != expected[name]]
    if names and not has_images(storage, tokens):
        return [name for name in names if name not in IMAGE_METADATA]
    return names


def check_metadata(storage: Storage, tokens: TableRecord, expected: TableRecord) -> None:
    """Raise ConfigError if two tokens tables cannot be packed together."""
    for name in find_differences(storage, tokens, expected.metadata):
        raise ConfigError(
            f"{tokens.table} has {name} {tokens.metadata[name]}, but {expected.table} has "
            f"{expected.metadata[name]}: run `nextscale run --until tokenize` again for one of them"
        )


def has_images(storage: Storage, tokens: TableRecord) -> bool:
    """Return whether a tokens table has documents of a task other than ``text``."""
    parts = (storage.read_table(tokens.path(i), ["task"]) for i in range(len(tokens.parts)))
    return any(pc.any(pc.not_equal(part["task"], "text")).as_py() for part in parts)


def find_mismatch(
    storage: Storage,
    tokens: TableRecord,
    noise_variant: TableRecord,
    part: int,
    first_part: int = 0,
) -> str | None:
    """Return an error message if a noise variant has other documents or lengths in a part.

    The records may list only the parts of their tables from ``first_part`` on.
    """
    if len(tokens.parts) == len(noise_variant.parts):
        rows, other_rows = (
            _read_lengths(storage, table.path(part)) for table in (tokens, noise_variant)
        )
        if rows.equals(other_rows):
            return None
    return (
        f"{tokens.table} and its noise variant {noise_variant.table} have different documents or "
        f"failures in part {first_part + part}: run `nextscale run --until tokenize` or "
        "`nextscale workspace retry`"
    )


def _read_lengths(storage: Storage, path: str) -> pa.Table:
    """Read the ids and lengths of documents, and which of them failed, but not with which error."""
    rows = storage.read_table(path, ["doc_id", *COUNTS, "error"])
    index = rows.schema.get_field_index("error")
    return rows.set_column(index, "error", rows["error"].is_null()).combine_chunks()
