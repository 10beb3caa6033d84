"""The trial of a server names each mistake in one line, and accepts working servers."""

import json
from contextlib import nullcontext

import pytest

from nextscale.infra.errors import ConfigError
from nextscale.operators.vlm import trial
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.generate_images import GenerateImages
from nextscale.operators.vlm.judge import Judge
from nextscale.operators.vlm.transitions import Transitions
from nextscale.operators.vlm.trial import NEUTRAL_PROMPT, try_servers
from nextscale.tools.init.server import describe_server
from tests.chat_server import MODEL, answer_trial, chat_server, completion, image_urls
from tests.clusters.servers import free_ports

CLIPS = {"caption_prompt": "describe_clip.txt"}


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(trial, "DELAYS_S", (0.0, 0.0))


def try_with(respond, class_=Caption, has_answered=False, **settings):
    with chat_server(respond, hides_trials=False) as url:
        operator = class_(**{"engine": "openai", "base_url": url, "model": MODEL} | settings)
        try_servers(operator, has_answered=has_answered)


def work(request):
    return 200, answer_trial(request)


def reason(request):
    if request.get("chat_template_kwargs") == {"enable_thinking": False}:
        return work(request)
    choice = {"message": {"content": None, "reasoning": "Hm."}, "finish_reason": "length"}
    return 200, json.dumps({"choices": [choice]}).encode()


def ask_for_image(request):
    return 200, completion(f"I don't see an image in your {len(str(request))} characters.")


def accept_two_images(request):
    return work(request) if len(image_urls(request)) <= 2 else (400, b"too many")


@pytest.mark.parametrize("class_", [Caption, Transitions, Judge])
@pytest.mark.parametrize(
    ("respond", "settings", "message"),
    [
        (lambda _: (200, completion("A quiet harbour.")), {}, "do not depend on the image"),
        (ask_for_image, {}, "do not depend on the image"),
        (reason, {}, r"uses all \d+ tokens for reasoning.*turn it off with `extra_body`"),
        (lambda _: (404, b"?"), {"model": "x"}, f"model `x`: set `model` to one of {MODEL}"),
        (lambda _: (401, b"no"), {}, r"\(HTTP 401: no\). Set `api_key_env`"),
        (lambda _: (503, b"Loading"), {"wait_s": 0.2}, "Wait until the server has loaded"),
        (lambda _: (500, b"image input is not supported"), {}, "HTTP 500: image input.*images"),
    ],
)
def test_a_mistake_gets_one_line_with_a_fix(class_, respond, settings, message):
    with pytest.raises(ConfigError, match=message) as raised:
        try_with(respond, class_, **settings)
    assert "\n" not in str(raised.value)


def test_the_advised_fixes_work():
    try_with(reason, extra_body={"chat_template_kwargs": {"enable_thinking": False}})
    with pytest.raises(ConfigError, match=r"has 8 images.*lower `caption_frames`"):
        try_with(accept_two_images, Transitions, **CLIPS)
    try_with(accept_two_images, Transitions, **CLIPS, caption_frames=2)


def test_a_prompt_may_rightly_get_the_same_answer_for_both_test_images():
    def read_text(request):
        return work(request) if NEUTRAL_PROMPT in str(request) else (200, completion("No text."))

    try_with(read_text, prompt="Which text does it show?")


def test_a_later_run_sends_one_image_and_still_notices_a_blind_server():
    requests = []
    try_with(lambda request: requests.append(request) or work(request), has_answered=True)
    assert [len(image_urls(request)) for request in requests] == [1, 0]
    with pytest.raises(ConfigError, match="do not depend on the image"):
        try_with(lambda _: (200, completion("A quiet harbour.")), has_answered=True)


def test_every_address_is_tried():
    wrong = f"http://127.0.0.1:{free_ports(1)[0]}/v1"
    with chat_server(work) as url:
        caption = Caption(engine="openai", base_url=(url, wrong), model=MODEL)
        with pytest.raises(ConfigError, match=f"{wrong} fails .*cannot connect.*Start the server"):
            try_servers(caption)
        with pytest.raises(ConfigError, match=f"{wrong} fails"):
            GenerateImages(base_url=(url, wrong), model=MODEL).try_servers()


def test_a_proxy_is_skipped_for_this_machine_and_named_for_others(monkeypatch):
    with chat_server(lambda _: (502, b"Bad Gateway"), hides_trials=False) as proxy:
        monkeypatch.setenv("http_proxy", proxy.replace("//", "//me:secret@").removesuffix("/v1"))
        monkeypatch.setenv("no_proxy", "")
        with chat_server(work) as url:
            describe_server(url.replace("127.0.0.1", "localhost"))
        try_with(work)

        remote = "http://gpu-7.invalid:8000/v1"
        with pytest.raises(ConfigError, match=r"add gpu-7\.invalid to no_proxy") as raised:
            try_servers(Caption(engine="openai", base_url=remote, model=MODEL))
        assert "secret" not in str(raised.value)
        with pytest.raises(ConfigError, match=r"add gpu-7\.invalid to no_proxy"):
            describe_server(remote)


@pytest.mark.parametrize(
    ("model", "answered_by", "answers_as", "is_refused"),
    [
        ("large-8b", "tiny-256m", None, True),
        ("large-8b", "tiny-256m", "tiny-256m", False),
        ("lab/Large-8B", "/models/large-8b-q4.gguf", None, False),
        (MODEL, "tiny-256m", None, False),  # The server lists this alias.
    ],
)
def test_a_server_that_answers_as_another_model_is_refused(
    model, answered_by, answers_as, is_refused
):
    def respond(request):
        return 200, json.dumps(json.loads(answer_trial(request)) | {"model": answered_by}).encode()

    refusal = pytest.raises(ConfigError, match="answers as `tiny-256m`, but `model` is `large-8b`")
    with refusal if is_refused else nullcontext():
        try_with(respond, model=model, answers_as=answers_as)


@pytest.mark.parametrize("model", ["qwen", MODEL])
def test_a_server_that_answers_as_another_variant_than_the_declared_one_is_refused(model):
    def respond(request):
        return 200, json.dumps(json.loads(answer_trial(request)) | {"model": "qwen-7b"}).encode()

    with pytest.raises(ConfigError, match="answers as `qwen-7b`, but `answers_as` is `qwen-72b`"):
        try_with(respond, model=model, answers_as="qwen-72b")
