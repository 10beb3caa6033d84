"""The direction of an edit, with a tiny random CLIP model and with SigLIP 2."""

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.edits.edit_similarity import EditSimilarity
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.models.image_features import ImageFeatures, features_of


def test_the_edit_direction_compares_the_change_of_features_with_the_instruction(model, photos):
    cat, coffee = (
        decode((photos / name).read_bytes(), 256).rgb for name in ("chelsea.png", "coffee.png")
    )
    encoder = ImageFeatures(model)
    operator = EditSimilarity(encoder)

    # The rows are an edit, an unchanged image, a pair without input and an edit without caption.
    outputs = [coffee, cat, cat, coffee]
    inputs = [cat, cat, None, cat]
    batch = pa.table(
        {
            "image": to_struct(outputs),
            "input_image": to_struct(inputs),
            "caption": ["Make it a coffee.", "Nothing.", "Nothing.", None],
            "error": pa.nulls(4, ERROR_TYPE),
        }
    )
    batch = encoder(batch)
    table = operator(batch)
    edit, unchanged, without_input, without_caption = table.select(
        operator.writes.names
    ).to_pylist()

    # The output of row 1 is the cat, and the output of row 0 is the coffee.
    before, after = features_of(batch, encoder)[1::-1]
    # The expected cos(after - before, text) follows from the text's similarity to each image.
    input_batch = batch.set_column(0, "image", to_struct(inputs)).drop_columns([encoder.column])
    similarity = CaptionSimilarity(encoder)
    text_cosines = [
        similarity(b)["caption_similarity"][0].as_py() for b in (batch, encoder(input_batch))
    ]
    expected = (text_cosines[0] - text_cosines[1]) / np.linalg.norm(after - before)
    assert edit["edit_direction"] == pytest.approx(expected, abs=1e-4)
    assert edit["input_similarity"] == pytest.approx(after @ before, abs=1e-5)

    # The direction is only defined if the image has changed and has a caption.
    assert unchanged["input_similarity"] == pytest.approx(1, abs=1e-5)
    assert unchanged["edit_direction"] is None
    assert set(without_input.values()) == {None}
    assert without_caption == edit | {"edit_direction": None, "names_content": None}


def test_the_published_encoder_separates_an_edit_from_its_reverse(siglip2, photos):
    cat, coffee = (
        decode((photos / name).read_bytes(), 256).rgb for name in ("chelsea.png", "coffee.png")
    )
    instructions = {
        "Turn the cat into a cup of coffee": True,
        "Turn the cup of coffee into a cat": False,
        "Remove the cat": True,
        "Add a cat": False,
    }
    columns = {"image": to_struct([coffee]), "input_image": to_struct([cat])}
    encoder = ImageFeatures(siglip2)
    pair = encoder(pa.table(columns | {"error": pa.nulls(1, ERROR_TYPE)}))
    batch = pa.concat_tables([pair] * 4).append_column("caption", pa.array(instructions))
    directions = EditSimilarity(encoder)(batch)["edit_direction"].to_numpy()
    # The starter's limit is 0.04.
    assert (directions > 0.04).tolist() == list(instructions.values())
