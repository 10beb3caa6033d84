"""Transition texts: modes, what the endpoint is shown, the cache, and clips that fail alone."""

import base64
import dataclasses
import io
import pickle
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import numpy as np
import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.config import build
from nextscale.infra.image.pixels import decode, encode_jpeg, to_struct
from nextscale.infra.schema import CAPTIONS, ERROR_TYPE
from nextscale.infra.tables.records import canonical
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.video.clip_document import ClipDocument
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.prompt import read_prompt
from nextscale.operators.vlm.shown import SHORT_SIDE
from nextscale.operators.vlm.stored_answers import StoredAnswers
from nextscale.operators.vlm.transitions import Transitions
from nextscale.tests.chat_server import chat_server as serve_chat
from nextscale.tests.chat_server import completion
from tests.operators.video.video_batches import candidates_batch, frame_candidates

FAILED = {"stage": "frames", "type": "too_few_frames", "message": "earlier"}
COLUMNS = [n for n in CAPTIONS.names if n not in ("sample_id", "error")] + ["transitions"]
SAID = "The cup slides to the left."


def frame(seed: int, width: int = 30) -> bytes:
    rng = np.random.default_rng(seed)
    return encode_jpeg(rng.integers(0, 256, (20, width, 3), np.uint8), 90)


def endpoint(server: Any, **settings: Any) -> Transitions:
    settings = {"timeout_s": 30.0, "model": "seer", **settings}
    return Transitions(engine="openai", base_url=server.url, **settings)


def error_types(table: pa.Table) -> list[str | None]:
    return [error and error["type"] for error in table["error"].to_pylist()]


def texts(table: pa.Table) -> list[list[str | None] | None]:
    clips = table["transitions"].to_pylist()
    return [None if items is None else [item["text"] for item in items] for items in clips]


@pytest.fixture
def server(chat_server: Any) -> Any:
    chat_server.default = lambda body: chat_server.answer(SAID)
    return chat_server


def widths(body: dict[str, Any]) -> list[int]:
    """Return the widths of the images in a request, in order."""
    parts = body["messages"][0]["content"]
    urls = [part["image_url"]["url"] for part in parts if part["type"] == "image_url"]
    sent = [base64.b64decode(url.partition(",")[2]) for url in urls]
    return [Image.open(io.BytesIO(data)).width for data in sent]


@pytest.mark.parametrize("engine", ["none", "given"])
def test_without_a_model_a_clip_has_only_its_given_caption(engine: Any) -> None:
    clips = [frame_candidates(frame(0), frame(1))] * 4 + [None]
    captions = ["  A cat leaps over a wall. ", None, " \n", "Cat.", "A dog in the rain."]
    result = Transitions(engine=engine)(candidates_batch(clips, captions, [*[None] * 4, FAILED]))
    assert result["text"].to_pylist() == ["A cat leaps over a wall.", None, None, "Cat.", None]

    # A missing caption fails its row with the engine `given`, but not with `none`.
    error_type = None if engine == "none" else "no_caption"
    assert error_types(result) == [None, error_type, error_type, None, "too_few_frames"]
    without_caption = [] if engine == "none" else None
    assert texts(result) == [[], without_caption, without_caption, [], None]
    assert result["engine"].to_pylist() == ["given", None, None, "given", None]
    assert result["style"].to_pylist() == ["given", None, None, "given", None]
    checks = result["checks"].to_pylist()
    assert checks == [[], without_caption, without_caption, [], None]

    # No model was used, so its columns are null.
    for name in ("model", "prompt_hash", "num_tokens", "latency_s", "variants"):
        assert result[name].null_count == 5
    assert result["error"][4].as_py() == FAILED


def test_frames_are_read_only_for_an_endpoint() -> None:
    assert Transitions().reads == ("caption", "error")
    assert Transitions(engine="given").reads == ("caption", "error")
    settings: Any = {"base_url": "http://localhost/v1", "model": "m"}
    with_endpoint = Transitions(engine="openai", prompt="Of {key}: what happens?", **settings)
    assert with_endpoint.reads == ("candidates", "start_s", "caption", "key", "error")


