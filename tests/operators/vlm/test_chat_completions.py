"""The chat client against real servers: failures of every kind, and `transformers serve`."""

import asyncio
import itertools
import socket
import threading
import time
from collections import deque
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.probe import Probe
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.chat_completions import (
    Endpoint,
    EndpointError,
    ask_all,
    check_endpoint,
)
from nextscale.operators.vlm.concurrency import AdaptiveLimit
from nextscale.operators.vlm.stored_answers import Answer

REQUEST = {"model": "seer", "messages": [{"role": "user", "content": "What is it?"}]}
HARBOUR = Answer("A quiet grey harbour.", 5, "stop", 7)


def ask(server: Any, count: int = 1, **settings: Any) -> list[Answer | EndpointError]:
    endpoint = Endpoint(base_url=server.url, **{"timeout_s": 30.0, **settings})
    return list(ask_all(endpoint, {str(i): REQUEST for i in range(count)}).values())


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
    chat_server.default = lambda body: (503, {}, b"<h1>over\ncapacity</h1>")
    assert failure(chat_server, max_retries=2) == ("http_503", "HTTP 503: <h1>over capacity</h1>")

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


def test_an_unreachable_server_is_a_connection_error() -> None:
    endpoint = Endpoint(base_url=f"http://127.0.0.1:{free_port()}/v1", max_retries=1)
    error = ask_all(endpoint, {"a": REQUEST})["a"]
    assert isinstance(error, EndpointError)
    assert error.type == "connection"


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
        # The first two answers raise the client's limit from 1 to 3.
        if next(request_numbers) > 2:
            wait_for_overlap(chat_server, 3)
        time.sleep(0.05)
        return chat_server.answer(body["messages"][0]["content"])

    chat_server.default = slow
    requests = {
        f"key {i}": {"model": "seer", "messages": [{"role": "user", "content": f"text {i}"}]}
        for i in range(20)
    }
    stored: list[str] = []

    # The callback receives each answer, and its return value becomes the result.
    def store(key: str, answer: Answer) -> Answer:
        stored.append(key)
        return Answer(f"stored {answer.text}", None, None)

    results = ask_all(Endpoint(base_url=chat_server.url, concurrency=3), requests, store)
    expected = {f"key {i}": Answer(f"stored text {i}", None, None) for i in range(20)}
    assert results == expected
    assert chat_server.most_at_once == 3
    assert sorted(stored) == sorted(requests)


def test_requests_work_inside_a_running_event_loop(chat_server: Any) -> None:
    async def caller() -> list[Answer | EndpointError]:
        return ask(chat_server, 3)

    assert asyncio.run(caller()) == [HARBOUR] * 3

    # An exception in the callback reaches the caller.
    async def failing() -> None:
        def store(key: str, answer: Answer) -> Answer:
            raise OSError("disk full")

        ask_all(Endpoint(base_url=chat_server.url), {"a": REQUEST, "b": REQUEST}, store)

    with pytest.raises(OSError, match="disk full"):
        asyncio.run(failing())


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
    assert failure(chat_server, api_key_env="SEER_KEY")[1] == "not a chat completion: ***"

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


# --- the check before a run ----------------------------------------------------------------------


def test_check_passes_for_an_endpoint_that_answers_or_is_busy(chat_server: Any) -> None:
    check_endpoint(chat_server.url + "/", "seer")

    # The check asks for only one token.
    assert chat_server.requests[0]["max_tokens"] == 1

    # A busy server, which replies with HTTP 429, also passes.
    chat_server.replies = [(429, {}, b"")]
    check_endpoint(chat_server.url, "seer")


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        ((404, {}, b"no such model"), r"model `seer`: HTTP 404: no such model. Check `model`"),
        ((401, {}, b"no"), r"HTTP 401: no. Set `api_key_env`"),
        ((503, {}, b"out of memory"), r"HTTP 503: out of memory. Check in the server's log"),
        ((200, {}, b"<html>Welcome</html>"), r"Welcome</html>. Check .* ends in /v1"),
        (None, r"no response within 0.5 s. Check in the server's log"),
    ],
)
def test_check_names_the_problem(chat_server: Any, reply: Any, message: str) -> None:
    """The reply None makes the server hang."""
    chat_server.default = lambda body: reply
    with pytest.raises(ConfigError, match=message) as caught:
        check_endpoint(chat_server.url, "seer", timeout_s=30.0 if reply else 0.5)
    assert str(caught.value).startswith(f"caption endpoint {chat_server.url} does not answer")


def test_check_names_the_variable_of_a_wrong_key(
    chat_server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    chat_server.default = lambda body: (403, {}, b"no")
    monkeypatch.setenv("SEER_KEY", "wrong")
    with pytest.raises(ConfigError, match="Check the API key in SEER_KEY"):
        check_endpoint(chat_server.url, "seer", "SEER_KEY")


def test_check_reports_an_unreachable_address() -> None:
    for host in (f"127.0.0.1:{free_port()}", "seer.invalid"):
        with pytest.raises(ConfigError, match=r"cannot connect: .*\. Start the server or correct"):
            check_endpoint(f"http://{host}/v1", "seer")


@pytest.mark.integration
def test_transformers_serve_captions_images(qwen: tuple[str, str]) -> None:
    base_url, model = qwen
    check_endpoint(base_url, model)
    with pytest.raises(ConfigError, match=r"model `another`: HTTP 400: .*pinned"):
        check_endpoint(base_url, "another")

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


@pytest.mark.integration
def test_concurrency_adapts_to_a_server_that_answers_one_request_at_a_time(
    chat_server: Any,
) -> None:
    lock = threading.Lock()
    request_numbers = itertools.count(1)

    def in_turn(body: dict[str, Any]) -> Any:
        # The first answer raises the client's limit from 1 to 2.
        if next(request_numbers) == 2:
            wait_for_overlap(chat_server, 2)
        with lock:
            time.sleep(0.05)
        return chat_server.answer("A quiet grey harbour.")

    chat_server.default = in_turn
    assert ask(chat_server, 16, max_retries=0) == [HARBOUR] * 16

    # The limit grows from 1, so the 16 requests are not sent at once.
    assert 1 < chat_server.most_at_once < 12


def test_no_request_times_out_in_the_queue_of_a_server_that_answers_one_at_a_time() -> None:
    """The server is simulated. An answer takes 0.2 s, so 12 answers fit into the timeout."""
    limit = AdaptiveLimit("http://serial", 16, timeout_s=2.5)
    sent_times_s = deque[float]()
    now_s = 0.0
    limits = []
    for _ in range(100):
        while len(sent_times_s) < limit.limit:
            sent_times_s.append(now_s)
        now_s += 0.2
        latency_s = now_s - sent_times_s.popleft()
        assert latency_s < 2.5
        limit.observe(latency_s)
        limits.append(limit.limit)
    assert 1 < max(limits) < 12


# An overload halves the limit, and answers of 60 s no longer raise it.
def test_slow_but_steady_answers_raise_the_limit_until_the_server_is_overloaded() -> None:
    limit = AdaptiveLimit("http://parallel", 16, timeout_s=120)
    # The limit starts at 1, and grows by one for each answer that is as fast as the fastest.
    for _ in range(20):
        limit.observe(60)
    assert limit.limit == 16
    limit.observe(120, is_overloaded=True)
    limit.observe(60)
    assert limit.limit == 8
