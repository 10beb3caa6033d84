"""The text that a caption quotes, compared with the recognised text."""

import pyarrow as pa
import pytest

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.text_rendering import TextRendering, compare_text, quoted_text


def test_rows_get_a_share() -> None:
    error = {"stage": "probe", "type": "corrupt", "message": ""}
    batch = pa.table(
        {
            "caption": ['A sign that says "Keep out".', "A cat.", "A cat.", None, 'A "cat"'],
            "ocr_text": ["KEEP\nOUT", None, "SALE", "SALE", None],
            "error": pa.array([None, None, None, None, error], ERROR_TYPE),
        }
    )
    assert TextRendering()(batch)["text_accuracy"].to_pylist() == [1.0, 1.0, 0.0, None, None]
    assert len(TextRendering()(batch.slice(0, 0))) == 0


def test_quotes_and_similarity() -> None:
    assert quoted_text('“One” and "two three" in 5" letters') == "One two three"
    assert compare_text("open", "oqen") == pytest.approx(0.75)
