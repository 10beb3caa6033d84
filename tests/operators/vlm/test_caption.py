"""The caption operator: given captions, an endpoint's, the cache, and rows that fail alone."""

import asyncio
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
import ray
from PIL import Image

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import to_struct
from nextscale.infra.schema import CAPTIONS, ERROR_TYPE
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import canonical
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.caption_style import Style
from nextscale.operators.vlm.prompt import PROMPTS
from nextscale.operators.vlm.shown import SHORT_SIDE
from nextscale.operators.vlm.stored_answers import Answer, StoredAnswers, use_answers

FAILED = {"stage": "probe", "type": "truncated", "message": "earlier"}
COLUMNS = [name for name in CAPTIONS.names if name not in ("sample_id", "error")]


def noise(seed: int, height: int = 20, width: int = 30) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, 256, (height, width, 3), np.uint8)


def rows(
    images: list[np.ndarray | None],
    captions: list[str | None] | None = None,
    errors: list[dict[str, str] | None] | None = None,
) -> pa.Table:
    count = len(images)
    return pa.table(
        {
            "sample_id": pa.array([str(i) for i in range(count)], pa.string()),
            "image": to_struct(images),
            "caption": pa.array(captions or [None] * count, pa.string()),
            "error": pa.array(errors or [None] * count, ERROR_TYPE),
            "after": pa.array(range(count), pa.int32()),
        }
    )


def endpoint(server: Any, **settings: Any) -> Caption:
    settings = {"timeout_s": 30.0, "model": "seer", **settings}
    return Caption(engine="openai", base_url=server.url, **settings)


def error_types(table: pa.Table) -> list[str | None]:
    return [error and error["type"] for error in table["error"].to_pylist()]


def test_given_captions_are_stripped_and_a_missing_caption_fails_its_row() -> None:
    # The three lists are the images, the captions and the earlier errors of five rows.
    batch = rows(
        [None] * 5,
        ["  A cat sits on a wall. ", None, " \n", "Cat.", "A dog in the rain."],
        [None, None, None, None, FAILED],
    )
    result = Caption()(batch)
    assert result["text"].to_pylist() == ["A cat sits on a wall.", None, None, "Cat.", None]
    assert result["engine"].to_pylist() == ["given", None, None, "given", None]
    assert result["checks"].to_pylist() == [[], None, None, [], None]
    assert result["style"].to_pylist() == ["given", None, None, "given", None]

    # No model was used, so its columns are null.
    for name in ("model", "prompt_hash", "num_tokens", "latency_s", "variants"):
        assert result[name].null_count == 5
    assert error_types(result) == [None, "no_caption", "no_caption", None, "truncated"]
    assert result["error"][1].as_py()["stage"] == "caption"
    assert result["error"][4].as_py() == FAILED


MIXED = ["ohwx cat", None, " ", "OLYMPUS DIGITAL CAMERA", "IMG_1.jpg"]


def test_a_model_only_writes_missing_captions_and_replaces_junk(chat_server: Any) -> None:
    chat_server.default = lambda body: chat_server.answer("A room full of noise.")

    # `MIXED` has one usable caption, two missing ones, a camera's name and a file name.
    batch = rows([noise(i) for i in range(5)], MIXED)
    caption = endpoint(chat_server, keep_given=True)
    result = caption(batch)
    assert result["text"].to_pylist() == ["ohwx cat", *["A room full of noise."] * 4]
    assert result["engine"].to_pylist() == ["given", *["openai"] * 4]
    assert result["model"].to_pylist() == [None, *["seer"] * 4]
    assert len(chat_server.requests) == 4
    assert [row for row, *_ in caption.questions(batch)] == [1, 2, 3, 4]  # vLLM gets these rows.

    # Without `keep_given`, the model captions all rows.
    assert endpoint(chat_server)(batch)["engine"].to_pylist() == ["openai"] * 5


