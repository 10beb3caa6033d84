"""A transcription gets a large image, keeps its lines, and is compared with the OCR."""

import base64
import io

import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.probe import Probe
from nextscale.operators.vlm.answers import to_variant
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.caption_style import Style, fill_styles
from nextscale.operators.vlm.stored_answers import Answer
from tests.chat_server import image_urls

PAGE = Style(name="page", prompt="text_rich.txt")
BREAD = "Good bread needs only flour, water, salt and time.\nThe dough rests overnight."
CHINESE = "今天上午，市图书馆举办了儿童阅读活动。"


def check(answer: str, ocr_text: str | None = None, ocr_score: float = 0.95, style=PAGE) -> dict:
    values = {"caption": None, "ocr_text": ocr_text, "ocr_score": ocr_score}
    [filled] = fill_styles([style], values, 2000)
    return to_variant(filled, Answer(answer, None, "stop"), language=None)


@pytest.mark.parametrize(
    "answer",
    [
        "A notice reads:\n\n**CLOSED FOR REPAIRS**\nWe reopen on 3 May.",
        "A poster says:\n\nLost cat. Can you help us? She is grey.",
        "A statement lists:\n\n+ 120.00\n- 45.50",
        "A worksheet has:\n\n7. Name the capital of Peru.\n8. Which river is longest?",
        "A letter ends:\n\nLet me know if you can come on Friday.",
        "A table has:\n\n| fruit | price |\n|---|---|\n| plum | 3 |\nTotal " + "." * 30 + " 3",
    ],
)
def test_a_transcription_loses_nothing(answer):
    for text in (answer, f"<think>Hm.</think>Sure! Here is the transcription:\n\n{answer}"):
        variant = check(text)
        assert (variant["text"], variant["checks"]) == (answer, [])
    assert (
        check(answer, style=Style(name="list", prompt="List it.", verbatim=True))["text"] == answer
    )


@pytest.mark.parametrize(
    ("answer", "ocr_text", "checks"),
    [
        (f'A white page with black text reads "{BREAD}"', BREAD.replace("flour", "fiour"), []),
        (f"A notice reads: {CHINESE}", CHINESE, []),
        ("The text in this image is too small and blurry to be read.", BREAD, ["unread"]),
        ("It needs more time.", BREAD, ["unread"]),
        ('It reads "A Roman legion had about five thousand soldiers."', BREAD, ["unread"]),
        ("A notice reads: 明年夏季，海边将建设新的火车站。", CHINESE, ["unread"]),
        ("Sales rise from 1,520 to 2,466.", "Sales 1520 2466 Cost 1310", []),
        ("I could not read the page. It may be about bread, flour and water.", BREAD, ["refusal"]),
    ],
)
def test_a_transcription_needs_the_words_of_the_ocr(answer, ocr_text, checks):
    variant = check(answer, ocr_text)
    assert (variant["checks"], variant.get("unchecked")) == (checks, None)


@pytest.mark.parametrize(
    ("opening", "closing"),
    [
        ("Sure! ", "Let me know if you need anything else!"),
        ("Certainly! Here's what the image shows:\n\n", "I hope this helps!"),
        ("Sure, I can help with that. ", "Would you like me to summarize it?"),
    ],
)
def test_talk_around_a_transcription_is_removed_unless_the_page_has_it(opening, closing):
    answer = f"{opening}{BREAD}\n\n{closing}"
    assert check(answer, BREAD)["text"] == BREAD
    variant = check(answer, f"{BREAD} {closing}")
    assert (variant["text"], variant["checks"]) == (f"{BREAD}\n\n{closing}", [])


@pytest.mark.parametrize(
    ("answer", "ocr_text", "ocr_score"),
    [
        ("A page reads: Хороший хлеб требует времени.", "Xopown xneb Tpebyet BpeMeHN", 0.9),
        ("A note reads: Meet me at the harbour.", "Mcct mc nt thc hnrbovr todny", 0.6),
        ("A sign over a door reads EXIT.", "EXIT", 0.99),
    ],
)
def test_a_page_that_the_ocr_cannot_read_stays_unchecked(answer, ocr_text, ocr_score):
    variant = check(answer, ocr_text, ocr_score)
    assert (variant["checks"], variant["unchecked"]) == ([], "ocr")


@pytest.mark.parametrize(
    ("settings", "sides"), [({}, [512, 1024, 300]), ({"short_side": 700}, [700, 700, 300])]
)
def test_each_style_has_its_own_image_size_and_key(settings, sides):
    styles = (
        Style(name="photo", prompt="Say."),
        PAGE,
        Style(name="small", prompt="Say.", short_side=300),
    )
    server = {"engine": "openai", "base_url": "http://localhost/v1", "model": "seer"}
    caption = Caption(**server, **settings, styles=styles, per_image=3, probe=Probe())
    file = io.BytesIO()
    Image.new("RGB", (1500, 2000), "white").save(file, "JPEG")
    row = {
        "sample_id": "a",
        "bytes": file.getvalue(),
        "caption": "",
        "ocr_text": "",
        "ocr_score": 0,
    }
    batch = pa.Table.from_pylist([row]).append_column("error", pa.nulls(1, ERROR_TYPE))

    questions = [question for _, question in caption.questions(batch)]
    files = [base64.b64decode(image_urls(item.body())[0].partition(",")[2]) for item in questions]
    assert sorted(Image.open(io.BytesIO(data)).width for data in files) == sorted(sides)
    assert len({question.key for question in questions}) == 3


@pytest.mark.parametrize("has_styles", [False, True])
@pytest.mark.parametrize("addition", ["", " Write in English."])
def test_a_copy_of_the_prompt_must_state_whether_it_is_a_transcription(addition, has_styles):
    def find_style(**settings):
        settings["prompt"] = PAGE.prompt + addition
        if has_styles:
            settings = {"styles": (Style(name="page", **settings),)}
        [style] = Caption(engine="vllm", model="seer", **settings).all_styles
        return style

    with pytest.raises(ConfigError, match="add `transcription: true`"):
        find_style()
    invented = "A letter about the holidays of a family at the lake."
    assert check(invented, BREAD, style=find_style(transcription=True))["checks"] == ["unread"]
    assert check(invented, BREAD, style=find_style(transcription=False))["checks"] == []


def test_a_transcription_beside_styles_is_refused():
    with pytest.raises(ConfigError, match="move it into its style"):
        Caption(engine="vllm", model="seer", styles=(PAGE,), transcription=True)
