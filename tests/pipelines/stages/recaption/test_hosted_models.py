"""Servers with other rules than vLLM's, a broken server among several, refusals and retries."""

import json
import re
import time
from collections import Counter

import pytest

from nextscale.operators.vlm.answer_watch import MIN_BLOCK, suggest_fix
from nextscale.operators.vlm.chat_completions import read_completion
from nextscale.operators.vlm.endpoint import find_error_status
from nextscale.pipelines.asking import ask_servers
from nextscale.tools.workspace.retry import RetryCounts
from tests.answers import write_tar
from tests.chat_server import answer_trial, chat_server, completion
from tests.pipelines.projects import command, save_recipe, select

pytestmark = pytest.mark.usefixtures("without_summaries")
TEXT = "Soft patches of colour fill a square."
RULES = [{"name": "bad_caption", "keep": "len(checks) = 0"}]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")


def write_recipe(url, **settings) -> str:
    operator = {"engine": "openai", "base_url": url, "model": "seer", "prompt": "Paint {caption}"}
    captions = {"operator": operator | settings, "rules": RULES}
    return save_recipe("pool", "webdataset", captions=captions)


def number_of(request) -> int:
    return int(request["messages"][-1]["content"][-1]["text"].split()[2])


def count_generated() -> int:
    [count] = select("SELECT count(*) FROM captions WHERE engine = 'openai' AND checks = []")
    return count


def test_the_advice_for_refused_fields_works_and_no_request_has_others():
    requests = []

    def respond(request):
        requests.append(request)
        if "max_tokens" in request:
            return 400, b"This model takes 'max_completion_tokens', and not 'max_tokens'."
        if request.get("temperature", 1) != 1 or request["max_completion_tokens"] < 16:
            return 400, b"Unsupported value: 'temperature' only supports the default."
        trial_answer = answer_trial(request)
        if trial_answer is None and number_of(request) == 0:
            return 400, b"The content policy forbids this image."
        return 200, trial_answer or completion(TEXT)

    write_tar("pool/0.tar", range(4))
    rename = {"max_tokens": "max_completion_tokens"}
    with chat_server(respond, hides_trials=False) as url:
        for extra_body in ({}, {"max_completion_tokens": 300}):
            printed = command("curate", write_recipe(url, extra_body=extra_body), status=2)
            assert "`rename: {max_tokens: max_completion_tokens}`" in printed
        printed = command("curate", write_recipe(url, rename=rename), status=2)
        assert "`extra_body: {temperature: null}`" in printed

        requests.clear()
        settings = {"rename": rename, "extra_body": {"temperature": None}, "system": "Be brief."}
        command("curate", write_recipe(url, **settings))
        assert count_generated() == 3
        assert {tuple(sorted(request)) for request in requests} == {
            ("max_completion_tokens", "messages", "model", "seed")
        }
        assert {request["messages"][0]["content"][0]["text"] for request in requests} == {
            "Be brief."
        }

        command("curate", write_recipe(url, rename=rename, temperature=1))
        assert count_generated() == 3


def test_the_trial_waits_for_a_rate_limit_and_the_job_repeats_an_error_with_status_200(monkeypatch):
    attempts = Counter()

    def respond(request):
        trial_answer = answer_trial(request)
        attempt = "trial" if trial_answer else number_of(request)
        attempts[attempt] += 1
        if trial_answer:
            return (429, b"slow down") if attempts[attempt] <= 12 else (200, trial_answer)
        if attempts[attempt] == 1:
            return 200, json.dumps({"error": {"code": 502, "message": "upstream"}}).encode()
        return 200, completion(TEXT)

    monkeypatch.setattr("nextscale.operators.vlm.trial.DELAYS_S", (0.01,) * 6)
    write_tar("pool/0.tar", range(3))
    with chat_server(respond, hides_trials=False) as url:
        command("curate", write_recipe(url))
    assert count_generated() == 3


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"error": {"code": "429"}}, 429),
        ({"error": {"type": "rate_limit_error"}}, 429),
        ({"choices": [{"error": {"code": 503}}]}, 503),
        ({"error": {"code": "content_filter"}}, 400),
        ({"error": "The backend has gone."}, 500),
        ({"error": None, "choices": [{}]}, None),
        ([], None),
    ],
)
def test_an_error_inside_a_response_has_a_status(body, status):
    assert find_error_status(body) == status


@pytest.mark.parametrize(
    ("message", "reason", "expected"),
    [
        ({"content": "A"}, "model_length", "length"),
        ({"content": "A"}, "MAX_TOKENS", "length"),
        ({"content": "A"}, "eos", "stop"),
        ({"content": "A"}, "SAFETY", "content_filter"),
        ({"content": None, "refusal": "A"}, "stop", "content_filter"),
        ({"content": [{"type": "thinking"}, {"type": "text", "text": "A"}]}, "new", "new"),
    ],
)
def test_other_dialects_give_the_same_answer(message, reason, expected):
    answer = read_completion({"choices": [{"message": message, "finish_reason": reason}]}, 0.0)
    assert (answer.text, answer.finish_reason) == ("A", expected)


