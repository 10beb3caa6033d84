"""The chat client against real servers: failures of every kind, and `transformers serve`."""

import asyncio
import itertools
import socket
import time
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from nextscale.infra.errors import ConfigError, ServerUnavailableError
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.probe import Probe
from nextscale.operators.vlm import client
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.chat_completions import chat_request, read_completion
from nextscale.operators.vlm.client import Client, Request, send_all
from nextscale.operators.vlm.endpoint import Endpoint, EndpointError
from nextscale.operators.vlm.request import Question
from nextscale.operators.vlm.stored_answers import Answer
from nextscale.operators.vlm.trial import draw_image, try_servers
from tests.chat_server import completion
from tests.simulated_server import SimulatedServer

REQUEST = {"model": "seer", "messages": [{"role": "user", "content": "What is it?"}]}
HARBOUR = Answer("A quiet grey harbour.", 5, "stop", 7)
PROBE = chat_request(Question("", (draw_image(0),), {}))


def chat(text: str = "What is it?") -> Request[Answer]:
    body = REQUEST | {"messages": [{"role": "user", "content": text}]}
    return Request("/chat/completions", body, read_completion)


def ask(server: Any, count: int = 1, **settings: Any) -> list[Answer | EndpointError]:
    endpoint = Endpoint(base_url=server.url, **{"timeout_s": 30.0, **settings})
    return send_all(endpoint, [chat()] * count, PROBE)


def failure(server: Any, **settings: Any) -> tuple[str, str]:
    [result] = ask(server, **settings)
    assert isinstance(result, EndpointError)
    return result.type, result.message


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


def wait_for_overlap(server: Any, num_requests: int) -> None:
    """Wait until the server has had this number of requests at once, or a minute has passed."""
    deadline_s = time.monotonic() + 60
    while server.most_at_once < num_requests and time.monotonic() < deadline_s:
        time.sleep(0.01)


def test_a_request_is_posted_to_the_chat_endpoint_and_returns_its_answer(chat_server: Any) -> None:
    assert ask(chat_server) == [HARBOUR]
    assert chat_server.paths == ["/v1/chat/completions"]
    assert chat_server.requests == [REQUEST]


@pytest.mark.parametrize("status", [408, 429, 500, 503])
def test_transient_failures_are_retried(chat_server: Any, status: int) -> None:
    # The server fails twice, and then gives its default answer `HARBOUR`.
    chat_server.replies = [(status, {}, b"busy"), (status, {}, b"busy")]
    assert ask(chat_server) == [HARBOUR]
    assert len(chat_server.requests) == 3


def test_the_last_failure_is_reported(chat_server: Any) -> None:
    chat_server.default = lambda body: (500, {}, b"<h1>over\ncapacity</h1>")
    assert failure(chat_server, max_retries=2) == ("http_500", "HTTP 500: <h1>over capacity</h1>")

    # These are the first attempt and two retries.
    assert len(chat_server.requests) == 3


@pytest.mark.parametrize("status", [400, 401, 404, 413, 422])
def test_other_statuses_are_not_retried(chat_server: Any, status: int) -> None:
    chat_server.default = lambda body: (status, {}, b'{"error": "unknown"}')
    assert failure(chat_server) == (f"http_{status}", f'HTTP {status}: {{"error": "unknown"}}')
    assert len(chat_server.requests) == 1


def test_retry_after_is_respected(chat_server: Any) -> None:
    chat_server.replies = [(429, {"Retry-After": "1"}, b"")]
    start = time.monotonic()
    assert ask(chat_server) == [HARBOUR]

    # The client has waited for about the one second that the header asks for.
    assert time.monotonic() - start > 0.9


@pytest.mark.integration
@pytest.mark.usefixtures("quick_timeouts")
def test_a_request_that_hangs_once_is_retried(chat_server: Any) -> None:
    # The reply None makes the server hang.
    chat_server.replies = [None]
    assert ask(chat_server) == [HARBOUR]
    assert len(chat_server.requests) == 2


@pytest.mark.integration
def test_a_hanging_endpoint_times_out(chat_server: Any) -> None:
    # The reply None makes the server hang.
    chat_server.default = lambda body: None
    assert failure(chat_server, timeout_s=0.3, max_retries=0) == (
        "timeout",
        "no response within 0.3 s",
    )


def test_an_unreachable_server_fails_no_request() -> None:
    endpoint = Endpoint(base_url=f"http://127.0.0.1:{free_port()}/v1", wait_s=0.1)
    # There are more requests than the queue holds, so `submit` must raise too.
    with pytest.raises(ServerUnavailableError, match="cannot connect"):
        send_all(endpoint, [chat()] * 2 * client.MAX_QUEUED, PROBE)


