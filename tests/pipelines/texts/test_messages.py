"""Everything that changes the meaning of a chat is used, or fails the row by its name."""

import base64
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError, parse
from nextscale.operators.web import web_page
from nextscale.pipelines.sources.first_samples import check_samples
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.source import Source

TEXTS = Source(name="s", kind="jsonl", path="/data")
CONVERSATIONS = Source(name="s", kind="jsonl", path="/data", media="conversation")
THOUGHT = "<think>\nHm.\n</think>\n\nA."


def chat(question="Q?", answer="A.", **fields):
    messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    return {"messages": [messages[0], messages[1] | fields]}


def turns(row):
    return [tuple(turn) for turn in parse(TEXTS.modality.content(TEXTS, row))]


def parts(row):
    page = web_page.parse(CONVERSATIONS.modality.content(CONVERSATIONS, row))
    return [(part.role[0], part.text or [part.image]) for part in page]


Q = ("user", "Q?", True)
A = ("assistant", "A.", True)
SYSTEM = ("system", "S.", True)
CHATS = [
    (chat(reasoning_content="Hm."), [Q, ("assistant", THOUGHT, True)]),
    (chat(thinking="Hm.", reasoning=None), [Q, ("assistant", THOUGHT, True)]),
    (
        chat(answer=[{"type": "thinking", "thinking": "Hm."}, {"type": "text", "text": "A."}]),
        [Q, ("assistant", THOUGHT, True)],
    ),
    ({"question": "Q?", "answer": "A.", "reasoning": "Hm."}, [Q, ("assistant", THOUGHT, True)]),
    (chat() | {"reasoning": "off", "tools": "[]", "images": [], "label": True}, [Q, A]),
    (chat(weight=0), [Q, ("assistant", "A.", False)]),
    (chat(masked=True), [Q, ("assistant", "A.", False)]),
    (chat(thinking=[{"text": "Hm."}]) | {"reasoning": "high"}, [Q, ("assistant", THOUGHT, True)]),
    (chat(thinking=[{"text": "Hm."}]) | {"reasoning": "medium"}, [Q, ("assistant", THOUGHT, True)]),
    ({"question": "Q?", "context": "C.", "answer": "A."}, [("user", "Q?\nC.", True), A]),
    ({"text": "A title", "conversations": chat()["messages"]}, [Q, A]),
    (chat(loss=False), [Q, ("assistant", "A.", False)]),
    (chat() | {"system": "S."}, [SYSTEM, Q, A]),
    (
        {"query": "Q?", "response": "A.", "history": [["Q?", "A."]], "system": "S."},
        [SYSTEM, Q, A, Q, A],
    ),
    ({"instruction": "Q?", "input": "", "output": "A."}, [Q, A]),
    ({"conversations": [{"from": "human", "value": "Q?"}, {"from": "gpt", "value": "A."}]}, [Q, A]),
    ({"text": "<|im_start|>user\nQ?<|im_end|>\n<|im_start|>assistant\nA.<|im_end|>\n"}, [Q, A]),
]


@pytest.mark.parametrize(("row", "expected"), CHATS)
def test_fields_become_messages(row, expected):
    """Each expected message is a tuple (role, text, has_loss)."""
    assert turns(row) == expected


# The third chat mixes strings and lists in `content`, which one Parquet column cannot store.
@pytest.mark.parametrize(("row", "expected"), CHATS[:2] + CHATS[3:])
def test_parquet_rows_give_the_same_messages_as_json_rows(
    tmp_path, workspace, index, fetched, row, expected
):
    pq.write_table(pa.Table.from_pylist([row]), tmp_path / "a.parquet")
    source = Source(name="s", kind="parquet", path=tmp_path, media="text")
    [data] = fetched(source, index(workspace, source)).values()
    assert [tuple(turn) for turn in parse(data)] == expected