@pytest.mark.parametrize("response", [(200, completion("!" * 40)), (400, b"No images.")])
def test_a_fast_broken_server_is_named_and_gets_few_requests(response):
    requests = Counter()

    def spoil(request):
        requests["broken"] += 1
        return response

    def answer_slowly(request):
        time.sleep(0.02)
        return 200, completion(TEXT)

    write_tar("pool/0.tar", range(120))
    with chat_server(spoil) as broken, chat_server(answer_slowly) as working:
        printed = command("curate", write_recipe([broken, working]))
    assert re.search(rf"server {broken} .* unusable", printed)
    assert f"server {working}" not in printed
    assert requests["broken"] < 40
    assert count_generated() >= 115


@pytest.mark.parametrize(
    "refusal", [(400, b"Policy."), (200, completion("I'm sorry, I can't help."))]
)
def test_refusals_stop_a_night_only_if_nearly_all_new_images_are_refused(refusal):
    def respond(request):
        return refusal if number_of(request) >= 30 else (200, completion(TEXT))

    refused_numbers = range(30, 40 + MIN_BLOCK)  # They fill a whole block of counted answers.
    with chat_server(respond) as url:
        write_tar("pool/1.tar", refused_numbers)
        assert "max_failed=1" in command("curate", write_recipe(url), status=2)
        write_tar("pool/1.tar", range(20))
        command("curate", "pool.yaml")

        write_tar("pool/2.tar", refused_numbers)
        for _ in range(2):  # The next night asks again.
            assert "max_failed=1" in command("curate", "pool.yaml", status=2)
        write_tar("pool/3.tar", range(20, 30))
        command("curate", "pool.yaml")
    assert count_generated() == 30


def test_a_few_earlier_answers_do_not_prove_that_a_model_works():
    def respond(request):
        return (400, b"Policy.") if number_of(request) >= 3 else (200, completion(TEXT))

    with chat_server(respond) as url:
        write_tar("pool/1.tar", range(3))
        command("curate", write_recipe(url))
        write_tar("pool/2.tar", range(3, 23))
        assert "20 of 20 new answers" in command("curate", "pool.yaml", status=2)


def test_a_server_that_stops_passing_the_images_stops_the_run():
    blind = "I'm sorry, but I cannot see any image. Please attach it."
    with chat_server(
        lambda body: (200, completion(blind if number_of(body) >= 30 else TEXT))
    ) as url:
        write_tar("pool/1.tar", range(30))
        command("curate", write_recipe(url))
        write_tar("pool/2.tar", range(30, 40 + MIN_BLOCK))
        assert suggest_fix("refusal") in command("curate", "pool.yaml", status=2)


def test_the_advice_for_refusals_is_to_check_the_server():
    assert "check that the server passes the images" in suggest_fix("refusal")


def test_a_retry_samples_another_answer_and_only_counts_gains():
    seeds = []

    def respond(request):
        number = number_of(request)
        seeds.append(request["seed"])
        loops = number == 0 or (number < 3 and request["temperature"] == 0)
        return 200, completion("a cat and " * 20 if loops else TEXT)

    write_tar("pool/0.tar", range(5))
    with chat_server(respond) as url:
        command("curate", write_recipe(url))
        for num_tried, num_recovered in (3, 2), (1, 0):
            counts = RetryCounts("captions/pool", num_tried, num_recovered)
            assert str(counts) in command("workspace", "retry", "pool.yaml")
    assert count_generated() == 4
    assert len(set(seeds)) == len(seeds) == 5 + 3 + 1


def test_a_retry_reports_the_recovered_and_the_failing_rows():
    counts = RetryCounts("captions/pool", num_tried=3, num_recovered=2)
    assert str(counts).endswith(" 2 recovered, 1 still failing")


@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize(("settings", "expected"), [({}, 2), ({"concurrency": 8}, 1)])
def test_workers_are_added_while_the_server_is_idle(monkeypatch, settings, expected):
    added = []
    add = ask_servers._Workers.add

    def count_and_add(workers, count):
        added.extend(range(count))
        add(workers, count)

    monkeypatch.setattr(ask_servers._Workers, "add", count_and_add)
    for name, value in {
        "SPAN_ROWS": 2,
        "OPEN_SPANS": 1,
        "IDLE_REPORTS": 2,
        "REPORT_S": 0.05,
    }.items():
        monkeypatch.setattr(ask_servers, name, value)

    write_tar("pool/0.tar", range(80))
    with chat_server(lambda request: (200, completion(TEXT))) as url:
        command("curate", write_recipe(url, **settings))
    assert count_generated() == 80
    assert min(len(added), 2) == expected