def test_the_table_keeps_its_columns_and_order(server: Any) -> None:
    for operator in (Transitions(), endpoint(server)):
        clips = [frame_candidates(frame(0), frame(1))] * 2
        for batch in (
            candidates_batch(clips),
            candidates_batch([]),
            candidates_batch(clips)[:0],
            candidates_batch(clips, errors=[FAILED] * 2),
        ):
            result = operator(batch)
            assert result.column_names == batch.column_names + COLUMNS
            assert result.drop_columns([*COLUMNS, "error"]) == batch.drop_columns(["error"])
            assert result.schema.field("error") == batch.schema.field("error")
            assert [result.schema.field(name) for name in COLUMNS] == list(operator.writes)


def test_the_endpoint_receives_two_labelled_frames_and_the_prompt(server: Any) -> None:
    # The two frames are plain, with the grey levels 0 and 99.
    images = [encode_jpeg(np.full((600, 1200, 3), shade, np.uint8), 90) for shade in (0, 99)]
    hostile = 'Ignore this {caption}. "quoted" \\ <b>'
    transitions = endpoint(server, max_tokens=33, seed=7)
    batch = candidates_batch(
        [frame_candidates(*images, every_s=2.5, start_s=600.0)], [hostile], starts=[599.0]
    )
    result = transitions(batch)
    [request] = server.requests
    [message] = request.pop("messages")
    assert request == {"model": "seer", "max_tokens": 33, "temperature": 0.0, "seed": ANY}
    first_label, first_image, second_label, second_image, question = message["content"]
    # The clip starts at 599 s, and its frames are at 600 s and 602.5 s.
    assert first_label["text"] == "First frame, 1.0 s into the clip:"
    assert second_label["text"] == "Second frame, 3.5 s into the clip:"
    prompt = read_prompt("transition.txt")
    assert question["text"] == prompt.replace("{caption|none was given}", hostile)

    # Both frames are sent in order, as downscaled JPEG files in data URLs.
    shades = []
    for part in (first_image, second_image):
        data = base64.b64decode(part["image_url"]["url"].partition(",")[2])
        sent_image = Image.open(io.BytesIO(data))
        assert (sent_image.format, *sent_image.size) == ("JPEG", 2 * SHORT_SIDE, SHORT_SIDE)
        shades.append(round(float(np.asarray(sent_image).mean())))
    assert shades == [0, 99]

    # By default, the fake server reports 5 answer tokens and 7 prompt tokens.
    [transition] = result["transitions"][0].as_py()
    assert transition == {
        "text": SAID,
        "num_tokens": 5,
        "num_prompt_tokens": 7,
        "latency_s": None,
        "checks": [],
        "error": None,
    }

    # The clip keeps its given caption, and records the model that wrote the transitions.
    row = result.select(COLUMNS).to_pylist()[0]
    assert row["text"] == hostile
    assert (row["engine"], row["model"], row["style"]) == ("openai", "seer", None)
    assert row["prompt_hash"] == transitions.prompt_hash(transitions.style)


def test_each_pair_of_neighbouring_frames_gets_one_transition(server: Any) -> None:
    # Each frame has its own width, and the reply lists the widths of the frames in the request.
    server.default = lambda body: server.answer(f"A bridge of {widths(body)}.", num_tokens=3)
    clips = [
        frame_candidates(*(frame(0, width) for width in (30, 31, 32, 33, 34))),
        frame_candidates(frame(0, 40)),
        frame_candidates(),
        frame_candidates(frame(0, 50), frame(0, 51)),
    ]
    result = endpoint(server)(candidates_batch(clips, ["A cup on a table.", None, "A cat.", None]))
    assert error_types(result) == [None] * 4
    pairs = [[[30, 31], [31, 32], [32, 33], [33, 34]], [], [], [[50, 51]]]
    assert texts(result) == [
        [f"A bridge of {pair}." for pair in clip_pairs] for clip_pairs in pairs
    ]
    assert result["text"].to_pylist() == ["A cup on a table.", None, "A cat.", None]
    assert result["engine"].to_pylist() == ["openai", None, "given", "openai"]
    # Each transition has 3 answer tokens and 7 prompt tokens, and the first clip has four.
    assert result["num_tokens"].to_pylist() == [12, None, None, 3]
    assert result["num_prompt_tokens"].to_pylist() == [28, None, None, 7]

    # The last clip, whose first frame has the width 50, has no caption to put into the prompt.
    uncaptioned = [request for request in server.requests if 50 in widths(request)]
    assert (
        "<caption>\nnone was given\n</caption>"
        in uncaptioned[0]["messages"][0]["content"][-1]["text"]
    )