@pytest.mark.parametrize(
    ("row", "name"),
    [
        (chat(tool_calls=[{"id": "1"}]), "`tool_calls`"),
        ({"question": "Q?", "choices": ["a", "b"], "answer": "B"}, "`choices`"),
        (chat() | {"images": [], "image_path": "a.jpg"}, "`image_path`"),
        (chat() | {"figure": {"bytes": b"file"}}, "`figure`"),
        ({"text": "<image>\nA cat.", "image": "a.jpg"}, "`image`"),
        ({"text": "<|start|>user<|message|>Q?"}, "start"),
        ({"text": "<|im_start|>user<|im_sep|>Q?<|im_end|>"}, "im_start"),
        ({"text": "[gMASK]<sop><|user|>Q?<|assistant|>A."}, "user"),
        (chat(weight=0.5), "`weight: 0.5`"),
        (chat(channel="analysis"), "`channel: analysis`"),
        (chat(role="tool"), "'tool'"),
        (chat([{"type": "input_audio", "input_audio": {}}]), "`input_audio`"),
        (chat() | {"tools": '[{"name": "f"}]'}, "`tools`"),
        (chat() | {"video": "a.mp4"}, "`video`"),
        (chat() | {"kto_tag": False}, "`kto_tag: false`"),
        (chat() | {"image": "a.jpg"}, "`image`.*init conversations"),
        (chat([{"type": "image_url", "image_url": {"url": "a.jpg"}}]), "init conversations"),
        (chat("<img>a.jpg</img>\nQ?"), "init conversations"),
        (chat("<image>\nQ?"), "`<image>`"),
        (chat("What is this? <image>"), "`<image>`"),
        (chat("What does <image 1> show?"), "`<image 1>`, but 0 images"),
        (chat("<|image_1|>\nQ?"), "`<image 1>`"),
        (chat("<img>\nQ?"), "`<image>`"),
        (chat("<Img><ImageHere></Img> Q?"), "`<image>`"),
        (chat("(<image>./</image>)\nQ?"), "`<image>`"),
        (chat("Describe <image> in detail."), "`<image>`"),
        (chat("What is <image_1>?") | {"image_1": "a.jpg"}, "`image_1`.*init conversations"),
        ({"text": "<image 1> shows a cat.", "image_1": "a.jpg"}, "`image_1`"),
        (chat("<video>What happens?"), "`<video>`"),
        ({"messages": chat()["messages"][:1], "chosen": "A.", "rejected": "B."}, "`chosen`"),
        ({"messages": [{"role": "system", "content": "S."}], "system": "T."}, "`system`"),
        ({"text": "<s>[INST] Q? [/INST] A.</s>"}, r"`\[INST\]`"),
        ({"text": "<|begin_of_text|><|start_header_id|>user<|end_header_id|>Q?"}, "header_id"),
        ({"text": "<|im_start|>user\nQ?<|im_end|>\n<|im_start|>assistant\nA"}, "im_start"),
        ({"prompt": "<start_of_turn>user\nQ?", "response": "A."}, "start_of_turn"),
    ],
)
def test_an_unsupported_field_or_token_is_named_in_the_error(row, name):
    with pytest.raises(TextError, match=name):
        turns(row)


@pytest.mark.parametrize(
    "text",
    [
        "How do I use the <video> tag?",
        "Why does <img> need an alt text?",
        "Run `compare <image1> <image2>`",
        "<image> is an element of SVG.",
        "LLaVA starts its prompts with `<image>`",
        "```html\n<video>\n```",
        "<audio>\n  <source src='a.ogg'>\n</audio>",
        "Qwen starts a message with <|im_start|>user\nand ends it.",
        "[INST] starts a question for Llama 2.",
    ],
)
def test_a_text_that_only_mentions_a_placeholder_is_kept(text):
    """`turns` returns tuples (role, text, has_loss). A plain text has no role."""
    assert turns({"text": text}) == [(None, text, True)]
    assert turns(chat(text, text)) == [("user", text, True), ("assistant", text, True)]