def test_a_missing_or_junk_caption_does_not_fail_its_row_if_captions_are_optional(
    chat_server: Any,
) -> None:
    # `MIXED` has one usable caption, two missing ones, a camera's name and a file name.
    result = Caption(optional=True)(rows([None] * 5, MIXED))
    assert result["text"].to_pylist() == ["ohwx cat", *[None] * 4]
    assert result["engine"].to_pylist() == ["given", *["none"] * 4]
    assert result["checks"].to_pylist() == [[], [], [], ["camera"], ["file_name"]]
    assert result["error"].null_count == 5

    # A prompt that needs the caption skips the row without one.
    refine = endpoint(chat_server, prompt="Improve {caption}", optional=True)
    result = refine(rows([noise(0), noise(1)], MIXED[:2]))
    assert result["engine"].to_pylist() == ["openai", "none"]


def test_the_table_keeps_its_columns_and_order(chat_server: Any) -> None:
    for operator in (Caption(), endpoint(chat_server)):
        for batch in (rows([noise(0)], ["A cat sits."]), rows([]), rows([noise(0)] * 2)[:0]):
            result = operator(batch)
            assert result.column_names == batch.column_names + COLUMNS
            assert result.drop_columns([*COLUMNS, "error"]) == batch.drop_columns(["error"])
            assert result.schema.field("error") == batch.schema.field("error")
            assert [result.schema.field(name) for name in COLUMNS] == list(operator.writes)
            assert len(result) == len(batch)


def test_the_endpoint_receives_the_prompt_the_settings_and_a_downscaled_jpeg(
    chat_server: Any,
) -> None:
    # Each answer has 9 tokens, and the finish reason "length" marks it as truncated.
    chat_server.default = lambda body: chat_server.answer(" A red garden gate. ", "length", 9)
    caption = endpoint(chat_server, max_tokens=33, seed=7)
    result = caption(rows([noise(0, 600, 1200), noise(1, 20, 30)]))
    assert result["text"].to_pylist() == ["A red garden gate."] * 2
    assert result["engine"].to_pylist() == ["openai"] * 2
    assert result["model"].to_pylist() == ["seer"] * 2
    assert result["prompt_hash"].to_pylist() == [caption.prompt_hash(caption.all_styles[0])] * 2
    assert result["num_tokens"].to_pylist() == [9, 9]
    # The fake server always reports 7 prompt tokens.
    assert result["num_prompt_tokens"].to_pylist() == [7, 7]
    assert result["style"].to_pylist() == result["variants"].to_pylist() == [None, None]
    assert result["checks"].to_pylist() == [["truncated"]] * 2
    assert error_types(result) == [None, None]

    # Only the large image is downscaled in its request.
    sizes = set()
    for request in chat_server.requests:
        message = request.pop("messages")[0]
        assert request == {"model": "seer", "max_tokens": 33, "temperature": 0.0, "seed": ANY}
        image, text = message["content"]
        assert text == {"type": "text", "text": (PROMPTS / "describe.txt").read_text().strip()}

        # The image is sent as a data URL, whose base64 content follows the comma.
        head, _, data = image["image_url"]["url"].partition(",")
        assert head == "data:image/jpeg;base64"
        sent_image = Image.open(io.BytesIO(base64.b64decode(data)))
        sizes.add((sent_image.format, *sent_image.size))
    assert sizes == {("JPEG", 2 * SHORT_SIDE, SHORT_SIDE), ("JPEG", 30, 20)}


def test_the_seed_is_omitted_if_it_is_none(chat_server: Any) -> None:
    endpoint(chat_server, seed=None)(rows([noise(0)]))
    assert "seed" not in chat_server.requests[0]


