"""A chat endpoint on loopback whose answers come from a function."""

import base64
import email
import io
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from PIL import Image

from nextscale.operators.vlm.generate_images import TEST_PROMPT
from nextscale.operators.vlm.request import Question
from nextscale.operators.vlm.trial import draw_image

Respond = Callable[[Any], tuple[int, bytes]]
"""Returns status and body for the JSON of a request. Threads call it."""

MODEL = "lab/PATH: 8B"  # The server lists this model, whose name is hard to write into a recipe.


@contextmanager
def chat_server(respond: Respond, *, hides_trials: bool = True) -> Iterator[str]:
    """Yield the address of a server, which ends with ``/v1``.

    With ``hides_trials``, it passes trials and probes by itself, so ``respond`` only gets the job.
    """

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        wbufsize = -1  # one packet for headers and body is faster

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            request = parse_request(self.headers["Content-Type"], body)
            trial_answer = answer_trial(request) if hides_trials else None
            self.answer(*((200, trial_answer) if trial_answer else respond(request)))

        def do_GET(self) -> None:
            models = json.dumps({"data": [{"id": MODEL}]}).encode()
            self.answer(200 if self.path == "/v1/models" else 404, models)

        def answer(self, status: int, body: bytes) -> None:
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: Any) -> None:
            """Silent."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}/v1"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def parse_request(content_type: str, body: bytes) -> Any:
    """Return a request's JSON, or the fields of its form, with the uploaded files as ``images``."""
    if content_type == "application/json":
        return json.loads(body)
    form = email.message_from_bytes(f"Content-Type: {content_type}\r\n\r\n".encode() + body)
    request: dict[str, Any] = {}
    for part in form.get_payload():
        name = part.get_param("name", header="Content-Disposition")
        content = part.get_payload(decode=True)
        if name in ("image", "image[]"):
            request.setdefault("images", []).append(content)
        else:
            request[name] = content.decode()
    return request


def completion(text: str, num_tokens: int = 9, num_prompt_tokens: int = 700) -> bytes:
    """Return the body of a successful response."""
    choice = {"message": {"content": text}, "finish_reason": "stop"}
    usage = {"completion_tokens": num_tokens, "prompt_tokens": num_prompt_tokens}
    return json.dumps({"choices": [choice], "usage": usage}).encode()


def image_urls(request: Any) -> list[str]:
    """Return the data URLs of the images in a chat request."""
    content = request["messages"][-1]["content"]
    return [item["image_url"]["url"] for item in content if "image_url" in item]


def width_of_image(request: Any) -> int:
    """Return the width of a request's first image, by which a server can tell images apart."""
    _, _, encoded = image_urls(request)[0].partition(",")
    return Image.open(io.BytesIO(base64.b64decode(encoded))).width


@cache
def _trial_descriptions() -> dict[str, str]:
    texts = ("A white disc lies on a blue ground.", "A black square lies on an orange ground.")
    bodies = [Question("", (draw_image(number),), {}).body() for number in range(2)]
    return {image_urls(body)[0]: text for body, text in zip(bodies, texts, strict=True)}


def answer_trial(request: Any) -> bytes | None:
    """Return what a working server answers to a trial or a probe, and None for other requests."""
    if request.get("prompt") == TEST_PROMPT:
        return json.dumps({"data": [{"b64_json": "AAAA"}]}).encode()
    if "messages" not in request or isinstance(request["messages"][-1]["content"], str):
        return None
    urls = image_urls(request)
    text = _trial_descriptions().get(urls[0]) if urls else "There is nothing to see."
    if text is None:
        return None
    logprobs = {"content": [{"top_logprobs": [{"token": text, "logprob": 0.0}]}]}
    choice = {"message": {"content": text}, "finish_reason": "stop", "logprobs": logprobs}
    return json.dumps({"choices": [choice]}).encode()