DATA = "data:;base64," + base64.b64encode(b"file").decode()
ASKED = [("u", ["a.jpg"]), ("u", "Q?"), ("a", "A.")]
IMAGE_PART = {"type": "image", "text": None}
TEXT_PART = {"type": "text", "text": "Q?"}


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (chat("<image>\nQ?") | {"image": "a.jpg"}, ASKED),  # LLaVA
        (chat("Q?\n<image>") | {"image": "a.jpg"}, [ASKED[1], ASKED[0], ASKED[2]]),
        (chat("<image>Q?") | {"images": [{"bytes": None, "path": "a.jpg"}]}, ASKED),  # ms-swift
        (chat([{"type": "image_url", "image_url": {"url": "a.jpg"}}, TEXT_PART]), ASKED),  # OpenAI
        (chat([{"type": "image", "image": "a.jpg"}, TEXT_PART]), ASKED),  # Qwen2-VL
        (chat([IMAGE_PART, TEXT_PART]) | {"images": ["a.jpg"]}, ASKED),  # TRL
        (chat("<img>a.jpg</img>\nQ?"), ASKED),  # Qwen-VL
        (
            {"texts": [{"user": "Q?", "assistant": "A."}], "images": [{"bytes": b"file"}]},
            [("u", [DATA]), *ASKED[1:]],  # The Cauldron
        ),
        (
            chat("Is <image> older than <image>?", "No: <image>") | {"images": ["a", "b", "c"]},
            [
                ("u", "Is"),
                ("u", ["a"]),
                ("u", "older than"),
                ("u", ["b"]),
                ("u", "?"),
                ("a", "No:"),
                ("a", ["c"]),
            ],
        ),
        (
            chat("<image>\nWhat does <image> mean here?") | {"image": "a.jpg"},
            [ASKED[0], ("u", "What does <image> mean here?"), ASKED[2]],
        ),
        (chat(), ASKED[1:]),
        (chat("<|image_1|>\nQ?") | {"images": ["a.jpg"]}, ASKED),  # Phi-3 Vision
        (chat("<image_0>Q?") | {"image": "a.jpg"}, ASKED),
        (chat("<img>\nQ?") | {"image": "a.jpg"}, ASKED),
        (
            {"question": "Is <image 2> like <image 2>?", "answer": "A."}  # MMMU
            | {"image_1": {"bytes": b"file"}, "image_2": "b", "image_3": None},
            [("u", [DATA]), ("u", "Is"), ("u", ["b"]), ("u", "like image 2?"), ASKED[2]],
        ),
        (
            chat("<image>\nWhat is <image 1>?") | {"image": "a.jpg"},
            [ASKED[0], ("u", "What is image 1?"), ASKED[2]],
        ),
        (chat([{"image": "a.jpg", "text": "Q?"}]) | {"images": ["a.jpg"]}, ASKED),
        (chat([IMAGE_PART | {"index": 1}, TEXT_PART]) | {"images": ["b.jpg", "a.jpg"]}, ASKED),
        (chat(answer="A.\n<image>", images=["a.jpg"]), [*ASKED[1:], ("a", ["a.jpg"])]),
    ],
)
def test_images_are_inserted_at_their_placeholders(row, expected):
    """Each part is (role, text) or (role, [image]), with "u" for user and "a" for assistant."""
    assert parts(row) == expected


def test_placeholders_without_images_fail_the_row():
    with pytest.raises(TextError, match="`<image 2>`, but 1 images"):
        parts(chat("Is <image 1> like <image 2>?") | {"image_1": "a.jpg", "image_3": "c.jpg"})
    with pytest.raises(TextError, match="2 times `<image>`, but 1 images"):
        parts(chat("<image>\n<image>\nQ?") | {"image": "a.jpg"})
    with pytest.raises(TextError, match="2 times `<image>`, but 1 images"):
        parts(chat("Compare <image> and <image> please") | {"image": "a.jpg"})