@pytest.mark.integration
@pytest.mark.usefixtures("quick_timeouts")
def test_a_failed_request_fails_only_its_row(chat_server: Any) -> None:
    """The width of an image selects the server's reply, and None makes the server hang."""

    def by_size(body: dict[str, Any]) -> Any:
        url = body["messages"][0]["content"][0]["image_url"]["url"]
        width = Image.open(io.BytesIO(base64.b64decode(url.partition(",")[2]))).width
        return {
            31: (400, {}, b"too odd"),
            32: (500, {}, b"down"),
            33: (200, {}, b"garbage"),
            34: None,
            35: chat_server.answer(""),
        }.get(width, chat_server.answer("A room full of noise."))

    chat_server.default = by_size

    # The rows have the widths 30 to 35, then no image, and then an earlier error.
    images = [noise(0), *(noise(0, 20, width) for width in range(31, 36)), None, noise(1)]
    batch = rows(images, errors=[None] * 7 + [FAILED])
    result = endpoint(chat_server, max_retries=1)(batch)
    assert error_types(result) == [
        None,
        "http_400",
        "http_500",
        "bad_response",
        "timeout",
        None,
        "no_image",
        "truncated",
    ]
    assert result["text"].to_pylist() == ["A room full of noise.", *[None] * 4, "", None, None]
    assert result["checks"].to_pylist() == [[], *[None] * 4, ["empty"], None, None]
    assert result["error"][1].as_py() == {
        "stage": "caption",
        "type": "http_400",
        "message": "HTTP 400: too odd",
    }


def test_the_given_caption_is_inserted_into_the_prompt_verbatim(chat_server: Any) -> None:
    caption = endpoint(chat_server, prompt='Improve {caption} as JSON: {"text": "..."}')
    assert caption.reads == ("image", "caption")
    hostile = 'a {caption}\n"quoted" \\ <b>'
    result = caption(rows([noise(0), noise(1), noise(2)], [hostile, None, " "]))

    # Only the first row has a caption to insert.
    assert error_types(result) == [None, "no_caption", "no_caption"]

    # The request contains the image and then the prompt, whose other braces are unchanged.
    text = chat_server.requests[0]["messages"][0]["content"][1]["text"]
    assert text == f'Improve {hostile} as JSON: {{"text": "..."}}'


def test_a_rerun_only_sends_the_requests_that_failed(
    chat_server: Any, stored: StoredAnswers
) -> None:
    caption = endpoint(chat_server)

    # The server rejects the first request. The last two of the seven rows have the same image.
    chat_server.replies = [(400, {}, b"once")]
    batch = rows([noise(i) for i in range(6)] + [noise(5)], errors=[None] * 7)
    first = endpoint(chat_server, concurrency=1)(batch)
    assert error_types(first) == ["http_400"] + [None] * 6
    assert len(chat_server.requests) == 6  # The duplicate image is requested once.
    second = caption(batch)
    assert error_types(second) == [None] * 7
    assert len(chat_server.requests) == 7  # Only the failed request is sent again.
    assert caption(batch).equals(second)
    # The key depends neither on other rows nor on retries, timeouts and concurrency.
    other = endpoint(chat_server, max_retries=0, concurrency=2, timeout_s=9.0)
    assert other(batch[3:5])["text"].to_pylist() == second["text"].to_pylist()[3:5]
    assert len(chat_server.requests) == 7


@pytest.mark.parametrize(
    "change",
    [
        {"model": "other"},
        {"prompt": "What is it?"},
        {"max_tokens": 4},  # The stored answer has 5 tokens.
        {"temperature": 0.5},
        {"seed": 1},
        {"seed": None},
    ],
)
def test_a_changed_setting_sends_a_new_request(
    chat_server: Any, stored: StoredAnswers, change: dict[str, Any]
) -> None:
    caption = endpoint(chat_server)
    changed = dataclasses.replace(caption, **change)
    [style] = changed.all_styles
    [old_style] = caption.all_styles
    assert changed.prompt_hash(style) != caption.prompt_hash(old_style)
    caption(rows([noise(0)]))
    changed(rows([noise(0)]))
    assert len(chat_server.requests) == 2


def test_images_with_equal_bytes_but_different_shapes_get_separate_requests(
    chat_server: Any,
) -> None:
    flat = noise(0, 10, 40)
    batch = rows([flat, flat.reshape(40, 10, 3)])
    endpoint(chat_server)(batch)
    assert len(chat_server.requests) == 2


