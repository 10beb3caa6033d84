"""Tokens tables that are packed together must have equal metadata, documents and lengths."""

import dataclasses
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import Image, Text
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import noise_variant_table
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.stages.pack.noise_variants import (
    SHARED,
    check_metadata,
    find_mismatch,
    has_images,
)
from tests.schedules import first_scales


def test_the_table_of_a_noise_variant_has_its_number_as_a_suffix() -> None:
    assert noise_variant_table("photos-256") == "tokens/photos-256"
    assert noise_variant_table("photos-256", 2) == "tokens/photos-256-r2"


def test_a_table_without_images_only_needs_the_same_text_vocabulary(
    tmp_path: Path, token_table: Callable[..., TableRecord]
) -> None:
    """A table with images must agree in all shared metadata."""
    storage = Storage(str(tmp_path))
    ids = np.zeros(3, np.int32)
    image = Image(first_scales(0, 1), ids[:1], ids[:1])
    photos = token_table(storage, "photos-256", {"a": ("t2i", [Text(ids), image])})
    texts = token_table(storage, "texts-256", {"b": ("text", [Text(ids)])})
    assert has_images(storage, photos)
    assert not has_images(storage, texts)
    for name in SHARED:
        change = {name: "other"}
        changed_table = dataclasses.replace(photos, metadata=photos.metadata | change)
        with pytest.raises(ConfigError, match=f"tokens/photos-256 has {name} other, but"):
            check_metadata(storage, changed_table, photos)
        changed_table = dataclasses.replace(texts, metadata=texts.metadata | change)
        if name in ("vocabulary_id", "text_vocab_size"):
            with pytest.raises(ConfigError, match=f"tokens/texts-256 has {name} other, but"):
                check_metadata(storage, changed_table, photos)
        else:
            check_metadata(storage, changed_table, photos)


def test_noise_variants_must_have_the_same_documents_and_lengths(
    tmp_path: Path, token_table: Callable[..., TableRecord]
) -> None:
    storage = Storage(str(tmp_path))

    def write(number: int, *lengths: int) -> TableRecord:
        texts = {f"d{i}": ("text", [Text(np.zeros(n, np.int32))]) for i, n in enumerate(lengths)}
        return token_table(storage, f"texts-256-r{number}", texts, part_rows=2)

    # The first argument is the variant's number, and the others are the documents' lengths.
    tokens = write(0, 5, 6, 7, 8)
    # The last argument of `find_mismatch` is the number of the compared part.
    assert all(find_mismatch(storage, tokens, write(1, 5, 6, 7, 8), i) is None for i in (0, 1))

    # Parts have two rows, so the longer last document is in part 1.
    longer = write(2, 5, 6, 7, 9)
    assert find_mismatch(storage, tokens, longer, 0) is None
    message = find_mismatch(storage, tokens, longer, 1)
    assert message is not None
    assert "tokens/texts-256-r2 have different documents or failures in part 1" in message

    # This variant lacks two documents.
    assert find_mismatch(storage, tokens, write(3, 5, 6), 0) is not None