def test_unknown_fields_are_listed_once(tmp_path, workspace, caplog):
    row = json.dumps(chat(mood="calm") | {"origin": "web", "system": "S."})
    (tmp_path / "a.jsonl").write_text(f"{row}\n" * 3)
    source = Source(name="s", kind="jsonl", path=tmp_path)
    # Three rows and two checks must give only one warning.
    for _ in range(2):
        check_samples(Storage(str(workspace)), source, list_source(source), needs_captions=False)
    assert caplog.messages == [
        "  source `s`: the columns origin are only in `metadata`, and the fields mood of messages "
        "are not used"
    ]


@pytest.mark.parametrize(
    "placeholder",
    [
        "<__dj__image>",
        "<img><|image_1|></img>",
        "(<image>./</image>)",
        "<Img><ImageHere></Img>",
        "<img><IMG_CONTEXT><IMG_CONTEXT></img>",
    ],
)
def test_nothing_remains_of_a_placeholder(placeholder):
    # `ASKED` consists of the image a.jpg, the question "Q?" and the answer "A.".
    assert parts(chat(f"{placeholder}\nQ?") | {"image": "a.jpg"}) == ASKED


@pytest.mark.parametrize("end", ["</s>", " <|__dj__eoc|>", "<|im_end|>\n<|endoftext|>"])
def test_end_tokens_are_removed(end):
    # `Q` and `A` are the plain messages "Q?" and "A.".
    assert turns(chat(answer=f"A.{end}")) == [Q, A]
    assert turns({"text": f"A.{end}"}) == turns({"text": "A."})


@pytest.mark.parametrize(
    "text", ["It ends with <|im_end|>", "<|endoftext|>", 'eos = "</s>"', "Now 5, not <s>9</s>"]
)
def test_mentions_of_end_tokens_stay(text):
    # A turn is (role, text, has_loss). These are the texts of the answer and of the only turn.
    assert turns(chat(answer=text))[1][1] == text
    assert turns({"text": text})[0][1] == text


def test_objects_fill_their_placeholders_in_order():
    row = chat("<image><ref-object> and <ref-object>?", '<bbox> {"point_2d": <bbox>}')
    objects = {"ref": ["cup", "spoon"], "bbox": [[0, 0, 1, 1], [0.5, 0.25]], "bbox_type": "norm1"}
    # The first part is the image. Each part is a pair (role, text).
    _, question, answer = parts(row | {"image": "a.jpg", "objects": objects})
    assert question[1] == "cup and spoon?"
    assert answer[1] == '{"bbox_2d": [0.000, 0.000, 1.000, 1.000]} {"point_2d": [0.500, 0.250]}'


@pytest.mark.parametrize(
    "objects",
    [
        # The objects are missing, are not a dictionary, lack a box, have three coordinates, or
        # exceed the range from 0 to 1.
        None,
        ["cup"],
        {"ref": ["cup"]},
        {"ref": ["cup"], "bbox": [[1, 2, 3]]},
        {"ref": ["cup"], "bbox": [[1, 2]], "bbox_type": "norm1"},
    ],
)
def test_objects_that_do_not_fit_fail_the_row(objects):
    with pytest.raises(TextError, match="`objects"):
        parts(chat("<image>Find <ref-object>.", "<bbox>") | {"image": "a.jpg", "objects": objects})


@given(st.text(min_size=1).filter(lambda text: "<" not in text))
def test_the_bytes_that_name_a_text_are_those_of_the_standard_library(text):
    for row in ({"text": text}, chat(answer=text, loss=False)):
        assert TEXTS.modality.content(TEXTS, row) == json.dumps(row, ensure_ascii=False).encode()


@pytest.mark.parametrize("row", [chat() | {"system": b"S."}, {"text": "Half a pair: \ud83d"}])
def test_a_value_that_is_not_text_fails_its_row(row):
    with pytest.raises(TextError):
        TEXTS.modality.content(TEXTS, row)