def test_stored_answers_survive_a_crash_on_a_later_row(
    chat_server: Any, stored: StoredAnswers, monkeypatch: pytest.MonkeyPatch
) -> None:
    caption = endpoint(chat_server, concurrency=1)
    answered = 0

    def reply(body: dict[str, Any]) -> Any:
        nonlocal answered
        answered += 1
        if answered == 3:
            # Parsing the third answer crashes with an error that no handler expects.
            monkeypatch.setattr(
                "nextscale.operators.vlm.chat_completions._valid_count", lambda value: 1 / 0
            )
        return chat_server.answer("A quiet grey harbour.")

    chat_server.default = reply
    batch = rows([noise(i) for i in range(5)])
    with pytest.raises(ZeroDivisionError):
        caption(batch)

    # Without the crash, a rerun captions all five rows.
    monkeypatch.undo()
    assert error_types(caption(batch)) == [None] * 5
    assert len(chat_server.requests) <= 5 + 3  # The rerun skips two stored answers.


def test_captioning_works_inside_a_running_event_loop(
    chat_server: Any, stored: StoredAnswers
) -> None:
    caption = endpoint(chat_server)

    async def actor() -> pa.Table:
        return caption(rows([noise(0), noise(1)]))

    assert error_types(asyncio.run(actor())) == [None, None]


def test_a_used_operator_still_works_after_pickling(chat_server: Any) -> None:
    caption = endpoint(chat_server)
    caption(rows([noise(0)]))
    copy = pickle.loads(pickle.dumps(caption))
    assert copy == caption
    assert error_types(copy(rows([noise(0)]))) == [None]


def test_the_prompt_is_read_when_the_operator_is_made(tmp_path: Path) -> None:
    path = tmp_path / "mine.txt"
    path.write_text("Tell me of {caption}.\n")
    caption = Caption(prompt=str(path))
    path.unlink()
    assert caption.prompt == "Tell me of {caption}."

    # Creating a copy does not need the deleted file either.
    assert dataclasses.replace(caption) == caption


STYLES = (
    Style(name="short", prompt="Say it in one line.", max_tokens=30, weight=2.0),
    Style(name="world", prompt="Use {metadata.title}.", max_tokens=90),
    Style(name="given", weight=0.5),
)


def asked(body: dict[str, Any]) -> str:
    return body["messages"][0]["content"][1]["text"]


def styled(count: int, captions: list[str | None], metadata: list[str | None]) -> pa.Table:
    batch = rows([noise(i) for i in range(count)], captions)
    return batch.append_column("metadata", pa.array(metadata, pa.string()))


@pytest.mark.integration
def test_each_sample_gets_styles_of_its_own(chat_server: Any, tmp_path: Path) -> None:
    chat_server.default = lambda body: chat_server.answer(f"Asked: {asked(body)}", "stop", 4)
    caption = endpoint(chat_server, styles=STYLES, per_image=2)
    assert set(caption.reads) == {"image", "caption", "metadata", "sample_id"}
    titles = [f'{{"title": "No. {i} of \\"{{caption}}\\""}}' for i in range(30)]
    batch = styled(30, [f"Given words of {i}." for i in range(30)], titles)
    result = caption(batch)
    assert error_types(result) == [None] * 30

    # Each row has two of the three styles, and the first of them is its main caption.
    expected = {"short": "Asked: Say it in one line."}
    orders = set()
    for row in result.to_pylist():
        i = row["sample_id"]
        expected_texts = expected | {
            "given": f"Given words of {i}.",
            "world": f'Asked: Use No. {i} of "{{caption}}".',
        }
        names = [variant["style"] for variant in row["variants"]]
        orders.add(tuple(names))
        assert len(set(names)) == 2
        assert [variant["text"] for variant in row["variants"]] == [
            expected_texts[name] for name in names
        ]
        assert all(v["checks"] == [] and v["error"] is None for v in row["variants"])
        assert (row["style"], row["text"]) == (names[0], expected_texts[names[0]])
        is_given = row["style"] == "given"
        assert row["engine"] == ("given" if is_given else "openai")
        assert (row["model"], row["num_tokens"]) == ((None, None) if is_given else ("seer", 4))
        assert (row["prompt_hash"] is None) == is_given

    # The rows use more than half of the six possible ordered pairs of styles.
    assert len(orders) > 3

    # Each request has its style's token limit, which is 30 for `short` and 90 for `world`.
    for request in chat_server.requests:
        assert request["max_tokens"] == (30 if asked(request).startswith("Say") else 90)
    # A row depends neither on other rows nor on the order of the styles.
    reordered = dataclasses.replace(caption, styles=STYLES[::-1])
    assert reordered(batch[7:19]).equals(result[7:19])

    # Another seed draws other styles.
    reseeded = dataclasses.replace(caption, style_seed=1)(batch)
    assert reseeded["style"] != result["style"]


