"""The text that a caption quotes, compared with the recognised text."""

import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.text_rendering import TextRendering, compare_text, quoted_text


def test_text_accuracy_compares_the_quoted_text_with_the_recognised_text() -> None:
    error = {"stage": "probe", "type": "corrupt", "message": ""}
    batch = pa.table(
        {
            "caption": ['A sign that says "Keep out".', "A cat.", "A cat.", None, 'A "cat"'],
            "ocr_text": ["KEEP\nOUT", None, "SALE", "SALE", None],
            "error": pa.array([None, None, None, None, error], ERROR_TYPE),
        }
    )
    # A caption without quotes expects no text. Rows without a caption or with an error are null.
    assert TextRendering()(batch)["text_accuracy"].to_pylist() == [1.0, 1.0, 0.0, None, None]
    assert len(TextRendering()(batch.slice(0, 0))) == 0


def test_quotes_are_extracted_and_texts_are_compared_by_characters() -> None:
    # Curly and straight quotes count, but the unpaired inch mark does not.
    assert quoted_text('“One” and "two three" in 5" letters') == "One two three"
    # Three of the four characters match.
    assert compare_text("open", "oqen") == pytest.approx(0.75)