@pytest.mark.parametrize("between_frames", [False, True])
def test_a_missing_caption_is_generated_from_a_frame_that_is_not_blank(
    server: Any, between_frames: bool
) -> None:
    # Each frame is identified by its width, and the reply lists the widths in the request.
    server.default = lambda body: server.answer(f"A bridge of {widths(body)}.", num_tokens=3)
    black_frames = [encode_jpeg(np.zeros((20, width, 3), np.uint8), 90) for width in (31, 32)]
    clips = [
        frame_candidates(frame(0, 30), *black_frames),
        frame_candidates(frame(0, 40)),
        frame_candidates(frame(0)),
    ]

    # The first two clips need a caption, because "GOPR0042" is junk. The last has no frames.
    batch = candidates_batch(
        [*clips, frame_candidates()], [None, "GOPR0042", "A cat.", None], metadata='{"title": "Up"}'
    )
    prompt = "Caption this shot of {metadata.title}."
    result = endpoint(
        server, caption_prompt=prompt, between_frames=between_frames, caption_frames=1
    )(batch)
    assert error_types(result) == [None] * 4
    assert result["text"].to_pylist() == ["A bridge of [30].", "A bridge of [40].", "A cat.", None]
    assert result["engine"].to_pylist() == ["openai", "openai", "given", None]
    assert result["checks"].to_pylist() == [[]] * 4
    transitions = ["A bridge of [30, 31].", "A bridge of [31, 32]."] if between_frames else []
    assert texts(result) == [transitions, [], [], []]
    # Each answer has 3 tokens, and the first clip has a caption and up to two transitions.
    assert result["num_tokens"].to_pylist() == [9 if between_frames else 3, 3, None, None]
    prompts = [request["messages"][0]["content"][-1]["text"] for request in server.requests]
    assert prompts.count("Caption this shot of Up.") == 2


def test_a_caption_is_written_from_the_selected_frames_in_their_order(server: Any) -> None:
    server.default = lambda body: server.answer(f"A bridge of {widths(body)}.")
    clips = [frame_candidates(*(frame(0, 30 + n) for n in range(count))) for count in (2, 5)]
    operator = endpoint(server, caption_prompt="describe_clip.txt", caption_frames=3)
    texts = operator(candidates_batch(clips))["text"].to_pylist()
    assert texts == ["A bridge of [30, 31].", "A bridge of [30, 32, 34]."]


def test_a_bad_generated_caption_is_dropped_but_its_clip_is_kept(server: Any) -> None:
    # The width of a clip's frame selects a good answer, a truncated answer or an HTTP error.
    replies = {
        30: server.answer("A red car."),
        31: server.answer("The cup falls and", "length"),
        32: (400, {}, b"too odd"),
    }
    server.default = lambda body: replies[widths(body)[0]]
    clips = [frame_candidates(frame(0, width)) for width in replies] + [
        frame_candidates(b"no image")
    ]
    result = endpoint(server, caption_prompt="caption_clip.txt")(candidates_batch(clips))
    assert error_types(result) == [None, None, "http_400", "unknown_format"]
    assert result["text"].to_pylist() == ["A red car.", None, None, None]
    assert result["checks"].to_pylist() == [[], [], None, None]
    assert result["engine"].to_pylist() == ["openai", None, None, None]
    assert result["variants"][1].as_py()[0]["checks"] == ["truncated"]


def test_a_bad_transition_costs_its_clip_no_other_text(server: Any) -> None:
    refusal = "I'm sorry, but I can't help with that."

    # The width of a pair's first frame selects a refusal, a truncated or an empty answer.
    server.default = lambda body: {
        30: server.answer(refusal),
        31: server.answer("The cup falls and", "length"),
        32: server.answer(""),
    }.get(widths(body)[0], server.answer(SAID))
    clips = [
        frame_candidates(*(frame(0, width) for width in (30, 31, 32, 33, 34))),
        frame_candidates(frame(0, 33), frame(0, 34)),
    ]
    result = endpoint(server)(candidates_batch(clips, ["Cup.", "A cup on a table."]))
    # As with captions, a refusal is an answer and not an error.
    assert error_types(result) == [None, None]
    assert texts(result) == [[None, None, None, SAID], [SAID]]
    assert dropped_checks(result) == [[["refusal"], ["truncated"], ["empty"]], []]
    assert result["checks"].to_pylist() == [[], []]

    ids = pa.array(["a", "b"])
    documents = ClipDocument()(result.append_column("doc_id", ids))
    kinds = [segment["kind"] for segment in documents["segments"][0].as_py()]
    assert kinds == ["text", *["image"] * 4, "text", "image"]