def test_a_recipe_configures_styles_with_unique_names() -> None:
    settings = {
        "engine": "vllm",
        "model": "qwen",
        "engine_kwargs": {"max_model_len": 8192, "mm_processor_kwargs": {"max_pixels": 262_144}},
        "per_image": 2,
        "styles": [
            {"name": "short", "prompt": "describe_short.txt", "weight": 3, "max_tokens": 40},
            {"name": "tags", "prompt": "tags.txt", "min_characters": 4},
            {"name": "given", "weight": 0.1},
        ],
    }
    caption = build(Caption, settings)
    assert [style.weight for style in caption.styles] == [3.0, 1.0, 0.1]
    assert caption.styles[1].prompt == (PROMPTS / "tags.txt").read_text().strip()
    assert set(caption.reads) == {"image", "caption", "sample_id"}
    with_duplicate = {**settings, "styles": [settings["styles"][0]] * 2}
    with pytest.raises(ConfigError, match="style name `short` is empty or not unique"):
        build(Caption, with_duplicate)


def test_the_first_style_that_passes_its_checks_is_chosen(chat_server: Any) -> None:
    # The answer for the style `short` is too short, so only the style `world` passes.
    replies = {"Say it in one line.": "No.", "Use A.": "A room full of noise."}
    chat_server.default = lambda body: chat_server.answer(replies[asked(body)])
    caption = endpoint(chat_server, styles=STYLES[:2], per_image=2)
    batch = styled(12, [None] * 12, ['{"title": "A"}'] * 12)
    result = caption(batch)
    assert set(result["style"].to_pylist()) == {"world"}

    # This also holds for the rows that drew `short` first.
    assert {v[0]["style"] for v in result["variants"].to_pylist()} == {"short", "world"}

    # If all styles fail their checks, the first style is chosen.
    replies["Use A."] = "Nor this."
    result = caption(batch)
    first_variants = [variants[0] for variants in result["variants"].to_pylist()]
    assert result["style"].to_pylist() == [variant["style"] for variant in first_variants]
    assert set(map(tuple, result["checks"].to_pylist())) == {("too_short",)}


def test_one_failed_style_does_not_fail_the_row(chat_server: Any) -> None:
    # The server rejects the prompt of the style `world`, which starts with "Use".
    rejection = (400, {}, b"too odd")
    success = chat_server.answer("A quiet grey harbour.")
    chat_server.default = lambda body: rejection if asked(body).startswith("Use") else success
    caption = endpoint(chat_server, styles=STYLES[:2], per_image=2)
    result = caption(styled(12, [None] * 12, ['{"title": "A"}'] * 11 + [None]))
    assert error_types(result) == [None] * 12
    assert set(result["style"].to_pylist()) == {"short"}
    for variants in result["variants"].to_pylist()[:11]:
        [failed] = [variant for variant in variants if variant["error"]]
        assert (failed["style"], failed["text"], failed["checks"]) == ("world", None, None)
        assert failed["error"]["type"] == "http_400"
    # The last row has no title, so it has only one style and no variants.
    assert result["variants"][11].as_py() is None

    # The row fails if all of its styles fail.
    chat_server.default = lambda body: rejection
    result = caption(styled(2, [None] * 2, ['{"title": "A"}', None]))
    assert error_types(result) == ["http_400"] * 2
    assert len(result["variants"][0].as_py()) == 2


