"""Ids, hashes and the identities of vocabularies."""

from pathlib import Path

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra import schema
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import (
    QWEN_VOCABULARY_ID,
    digest,
    doc_id,
    sample_id,
    vocabulary_id,
)
from nextscale.infra.tables import decision_schemas, model_schemas
from nextscale.tokenize_offline import text

# DuckDB does not accept lone surrogates, and real ids are hexadecimal anyway.
TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), max_size=40)


def test_ids_never_change() -> None:
    """Stored tables contain these values."""
    assert sample_id("web", "a/b.jpg") == "c5c7df91f009664c6fa936d942e7fb85"
    assert doc_id("d", "t2i", ["00", "01"]) == "c73f3ea1bfb2f8bfee87422bb558c15c"


@given(st.lists(TEXT, max_size=4), st.lists(TEXT, max_size=4))
def test_digests_are_equal_only_if_their_parts_are_equal(a: list[str], b: list[str]) -> None:
    assert (digest(*a) == digest(*b)) == (a == b)


def test_digests_depend_on_the_boundaries_and_the_order_of_their_parts() -> None:
    assert sample_id("ab", "c") != sample_id("a", "bc")
    assert doc_id("d", "t", ["a", "b"]) != doc_id("d", "t", ["ab"])
    assert doc_id("d", "t", ["a", "b"]) != doc_id("d", "t", ["b", "a"])

    # Even a digest of no parts has 32 hexadecimal digits.
    assert len(digest()) == 32


def test_a_file_name_that_is_not_valid_unicode_still_gets_an_id() -> None:
    # Python represents the invalid byte 0xFF as "\udcff". An id has 32 hexadecimal digits.
    assert len(sample_id("s", "a\udcff.jpg")) == 32


def test_every_column_documents_its_meaning_and_unit() -> None:
    values = vars(schema) | vars(decision_schemas) | vars(model_schemas)
    tables = [v for v in values.values() if isinstance(v, pa.Schema)]
    assert len(tables) >= 5
    for field in (field for table in tables for field in table):
        assert field.metadata[b"meaning"], field.name
        assert b"unit" in field.metadata


def test_the_bundled_vocabulary_has_the_known_id() -> None:
    assert text.identity() == QWEN_VOCABULARY_ID


def test_the_vocabulary_id_of_a_folder_depends_only_on_its_tokenizer_files(tmp_path: Path) -> None:
    for name, content in (("a", "{}"), ("b", "{}"), ("c", "{ }")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "tokenizer.json").write_text(content)
    a, b, c = (vocabulary_id(str(tmp_path / name)) for name in "abc")
    assert a == b != c
    # This file belongs to the model, not to the tokenizer.
    (tmp_path / "b/config.json").write_text("{}")
    assert vocabulary_id(str(tmp_path / "b")) == a
    assert vocabulary_id("Qwen/Qwen2.5-7B") != vocabulary_id("Qwen/Qwen2.5-VL-7B")


def test_a_folder_without_a_tokenizer_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"text tokenizer: expected tokenizer\.json"):
        vocabulary_id(str(tmp_path))