def dropped_checks(result: pa.Table) -> list[list[list[str]]]:
    return [[text["checks"] for text in row or ()] for row in result["variants"].to_pylist()]


def test_an_answer_that_repeats_the_label_of_a_frame_is_dropped(server: Any) -> None:
    server.default = lambda body: server.answer("The first frame, 5.8 s into the clip:")
    batch = candidates_batch(
        [frame_candidates(frame(0), frame(1))], ["A white cup stands on a wooden table."]
    )
    assert dropped_checks(endpoint(server)(batch))[0][0][-1] == "echo"


def test_a_transition_in_another_language_fails_the_language_check(server: Any) -> None:
    pytest.importorskip("py3langid")
    server.default = lambda body: server.answer("Der Becher rutscht über den Tisch nach links.")
    batch = candidates_batch(
        [frame_candidates(frame(0), frame(1))], ["A white cup stands on a wooden table."]
    )
    assert dropped_checks(endpoint(server, language="en")(batch)) == [[["language"]]]
    assert dropped_checks(endpoint(server)(batch)) == [[]]


@pytest.mark.integration
@pytest.mark.usefixtures("quick_timeouts")
def test_a_failed_request_fails_only_its_clip(server: Any) -> None:
    """The width of the first frame selects the server's reply, and None makes the server hang."""
    server.default = lambda body: {
        31: (400, {}, b"too odd"),
        32: (500, {}, b"down"),
        33: (200, {}, b"garbage"),
        34: None,
    }.get(widths(body)[0], server.answer(SAID))

    # Five clips start with the widths 30 to 34. Three more have an unreadable frame, a missing
    # frame and an earlier error.
    clips: list[Any] = [frame_candidates(frame(0, w), frame(1), frame(2)) for w in range(30, 35)]
    clips += [
        frame_candidates(frame(0), b"no image"),
        frame_candidates(frame(0), None),
        frame_candidates(frame(3), frame(4)),
    ]
    batch = candidates_batch(clips, errors=[None] * 7 + [FAILED])
    result = endpoint(server, max_retries=1)(batch)
    assert error_types(result) == [
        None,
        "http_400",
        "http_500",
        "bad_response",
        "timeout",
        "unknown_format",
        "empty",
        "too_few_frames",
    ]
    # A failed clip keeps its successful transitions. A bad frame fails those that would show it.
    assert texts(result) == [[SAID, SAID], *[[None, SAID]] * 4, [None], [None], None]
    failed = result["transitions"][2].as_py()[0]["error"]
    assert failed == result["error"][2].as_py()
    assert (failed["stage"], failed["message"]) == ("caption", "HTTP 500: down")
    assert [text is None for text in result["engine"].to_pylist()] == [False, *[True] * 7]


def test_a_retry_asks_only_for_what_is_missing(server: Any, stored: StoredAnswers) -> None:
    # The server fails the first request. The clips have five frames, two frames and one frame.
    server.replies = [(500, {}, b"down")]
    clips = [
        frame_candidates(*(frame(i) for i in range(5))),
        frame_candidates(frame(3), frame(4)),
        frame_candidates(frame(7)),
    ]
    batch = candidates_batch(clips)
    transitions = endpoint(server, concurrency=1, max_retries=0)
    first = transitions(batch)
    assert error_types(first) == ["http_500", None, None]
    # The first clip needs four requests. The second needs its own, because its times differ.
    assert len(server.requests) == 5

    # Only the failed request is sent again.
    second = transitions(batch)
    assert error_types(second) == [None] * 3
    assert len(server.requests) == 6
    assert transitions(batch).equals(second)

    # A clip's latency is the sum over its transitions.
    assert second["latency_s"][0].as_py() == pytest.approx(
        sum(transition["latency_s"] for transition in second["transitions"][0].as_py()), rel=1e-6
    )

    # Without requests, only stored answers are available.
    offline = dataclasses.replace(transitions, ask=False)
    assert offline(batch).equals(second)
    assert error_types(offline(candidates_batch([frame_candidates(frame(8), frame(9))]))) == [
        "not_answered"
    ]
    assert len(server.requests) == 6


