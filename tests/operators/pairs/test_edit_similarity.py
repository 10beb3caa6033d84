"""The direction of an edit, with a tiny random CLIP model."""

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.models.image_features import ImageFeatures, features_of
from nextscale.operators.pairs.edit_similarity import EditSimilarity


def test_direction_of_an_edit(model, photos):
    cat, coffee = (
        decode((photos / name).read_bytes(), 256).rgb for name in ("chelsea.png", "coffee.png")
    )
    encoder = ImageFeatures(model)
    operator = EditSimilarity(encoder)
    outputs = [coffee, cat, cat, coffee]
    inputs = [cat, cat, None, cat]
    batch = pa.table(
        {
            "image": to_struct(outputs),
            "input_image": to_struct(inputs),
            "caption": ["Replace the cat.", "Nothing.", "Nothing.", None],
            "error": pa.nulls(4, ERROR_TYPE),
        }
    )
    batch = encoder(batch)
    table = operator(batch)
    edit, same, missing, untitled = table.select(operator.writes.names).to_pylist()
    before, after = features_of(batch, encoder)[1::-1]
    # cos(after - before, text), from the similarity of the text with each image
    first = batch.set_column(0, "image", to_struct(inputs)).drop_columns([encoder.column])
    similarity = CaptionSimilarity(encoder)
    from_text = [similarity(b)["caption_similarity"][0].as_py() for b in (batch, encoder(first))]
    expected = (from_text[0] - from_text[1]) / np.linalg.norm(after - before)
    assert edit["edit_direction"] == pytest.approx(expected, abs=1e-4)
    assert edit["input_similarity"] == pytest.approx(after @ before, abs=1e-5)
    assert same == {"input_similarity": pytest.approx(1, abs=1e-5), "edit_direction": None}
    assert set(missing.values()) == {None}
    assert untitled == {"input_similarity": edit["input_similarity"], "edit_direction": None}
