"""The texts of a web document are measured as one text."""

import json

import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.text.language import Language
from nextscale.operators.text.minhash import Minhash
from nextscale.operators.text.text_probe import TextProbe
from nextscale.operators.web.web_text import WebText
from tests.operators.web.example_pages import page


def batch(pages: list[bytes | None]) -> pa.Table:
    none = pa.nulls(len(pages), ERROR_TYPE)
    return pa.table({"bytes": pa.array(pages, pa.large_binary()), "error": none})


def test_all_texts_of_a_page_are_measured_as_one_text() -> None:
    pytest.importorskip("py3langid")
    texts = ["The boats came home with the tide.", "And the whole harbour smelled of salt and tar."]
    joined = json.dumps({"text": "\n\n".join(texts)}).encode()
    [row] = WebText()(batch([page(texts[0], "a.png", " ", texts[1])])).to_pylist()
    [expected] = Language()(Minhash()(TextProbe()(batch([joined])))).to_pylist()

    # The blank text does not count, and the other two have 7 and 9 words.
    assert row["num_texts"] == 2
    assert (row["language"], row["num_words"]) == ("en", 16)
    for name in WebText().writes.names:
        if name not in ("num_texts", "num_coordinates"):
            assert row[name] == expected[name]


def test_a_document_without_texts_is_valid() -> None:
    operator = WebText(language=None)
    image_only, bad_json, bad_text, no_bytes = operator(
        batch([page("a.png"), b"{", page("a\0b"), None])
    ).to_pylist()
    assert image_only["error"] is None
    assert [image_only[name] for name in ("num_texts", "num_words", "num_chars", "num_lines")] == [
        0
    ] * 4
    assert image_only["mean_word_chars"] is None

    # Invalid JSON, a NUL character and missing bytes fail their rows.
    types = [row["error"]["type"] for row in (bad_json, bad_text, no_bytes)]
    assert types == ["bad_json", "bad_text", "missing_bytes"]
    assert {row["error"]["stage"] for row in (bad_json, bad_text, no_bytes)} == {"web"}
    assert bad_json["num_words"] is None
    assert operator(batch([])).num_rows == 0


def test_failed_rows_stay_as_they_are() -> None:
    earlier_error = {"stage": "load", "type": "missing", "message": "m"}
    rows = batch([page("Words.")]).set_column(1, "error", pa.array([earlier_error], ERROR_TYPE))
    [row] = WebText(language=None)(rows).to_pylist()
    assert (row["error"], row["num_texts"], row["num_words"]) == (earlier_error, None, None)


def test_language_columns_are_only_written_if_the_language_is_measured() -> None:
    without_language = WebText(language=None).writes.names
    with_language = WebText().writes.names
    assert with_language == [*without_language, "language", "language_score"]

    # These columns of `TextProbe` are never written for a page.
    assert not {"kind", "sha256", "num_turns"} & set(with_language)