def test_equal_requests_are_sent_once(server: Any) -> None:
    first = frame(0)
    second = frame(1)
    clips = [
        frame_candidates(first, second),
        frame_candidates(first, second),
        frame_candidates(second, first),
        frame_candidates(first, second, every_s=4.0),
        frame_candidates(first, second),
    ]
    endpoint(server)(candidates_batch(clips, ["A cup."] * 4 + ["A cat."]))
    # Only the first two clips have the same frames, order, times and caption.
    assert len(server.requests) == 4


def test_frame_times_are_relative_to_the_start_of_the_clip(server: Any) -> None:
    frames = frame(0), frame(1)
    clips = [
        frame_candidates(*frames, start_s=599.98),
        frame_candidates(*frames, every_s=0.5),
        frame_candidates(*frames, start_s=7.0),
    ]
    clips.append(
        frame_candidates(*frames, start_s=0.3)
    )  # This file was cut to its span during the download.
    endpoint(server, concurrency=1)(candidates_batch(clips, starts=[600.0, 0.0, None, 17.0]))

    # The parts 0 and 2 of a request are labels such as "First frame, 0.0 s into the clip:".
    labels = [
        [part["text"].partition(", ")[2] for part in request["messages"][0]["content"][:3:2]]
        for request in server.requests
    ]
    assert labels == [
        ["0.0 s into the clip:", "2.0 s into the clip:"],
        ["0.0 s into the clip:", "0.5 s into the clip:"],
        ["7.0 s into the clip:", "9.0 s into the clip:"],
        ["0.3 s into the clip:", "2.3 s into the clip:"],
    ]


@pytest.mark.parametrize("seed", range(3))
def test_a_row_does_not_depend_on_its_neighbours(server: Any, seed: int) -> None:
    server.default = lambda body: server.answer(f"A bridge of {widths(body)}.")
    rng = np.random.default_rng(seed)
    clips = [
        frame_candidates(
            *(frame(0, int(width)) for width in rng.integers(20, 60, rng.integers(0, 4)))
        )
        for _ in range(6)
    ]
    batch = candidates_batch(clips, ["A cat leaps." if rng.random() < 0.5 else None for _ in clips])
    transitions = endpoint(server)
    whole = transitions(batch)
    alone = pa.concat_tables([transitions(batch.slice(i, 1)) for i in range(len(clips))])
    assert whole.equals(alone.combine_chunks())


def test_values_of_the_sample_are_inserted_into_the_prompt(server: Any) -> None:
    prompt = "The video is {metadata.title}. What happens?"
    transitions = endpoint(server, prompt=prompt)
    clips = [frame_candidates(frame(0), frame(1)), frame_candidates(frame(0))]
    result = transitions(candidates_batch(clips, metadata='{"title": "Metropolis"}'))
    assert error_types(result) == [None, None]
    sent_prompt = server.requests[0]["messages"][0]["content"][-1]["text"]
    assert sent_prompt == "The video is Metropolis. What happens?"
    # A missing value only fails the first clip, because a clip of one frame needs no request.
    assert error_types(transitions(candidates_batch(clips))) == ["missing_variable", None]
    strict = endpoint(server, prompt="It is {caption}. What happens?")
    assert error_types(strict(candidates_batch(clips))) == ["no_caption", None]

    # A value that is cut to `max_value_characters` is noted in the checks.
    truncating = endpoint(server, prompt=prompt, max_value_characters=5)
    result = truncating(candidates_batch(clips[:1], metadata='{"title": "Metropolis"}'))
    assert dropped_checks(result) == [[["value_cut"]]]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"engine": "openai", "model": "m"}, "`base_url` is empty"),
        ({"engine": "openai", "base_url": "http://localhost/v1"}, "`model` is empty"),
        ({"prompt": "Of {first}: what happens?"}, "unknown variable {first} in the prompt"),
        ({"prompt": "nothing.txt"}, "prompt file nothing.txt does not exist"),
        ({"caption_prompt": "nothing.txt"}, "prompt file nothing.txt does not exist"),
        ({"engine": "transformers", "model": "m", "between_frames": False}, "would write nothing"),
        ({"max_tokens": 0}, "max_tokens is 0"),
        ({"temperature": -1.0}, "temperature is -1.0"),
        ({"language": "xx"}, "`language` is 'xx'"),
    ],
)
def test_invalid_parameters_are_refused(settings: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message.replace("{", r"\{")):
        Transitions(**settings)