def test_a_transient_failure_of_a_better_style_fails_the_row(
    chat_server: Any, tmp_path: Path
) -> None:
    """A retry can then fetch the better caption."""
    stored = StoredAnswers(Storage(str(tmp_path)))
    caption = endpoint(chat_server, styles=STYLES[:2], per_image=2, max_retries=0)
    batch = styled(12, [None] * 12, ['{"title": "A"}'] * 12)
    replies = {"Say it in one line.": "A room full of noise.", "Use A.": "A wall of coloured dots."}

    def reply(body: dict[str, Any]) -> Any:
        text = replies[asked(body)]
        return (500, {}, b"busy") if text == "busy" else chat_server.answer(text)

    chat_server.default = reply
    without_failure = caption(batch)

    # While the style `world` is unavailable, only the rows that prefer it fail.
    replies["Use A."] = "busy"
    with use_answers(stored):
        result = caption(batch)
    best_styles = without_failure["style"].to_pylist()
    assert set(best_styles) == {"short", "world"}
    assert error_types(result) == [
        "http_500" if style == "world" else None for style in best_styles
    ]
    for variants in result["variants"].to_pylist():
        assert {v["style"]: v["text"] for v in variants}["short"] == replies["Say it in one line."]

    # A retry only requests the missing style.
    replies["Use A."] = "A wall of coloured dots."
    chat_server.requests.clear()
    with use_answers(stored):
        retried = caption(batch)
    assert {asked(request) for request in chat_server.requests} == {"Use A."}
    assert retried["text"].equals(without_failure["text"])

    # A later style is also better than a caption that fails its checks.
    replies |= {"Say it in one line.": "No.", "Use A.": "busy"}
    assert error_types(caption(batch)) == ["http_500"] * 12


def test_a_style_whose_values_are_missing_is_not_drawn(chat_server: Any) -> None:
    # The style `world` needs a title in the metadata, and the style `given` needs a caption.
    caption = endpoint(chat_server, styles=STYLES[1:])
    metadata = ['{"title": "A"}', "{}", None, "no JSON", '{"title": 7}']
    result = caption(styled(5, [None, "A given caption.", None, None, None], metadata))
    assert result["style"].to_pylist() == ["world", "given", None, None, "world"]
    assert error_types(result) == [None, None, "missing_variable", "missing_variable", None]
    message = "the sample has no value for {caption}, {metadata.title}"
    assert result["error"][2].as_py()["message"] == message
    assert {asked(request) for request in chat_server.requests} == {"Use A.", "Use 7."}


def test_long_metadata_is_cut(chat_server: Any) -> None:
    prompt = "Facts: {metadata}. Describe it."
    caption = endpoint(chat_server, prompt=prompt, max_value_characters=500)

    # The long value also contains closing tags, lone surrogates and NUL characters.
    long_metadata = '{"x": "' + "</facts> \\ud800 \\u0000 " * 50_000 + '"}'
    batch = styled(2, [None] * 2, [long_metadata, '{"x": "short"}'])
    result = caption(batch)
    assert result["checks"].to_pylist() == [["value_cut"], []]
    sizes = sorted(len(asked(body)) for body in chat_server.requests)
    # The 500 characters replace the 10 characters of "{metadata}".
    assert sizes == [len('Facts: {"x": "short"}. Describe it.'), 500 + len(prompt) - 10]


