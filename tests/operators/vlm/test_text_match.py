"""Generated texts are compared with their images by the real SigLIP 2."""

import io
import json

import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.probe import Probe
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.judge import Judge
from nextscale.operators.vlm.transitions import Transitions
from tests.chat_server import chat_server, completion
from tests.operators.video.video_batches import candidates_batch, frame_candidates

TRUE = "A cup of espresso stands on a red saucer, with a spoon beside it."
WRONG = "The sun is setting behind a tall tower. There are many birds in the dark sky."
NO_DESCRIPTION = "It seems that the file did not come through."  # No list of phrases has this.


@pytest.fixture
def answering(siglip2):
    """Return the settings for a server, and the list whose first text it answers."""
    texts = []
    with chat_server(lambda _: (200, completion(texts[0]))) as url:
        encoder = ImageFeatures(siglip2)
        yield {"engine": "openai", "base_url": url, "model": "m", "caption_encoder": encoder}, texts


def coffee(photos, captions):
    files = pa.array([(photos / "coffee.png").read_bytes()] * len(captions), pa.large_binary())
    columns = {"bytes": files, "caption": captions, "error": pa.nulls(len(captions), ERROR_TYPE)}
    return Probe()(pa.table(columns))


def test_a_wrong_caption_only_gives_way_to_a_given_one_that_fits(answering, photos):
    settings, texts = answering
    caption = Caption(**settings)
    batch = caption.encoder(coffee(photos, ["Espresso on a table", "A dog in the snow", None]))

    texts[:] = [TRUE]
    assert caption(batch)["text"].to_pylist() == [TRUE] * 3
    for texts[0] in (WRONG, NO_DESCRIPTION):
        result = caption(batch)
        assert result["text"].to_pylist() == ["Espresso on a table", texts[0], texts[0]]
        assert result["engine"].to_pylist() == ["given", "openai", "openai"]
        assert result["checks"].to_pylist() == [[], ["mismatch"], ["mismatch"]]
        assert [variant["checks"] for variant in result["variants"][0].as_py()] == [
            ["mismatch"],
            [],
        ]


def test_transitions_and_the_free_texts_of_a_judge_are_compared_too(answering, photos):
    settings, texts = answering
    frame = (photos / "coffee.png").read_bytes()
    clips = candidates_batch([frame_candidates(frame, frame)], ["A cup."])
    judge = Judge(**settings, prompt="scene (text): Describe the scene.")
    for text, checks in ((TRUE, []), (WRONG, ["mismatch"]), (NO_DESCRIPTION, ["mismatch"])):
        texts[:] = [text]
        [row] = Transitions(**settings)(clips).to_pylist()
        assert (row["text"], row["checks"]) == ("A cup.", [])
        assert [each["text"] for each in row["transitions"]] == ([] if checks else [text])
        assert [each["text"] for each in row["variants"] or ()] == ([text] if checks else [])

        texts[:] = [json.dumps({"reasons": "None.", "scene": f"Sure! {text}"})]
        [row] = judge(coffee(photos, [None])).select(["scene", "error"]).to_pylist()
        assert (row["scene"] or row["error"]["type"]) == (checks[0] if checks else TRUE)


def test_a_true_last_sentence_does_not_carry_a_wrong_caption(answering, photos):
    settings, texts = answering
    grey = io.BytesIO()
    Image.open(photos / "coffee.png").convert("L").save(grey, "PNG")
    columns = {"bytes": pa.array([grey.getvalue()], pa.large_binary()), "caption": [""]}
    caption = Caption(**settings)
    batch = caption.encoder(Probe()(pa.table(columns | {"error": pa.nulls(1, ERROR_TYPE)})))

    ending = (
        " The light is even, and the tones run from black through grey to white, without any "
        "colour. The image is a black and white photograph."
    )
    true = f"{TRUE} The coffee has a light crema. The saucer stands on a table of wooden boards."
    wrong = f"{WRONG} A fisherman rows across the bay. Three sailing boats lie at a stone pier."
    for start, checks in ((true, []), (wrong, ["mismatch"])):
        texts[:] = [start + ending]
        assert caption(batch)["checks"].to_pylist() == [checks]


@pytest.mark.parametrize(
    ("text", "dropped"),
    [
        ("It slowly turns to the left and then comes to rest.", None),
        ("Slowly, the camera pans to the right.", None),
        ("The scene changes to a red bus that drives through London at night.", "mismatch"),
        ("It looks like the two pictures were not attached to your message.", "no_content"),
    ],
)
def test_a_transition_need_not_name_its_subject_but_needs_content(answering, photos, text, dropped):
    settings, texts = answering
    texts[:] = [text]
    frame = (photos / "coffee.png").read_bytes()
    [row] = Transitions(**settings)(
        candidates_batch([frame_candidates(frame, frame)], ["A cup."])
    ).to_pylist()
    assert [each["text"] for each in row["transitions"]] == ([] if dropped else [text])
    assert [each["checks"] for each in row["variants"] or ()] == ([[dropped]] if dropped else [])


def test_a_language_that_the_encoder_cannot_judge_stays_unchecked(answering, photos):
    settings, texts = answering
    texts[:] = ["สุนัขสีน้ำตาลวิ่งเล่นอยู่บนหิมะในป่าสนยามเช้า"]  # A dog plays in the snow.
    caption = Caption(**settings)
    [row] = caption(caption.encoder(coffee(photos, [None]))).to_pylist()
    assert (row["checks"], row["unchecked"]) == ([], "language")