@pytest.mark.parametrize("status", [429, 503])
def test_a_busy_server_fails_no_request(chat_server: Any, status: int) -> None:
    chat_server.replies = [(status, {}, b"busy")] * 4
    assert ask(chat_server, max_retries=0) == [HARBOUR]
    chat_server.default = lambda body: (status, {}, b"quota")
    with pytest.raises(ServerUnavailableError, match="quota"):
        ask(chat_server, wait_s=0.1)


def test_a_request_that_is_always_refused_does_not_block_the_run(
    chat_server: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(client, "MAX_DELAY_S", 0.001)
    chat_server.default = lambda body: (429, {}, b"too large for the tokens per minute")
    assert failure(chat_server, max_retries=1)[0] == "http_429"
    assert len(chat_server.requests) == client.MAX_REFUSALS + 2


@pytest.mark.parametrize("status", [400, 401, 404, 500, 502])
def test_an_error_that_the_probe_gets_too_is_an_outage(status: int, monkeypatch: Any) -> None:
    monkeypatch.setattr(client, "FIRST_DELAY_S", 0.001)
    replies = iter([(200, completion("First.")), *[(status, b"no model")] * 5])
    with SimulatedServer(lambda _: next(replies, (200, completion("Later.")))).serving() as server:
        answers = ask(server, 2, max_retries=0)
    assert [answer.text for answer in answers] == ["First.", "Later."]


def test_only_the_request_that_ends_the_server_fails(monkeypatch: Any) -> None:
    monkeypatch.setattr(client, "FIRST_DELAY_S", 0.001)
    server = SimulatedServer(lambda _: (200, completion("Fine.")), restart_s=0.05)
    server.draw_latency_s = lambda: 0.01
    server.draw_fault = lambda body: "restart" if body["messages"][0]["content"] == "40" else None
    with server.serving():
        results = send_all(Endpoint(base_url=server.url), [chat(str(n)) for n in range(80)], PROBE)
    assert [n for n, result in enumerate(results) if isinstance(result, EndpointError)] == [40]
    assert server.counts["restart"] == client.MAX_OUTAGES


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"<html>login</html>",
        b"[]",
        b"null",
        b'{"choices": []}',
        b'{"choices": [{}]}',
        b'{"choices": [{"message": {"content": {"a": 1}}}]}',
        b'{"choices": [{"message": {"content": "x"}}], "usage": [1]}',
        b"\xff\xfe\x00garbage",
        b"[" * 100_000,
    ],
)
def test_a_response_that_is_not_a_completion_is_a_bad_response(
    chat_server: Any, body: bytes
) -> None:
    chat_server.replies = [(200, {"Content-Type": "application/json; charset=wat"}, body)]
    type_, message = failure(chat_server)
    assert type_ == "bad_response"

    # The message is one line, and quotes at most 300 characters of the body.
    assert len(message) < 400
    assert "\n" not in message


def test_unusual_answers_fit_the_columns(chat_server: Any) -> None:
    text = "<b>\"Quotes\"</b> & 'more'\n\n\tlines \\ {braces} 🐈‍⬛ 猫 \u202e nul \x00 inside"

    # The replies have odd characters, a lone surrogate, no text, a count beyond int32, and no usage
    # at all.
    chat_server.replies = [
        chat_server.answer(text, "length", 7),
        chat_server.answer("half \ud83d a pair", "stop", 3),
        chat_server.answer(None, "stop", -1),
        chat_server.answer("many", "stop", 2**40),
        (200, {}, b'{"choices": [{"message": {"content": "bare"}}]}'),
    ]

    # An answer has its text, its tokens, the finish reason, and the server's 7 prompt tokens.
    assert ask(chat_server, 5, concurrency=1) == [
        Answer(text, 7, "length", 7),
        Answer("half ? a pair", 3, "stop", 7),
        Answer("", None, "stop", 7),
        Answer("many", None, "stop", 7),
        Answer("bare", None, None),
    ]


def test_latency_excludes_failed_attempts(chat_server: Any) -> None:
    def slow(body: dict[str, Any]) -> Any:
        time.sleep(0.1)
        return chat_server.answer("A quiet grey harbour.")

    chat_server.default = slow
    ask(chat_server)  # The first request also imports the client.
    chat_server.replies = [(500, {"Retry-After": "1"}, b"")]
    started_s = time.monotonic()
    [answer] = ask(chat_server)
    elapsed_s = time.monotonic() - started_s
    assert isinstance(answer, Answer)
    assert answer.latency_s is not None
    # The latency includes the 0.1 s of the answer, but not the 1 s before the retry.
    assert 0.1 <= answer.latency_s <= elapsed_s - 1