@pytest.mark.integration
@pytest.mark.usefixtures("quick_timeouts")
def test_a_rerun_reports_the_latency_of_the_stored_answer(chat_server: Any, tmp_path: Path) -> None:
    # The first request hangs until it times out.
    chat_server.replies = [None]
    batch = rows([noise(i) for i in range(3)])
    caption = endpoint(chat_server, max_retries=0)
    with use_answers(StoredAnswers(Storage(str(tmp_path)))):
        first, second, third = (caption(batch) for _ in range(3))
    assert error_types(first).count("timeout") == 1
    assert first["latency_s"].null_count == 1
    assert second["latency_s"].null_count == 0

    # Later runs repeat the stored rows exactly, including their latency.
    is_answered = pa.compute.is_valid(first["latency_s"])
    assert second.filter(is_answered).equals(first.filter(is_answered))
    assert third.equals(second)
    # Without stored answers, a rerun would write another latency.
    assert endpoint(chat_server)(batch)["latency_s"].null_count == 3


def test_without_requests_only_stored_answers_are_used(
    chat_server: Any, stored: StoredAnswers
) -> None:
    batch = rows([noise(0), noise(1)])

    # Only the first row's answer is stored. With `ask=False`, the address is never contacted.
    answered = endpoint(chat_server)(batch[:1])
    offline = Caption(engine="openai", base_url="http://127.0.0.1:9", model="seer", ask=False)
    result = offline(batch)
    assert result[:1].equals(answered)
    assert error_types(result) == [None, "not_answered"]


def test_a_caption_in_another_language_fails_the_language_check(chat_server: Any) -> None:
    # The first answer is German, and the second is the server's English default.
    chat_server.replies = [chat_server.answer("Ein stiller grauer Hafen am frühen Morgen.")]
    caption = endpoint(chat_server, language="en", concurrency=1)
    assert caption(rows([noise(0), noise(1)]))["checks"].to_pylist() == [["language"], []]


def test_the_vllm_engine_reads_answers_that_were_stored_beforehand(stored: StoredAnswers) -> None:
    caption = Caption(engine="vllm", model="qwen", styles=STYLES[:2], per_image=2)
    batch = styled(3, [None] * 3, ['{"title": "A"}'] * 3)

    # Each of the three rows has two styles, and thus two (row, question) entries.
    questions = caption.questions(batch)
    assert [row for row, *_ in questions] == [0, 0, 1, 1, 2, 2]
    assert {question.text for *_, question in questions} == {"Say it in one line.", "Use A."}

    # Row 0 has both answers, row 1 has one, and row 2 has none.
    for row, question in questions:
        if row == 0 or (row == 1 and question.text == "Use A."):
            # Each answer has 3 tokens and a latency of 0.25 s.
            stored.add(question.key, Answer(f"{question.text} Yes.", 3, None, None, 0.25), None)
    result = caption(batch)
    assert error_types(result) == [None, None, "not_answered"]
    assert result["style"].to_pylist()[1:] == ["world", None]
    assert result["engine"].to_pylist() == ["vllm", "vllm", None]
    assert result["latency_s"].to_pylist() == [0.25, 0.25, None]

    # Another sample with the same image has the same answers.
    other = batch[:1].set_column(0, "sample_id", pa.array(["other"]))
    assert batch.column_names[0] == "sample_id"
    twins = pa.concat_tables([batch[:1], other])
    assert error_types(caption(twins)) == [None, None]

    # The key depends on settings that change answers, but not on those that change speed.
    keys = {question.key for _, question in questions}

    def keys_of(**settings: Any) -> set[str]:
        return {
            question.key
            for _, question in dataclasses.replace(caption, **settings).questions(batch)
        }

    assert keys_of(engine_kwargs={"gpu_memory_utilization": 0.8}) == keys
    memory = {"max_model_len": 8192, "kv_cache_memory_bytes": 2**33, "mm_processor_cache_gb": 0}
    assert keys_of(engine_kwargs=memory) == keys
    assert keys_of(engine_kwargs={"quantization": "fp8"}).isdisjoint(keys)
    openai = {"engine": "openai", "base_url": "http://127.0.0.1:9"}
    assert keys_of(**openai).isdisjoint(keys)