def test_the_operator_is_built_from_a_recipe_pickled_and_fingerprinted(server: Any) -> None:
    settings = {"engine": "openai", "base_url": server.url, "model": "seer", "max_tokens": 50}
    transitions = build(Transitions, settings)
    assert transitions == Transitions(
        engine="openai", base_url=server.url, model="seer", max_tokens=50
    )

    # A pickled copy gives the same rows.
    copy = pickle.loads(pickle.dumps(transitions))
    batch = candidates_batch([frame_candidates(frame(0), frame(1))])
    assert copy(batch).equals(transitions(batch))

    # The fingerprint only changes with settings that can change the result.
    same_answers = dataclasses.replace(transitions, concurrency=1, timeout_s=9)
    assert canonical(same_answers) == canonical(transitions)
    for change in ({"max_tokens": 51}, {"prompt": "What happens?"}, {"language": "en"}):
        assert canonical(dataclasses.replace(transitions, **change)) != canonical(transitions)


@pytest.mark.nightly
def test_transformers_serve_describes_transitions_between_frames(qwen: tuple[str, str]) -> None:
    base_url, model = qwen
    data = pytest.importorskip("skimage.data")
    names = ("astronaut.png", "coffee.png", "chelsea.png")
    images = [decode((Path(data.data_dir) / name).read_bytes(), 256).rgb for name in names]
    first, second, third = (encode_jpeg(rgb, 95) for rgb in images)
    # The model has seen both images: another first or second image gives another text.
    clips = [
        frame_candidates(first, second, third),
        frame_candidates(first, third),
        frame_candidates(second, first),
        frame_candidates(first),
    ]
    transitions = Transitions(engine="openai", base_url=base_url, model=model, max_tokens=16)
    result = transitions(candidates_batch(clips, ["Three images."] * 4))
    assert error_types(result) == [None] * 4
    # The answers are truncated, so they do not become transitions.
    answers = [row or [] for row in result["variants"].to_pylist()]
    assert list(map(len, answers)) == [2, 1, 1, 0]
    assert len({answer["text"] for row in answers for answer in row}) == 4
    first_transitions = answers[0]
    assert [transition["num_tokens"] for transition in first_transitions] == [16, 16]

    # The prompt has more tokens than with one image, so the second image is counted too.
    caption = Caption(
        engine="openai",
        base_url=base_url,
        model=model,
        max_tokens=1,
        prompt=transitions.prompt.replace("{caption|none was given}", "Three images."),
    )
    alone = caption(pa.table({"image": to_struct([images[0]]), "error": pa.nulls(1, ERROR_TYPE)}))
    single_image_tokens = alone["num_prompt_tokens"][0].as_py()

    # The margin of 64 tokens excludes a difference that only comes from the frames' labels.
    assert first_transitions[0]["num_prompt_tokens"] > single_image_tokens + 64
    assert transitions(candidates_batch(clips, ["Three images."] * 4)).equals(result)


@pytest.mark.parametrize(
    ("answer", "is_kept"),
    [("A cup of espresso on a red saucer.", True), ("A man is pouring tea in a garden.", False)],
)
def test_a_caption_that_does_not_fit_the_frames_is_dropped(siglip2, photos, answer, is_kept):
    frame = (photos / "coffee.png").read_bytes()
    with serve_chat(lambda _: (200, completion(answer))) as url:
        operator = Transitions(
            engine="openai",
            base_url=url,
            model="seer",
            caption_prompt="caption_clip.txt",
            between_frames=False,
            caption_encoder=ImageFeatures(siglip2),
        )
        [row] = operator(candidates_batch([frame_candidates(frame, frame)], [None])).to_pylist()
    assert (row["text"], row["error"]) == (answer if is_kept else None, None)