def test_concurrency_is_limited_and_answers_keep_their_keys(chat_server: Any) -> None:
    request_numbers = itertools.count(1)

    def slow(body: dict[str, Any]) -> Any:
        # The first answers raise the client's limit from 1 to 3.
        if next(request_numbers) > 4:
            wait_for_overlap(chat_server, 3)
        time.sleep(0.05)
        return chat_server.answer(body["messages"][0]["content"])

    chat_server.default = slow
    endpoint = Endpoint(base_url=chat_server.url, concurrency=3)
    results = send_all(endpoint, [chat(f"text {i}") for i in range(20)], PROBE)
    assert [answer.text for answer in results] == [f"text {i}" for i in range(20)]
    assert chat_server.most_at_once == 3


def test_requests_work_inside_a_running_event_loop(chat_server: Any) -> None:
    async def caller() -> list[Answer | EndpointError]:
        return ask(chat_server, 3)

    assert asyncio.run(caller()) == [HARBOUR] * 3


def test_an_exception_in_a_callback_ends_all_requests(chat_server: Any) -> None:
    with Client(Endpoint(base_url=chat_server.url, concurrency=1), PROBE) as sender:
        with pytest.raises(ZeroDivisionError):
            sender.submit(chat(), lambda _: 1 / 0).result()
        with pytest.raises(ZeroDivisionError):
            sender.submit(chat())


def test_the_key_is_sent_and_never_shown(chat_server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # OpenAI's default variable is not used unless it is named.
    monkeypatch.setenv("OPENAI_API_KEY", "sk-for-another-service")
    ask(chat_server)
    assert "another" not in str(chat_server.headers.pop())

    # The named key is sent, and it is masked in error messages.
    monkeypatch.setenv("SEER_KEY", "sk-secret\n")
    assert ask(chat_server, api_key_env="SEER_KEY") == [HARBOUR]
    assert chat_server.headers[0]["authorization"] == "Bearer sk-secret"
    chat_server.replies = [(403, {}, b"wrong key: sk-secret"), (200, {}, b"sk-secret")]
    assert failure(chat_server, api_key_env="SEER_KEY")[1] == "HTTP 403: wrong key: ***"
    assert failure(chat_server, api_key_env="SEER_KEY")[1] == "not JSON: ***"

    # A key that is empty or not valid in a header is refused.
    for value in ("", "schlüssel", "a\nb"):
        monkeypatch.setenv("SEER_KEY", value)
        with pytest.raises(ConfigError, match="SEER_KEY"):
            ask(chat_server, api_key_env="SEER_KEY")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"concurrency": 0}, "concurrency is 0: use at least 1"),
        ({"max_retries": -1}, "max_retries is -1: use at least 0"),
        ({"timeout_s": 0.0}, "timeout_s is 0.0: use a positive number"),
    ],
)
def test_invalid_settings_are_refused(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Endpoint(**settings)


@pytest.mark.parametrize(
    "url",
    [
        "localhost/v1",
        "ftp://host/v1",
        "http:///v1",
        "http://host:port/v1",
        "http://user:sk-secret@host/v1",
        "http://host/v1?key=sk-secret",
    ],
)
def test_an_invalid_address_is_refused_and_not_shown(url: str) -> None:
    with pytest.raises(ConfigError, match="`base_url` is not an address like") as caught:
        Endpoint(base_url=url)
    assert url not in str(caught.value)


@pytest.mark.integration
def test_transformers_serve_captions_images(qwen: tuple[str, str]) -> None:
    base_url, model = qwen
    try_servers(Caption(engine="openai", base_url=base_url, model=model, max_tokens=16))
    with pytest.raises(ConfigError, match=r"HTTP 400: .*pinned"):
        try_servers(Caption(engine="openai", base_url=base_url, model="another"))

    # Two real images get different captions, which are cut at 16 tokens.
    data = pytest.importorskip("skimage.data")
    images = [Path(data.data_dir) / name for name in ("astronaut.png", "coffee.png")]
    files = pa.array([path.read_bytes() for path in images], pa.large_binary())
    batch = Probe()(pa.table({"bytes": files, "error": pa.nulls(2, ERROR_TYPE)}))
    caption = Caption(engine="openai", base_url=base_url, model=model, max_tokens=16)
    first = caption(batch)
    assert first["error"].null_count == 2
    texts = first["text"].to_pylist()
    assert all(texts)
    assert texts[0] != texts[1]  # The answer depends on the image.
    assert first["num_tokens"].to_pylist() == [16, 16]
    assert min(first["num_prompt_tokens"].to_pylist()) > 64  # Image tokens are counted.
    assert all("truncated" in checks for checks in first["checks"].to_pylist())
    assert caption(batch).equals(first)
