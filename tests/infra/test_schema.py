"""Ids and sampling are the same in Python and in SQL."""

from pathlib import Path

import duckdb
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nextscale.infra import schema
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import (
    QWEN_VOCABULARY_ID,
    digest,
    doc_id,
    sample_id,
    uniform,
    uniform_sql,
    vocabulary_id,
)
from nextscale.tokenize_offline import text

# DuckDB does not accept lone surrogates, and real ids are hexadecimal anyway.
TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), max_size=40)


@pytest.mark.integration
@given(st.lists(TEXT, min_size=1, max_size=20), st.integers(-(2**63), 2**63))
@settings(max_examples=50, deadline=None)
def test_uniform_gives_the_same_values_in_python_and_in_sql(ids: list[str], seed: int) -> None:
    table = pa.table({"i": list(range(len(ids))), "id": pa.array(ids, pa.string())})
    with duckdb.connect() as con:
        con.register("t", table)
        sql_rows = con.execute(f"SELECT {uniform_sql('id', seed)} FROM t ORDER BY i").fetchall()
    assert [value for (value,) in sql_rows] == [uniform(id_, seed) for id_ in ids]


def test_uniform_values_are_evenly_spread_and_depend_on_the_seed() -> None:
    ids = [sample_id("s", str(i)) for i in range(4000)]
    values = [uniform(id_, 1) for id_ in ids]
    assert all(0 <= value < 1 for value in values)
    # Each tenth of the range should have about 400 of the 4,000 values.
    tenths = [sum(int(value * 10) == i for value in values) for i in range(10)]
    assert max(tenths) < 500 > 300 < min(tenths)

    # With independent seeds, both values are below 0.5 for about a quarter of the ids.
    other_values = [uniform(id_, 2) for id_ in ids]
    num_both_low = sum(a < 0.5 and b < 0.5 for a, b in zip(values, other_values, strict=True))
    assert 900 < num_both_low < 1100


def test_ids_never_change() -> None:
    """Stored tables contain these values."""
    assert sample_id("web", "a/b.jpg") == "c5c7df91f009664c6fa936d942e7fb85"
    assert doc_id("d", "t2i", ["00", "01"]) == "c73f3ea1bfb2f8bfee87422bb558c15c"
    assert uniform("00", 0) == 0.7771048379122639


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
    tables = [v for v in vars(schema).values() if isinstance(v, pa.Schema)]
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