@pytest.mark.parametrize(
    ("earlier_alias", "alias", "answered_by"),
    [(None, None, "qwen"), (None, "qwen-2", "qwen-2"), ("qwen-2", "qwen-2", "qwen")],
)
def test_answers_whose_keys_have_memory_settings_are_still_found(
    stored: StoredAnswers, earlier_alias: str | None, alias: str | None, answered_by: str
) -> None:
    settings = {"max_model_len": 8192, "dtype": "half", "max_num_seqs": 4}
    caption = Caption(engine="vllm", model="qwen", engine_kwargs=settings, answers_as=alias)
    batch = rows([noise(0), noise(1)])
    # Version 0.4.0 has stored the answers with these settings, and a retry has discarded one.
    earlier_settings = ("vllm", '{"dtype": "half", "max_model_len": 8192}')
    for row, question in caption.questions(batch):
        earlier = dataclasses.replace(
            question, engine_settings=earlier_settings, answers_as=earlier_alias
        )
        stored.add(earlier.key, Answer("A grey harbour.", 3, "stop", model=answered_by), None)
        if row == 1:
            stored.discard([earlier.key])
    assert error_types(caption(batch)) == [None, "not_answered"]

    # The answer now also has the new key, so another GPU's settings find it too.
    smaller = dataclasses.replace(caption, engine_kwargs=settings | {"max_model_len": 4096})
    assert error_types(smaller(batch)) == [None, "not_answered"]


def test_the_fingerprint_only_depends_on_settings_that_change_answers() -> None:
    def described(**settings: Any) -> str:
        return canonical(Caption(engine="vllm", model="qwen", **settings))

    assert described() == described(engine_kwargs={"max_num_seqs": 4})
    assert described() == described(engine_kwargs={"max_model_len": 8192})
    different = [
        {"engine_kwargs": {"dtype": "half"}},
        {"styles": STYLES[:1]},
        {"styles": (dataclasses.replace(STYLES[0], weight=3.0),)},
        {"language": "en"},
        {"prompt": "tags.txt"},
    ]

    # The default and the five changed settings all have different fingerprints.
    assert len({described(), *(described(**settings) for settings in different)}) == 6


@pytest.mark.parametrize(
    ("parameters", "message"),
    [
        ({"engine": "openai", "model": "m"}, "`base_url` is empty"),
        ({"engine": "openai", "base_url": "http://host/v1"}, "`model` is empty"),
        ({"max_tokens": 0}, "max_tokens is 0: use at least 1"),
        ({"temperature": float("nan")}, "`temperature` is nan"),
        ({"engine": "sglang"}, "`engine` is 'sglang': choose one of given, openai, transformers"),
        ({"engine": "vllm"}, "`model` is empty, but engine vllm needs it"),
        ({"per_image": 0}, "per_image is 0: use at least 1"),
        ({"per_image": 2}, "`per_image` is 2, but there are 0 styles"),
        ({"max_value_characters": 0}, "max_value_characters is 0: use at least 1"),
        ({"styles": [{"name": "given"}]}, "`styles` need the engine openai, transformers or vllm"),
        ({"language": "klingon"}, "`language` is 'klingon': choose one of af, am,"),
        ({"engine_kwargs": {"dtype": "half"}}, "`engine_kwargs` need the engine vllm"),
    ],
)
def test_invalid_parameters_are_refused(parameters: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        build(Caption, parameters)
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["threaded", "async"])
def test_captioning_works_inside_a_ray_actor(
    chat_server: Any, kind: str, ray_session: None
) -> None:
    caption = endpoint(chat_server)
    batch = rows([noise(i) for i in range(4)])

    class Threaded:
        def run(self, batch: pa.Table) -> pa.Table:
            return caption(batch)

    class Async:
        async def run(self, batch: pa.Table) -> pa.Table:
            return caption(batch)

    actor = ray.remote(Threaded if kind == "threaded" else Async).remote()
    result = ray.get(actor.run.remote(batch), timeout=60)
    ray.kill(actor)
    assert error_types(result) == [None] * 4
    assert len(chat_server.requests) == 4
    assert result.equals(caption(batch))
