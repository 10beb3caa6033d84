"""A scripted chat endpoint on localhost, and one with a real model."""

import asyncio
import json
import os
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from nextscale.infra.store.storage import Storage
from nextscale.operators.vlm import client
from nextscale.operators.vlm.stored_answers import StoredAnswers, use_answers
from tests.chat_server import answer_trial

Reply = tuple[int, dict[str, str], bytes]


@dataclass
class ChatServer:
    """``replies`` are used up in order, then ``default``; None hangs until the test ends.

    A reply is (status, headers, body), or a function of the request's body. Trials and probes are
    answered without being recorded.
    """

    url: str = ""
    replies: list[Reply | None] = field(default_factory=list)
    default: Callable[[dict[str, Any]], Reply | None] = lambda body: answer("A quiet grey harbour.")
    requests: list[dict[str, Any]] = field(default_factory=list)
    headers: list[dict[str, str]] = field(default_factory=list)
    paths: list[str] = field(default_factory=list)
    most_at_once: int = 0
    open_now: int = 0
    num_hanging: int = 0  # `quick_timeouts` resets this when the hanging requests time out.
    lock: threading.Lock = field(default_factory=threading.Lock)
    end: threading.Event = field(default_factory=threading.Event)

    @staticmethod
    def answer(text: object, finish_reason: str = "stop", num_tokens: object = 5) -> Reply:
        return answer(text, finish_reason, num_tokens)


def answer(text: object, finish_reason: str = "stop", num_tokens: object = 5) -> Reply:
    choice = {"message": {"role": "assistant", "content": text}, "finish_reason": finish_reason}
    body = {"choices": [choice], "usage": {"completion_tokens": num_tokens, "prompt_tokens": 7}}
    return 200, {"Content-Type": "application/json"}, json.dumps(body).encode()


class _Quiet(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 64

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A client that gives up is part of the tests."""


@pytest.fixture
def stored(tmp_path: Path) -> Iterator[StoredAnswers]:
    """Operators store their answers, and find them again."""
    answers = StoredAnswers(Storage(str(tmp_path)))
    with use_answers(answers):
        yield answers


@pytest.fixture
def chat_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[ChatServer]:
    # The client remembers its limit for each address, and an earlier server may have had this port.
    monkeypatch.setattr(client, "_limits", {})
    monkeypatch.setattr(client, "FIRST_DELAY_S", 0.001)
    state = ChatServer()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if trial_answer := answer_trial(body):
                self.reply((200, {}, trial_answer))
                return
            with state.lock:
                state.paths.append(self.path)
                state.requests.append(body)
                state.headers.append({k.lower(): v for k, v in self.headers.items()})
                state.open_now += 1
                state.most_at_once = max(state.most_at_once, state.open_now)
                scripted = bool(state.replies)
                reply = state.replies.pop(0) if scripted else None
            if not scripted:
                reply = state.default(body)
            with state.lock:
                state.open_now -= 1
                state.num_hanging += reply is None
            self.reply(reply)

        def reply(self, reply: Reply | None) -> None:
            if reply is None:
                state.end.wait()
                self.close_connection = True
                return
            status, headers, body = reply
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: Any) -> None:
            """Silent."""

    server = _Quiet(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    state.url = f"http://127.0.0.1:{server.server_port}/v1"
    yield state
    state.end.set()
    server.shutdown()
    server.server_close()
    thread.join()


@pytest.fixture
def quick_timeouts(chat_server: ChatServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Advance the client's clock by an hour whenever all of its open requests hang.

    Hanging requests then time out at once, and all other requests can have a long timeout.
    """
    attempt = client.Client._attempt
    open_requests: set[asyncio.Task[Any]] = set()
    skipped_s = 0

    async def skip_waiting(*arguments: Any) -> Any:
        nonlocal skipped_s
        request = asyncio.create_task(attempt(*arguments))
        open_requests.add(request)
        while not request.done():
            with chat_server.lock:
                if chat_server.num_hanging == len(open_requests):
                    chat_server.num_hanging = 0
                    skipped_s += 3600
            await asyncio.wait([request], timeout=0.01)
        open_requests.remove(request)
        return request.result()

    monkeypatch.setattr(client.Client, "_attempt", skip_waiting)
    monkeypatch.setattr(asyncio.BaseEventLoop, "time", lambda _: time.monotonic() + skipped_s)


SPECIAL_TOKENS = (
    "<|endoftext|>",
    "<|im_start|>",
    "<|im_end|>",
    "<|vision_start|>",
    "<|vision_end|>",
    "<|image_pad|>",
    "<|video_pad|>",
)
CHAT_TEMPLATE = """\
{%- for message in messages %}<|im_start|>{{ message['role'] }}
{% for part in message['content'] %}{% if part['type'] == 'image' -%}
<|vision_start|><|image_pad|><|vision_end|>{% else %}{{ part['text'] }}{% endif %}{% endfor -%}
<|im_end|>
{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant
{% endif %}"""


def save_tiny_qwen(folder: Path) -> None:
    """A Qwen2.5-VL of 0.1 M random weights with a byte tokenizer of its own, ready to be served."""
    import tokenizers
    import torch
    import transformers

    byte_pairs = tokenizers.Tokenizer(tokenizers.models.BPE())
    byte_pairs.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    byte_pairs.decoder = tokenizers.decoders.ByteLevel()
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=300,
        special_tokens=list(SPECIAL_TOKENS),
        initial_alphabet=tokenizers.pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    byte_pairs.train_from_iterator(["describe this photograph"], trainer)
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=byte_pairs,
        eos_token="<|im_end|>",
        pad_token="<|endoftext|>",
        additional_special_tokens=list(SPECIAL_TOKENS),
    )
    ids = dict(zip(SPECIAL_TOKENS, range(len(SPECIAL_TOKENS)), strict=True))
    config = transformers.Qwen2_5_VLConfig(
        text_config={
            "vocab_size": len(tokenizer),
            "hidden_size": 32,
            "intermediate_size": 64,
            "num_hidden_layers": 2,
            "num_attention_heads": 4,
            "num_key_value_heads": 2,
            "max_position_embeddings": 4096,
            "rope_parameters": {
                "rope_type": "default",
                "rope_theta": 1e4,
                "mrope_section": [1, 1, 2],
            },
            "bos_token_id": ids["<|im_start|>"],
            "eos_token_id": ids["<|im_end|>"],
            "pad_token_id": ids["<|endoftext|>"],
        },
        vision_config={
            "depth": 2,
            "hidden_size": 32,
            "intermediate_size": 64,
            "num_heads": 4,
            "out_hidden_size": 32,
            "fullatt_block_indexes": [1],
        },
        image_token_id=ids["<|image_pad|>"],
        video_token_id=ids["<|video_pad|>"],
        vision_start_token_id=ids["<|vision_start|>"],
        vision_end_token_id=ids["<|vision_end|>"],
    )
    torch.manual_seed(0)
    model = transformers.Qwen2_5_VLForConditionalGeneration(config)
    with torch.no_grad():  # fresh weights are so small that every image gives the same words
        for weight in model.parameters():
            weight.mul_(5 if weight.ndim > 1 else 1)
    model.save_pretrained(folder)
    transformers.Qwen2_5_VLProcessor(
        image_processor=transformers.Qwen2VLImageProcessor(
            min_pixels=4 * 28 * 28, max_pixels=64 * 28 * 28
        ),
        tokenizer=tokenizer,
        video_processor=transformers.Qwen2VLVideoProcessor(),
        chat_template=CHAT_TEMPLATE,
    ).save_pretrained(folder)


@pytest.fixture(scope="session")
def qwen(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """Address and model name of a `transformers serve` process, offline, on the CPU."""
    for package in ("transformers", "torchvision", "fastapi", "uvicorn", "openai"):
        pytest.importorskip(package)
    folder = tmp_path_factory.mktemp("tiny-qwen")
    save_tiny_qwen(folder)
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        port = int(one.getsockname()[1])
    command = Path(sys.executable).with_name("transformers")
    environment = {
        **os.environ,
        "HF_HUB_OFFLINE": "1",
        "HF_HOME": str(folder / "home"),
        "CUDA_VISIBLE_DEVICES": "",
        "OMP_NUM_THREADS": "1",
    }
    log = folder / "serve.log"
    with log.open("wb") as output:
        server = subprocess.Popen(
            [command, "serve", folder, "--device=cpu", "--host=127.0.0.1", f"--port={port}"],
            env=environment,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        deadline = time.monotonic() + 180
        while True:
            assert server.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            try:
                urllib.request.urlopen(f"http://127.0.0.1:{port}/health").close()
                break
            except OSError:
                time.sleep(0.2)
        yield f"http://127.0.0.1:{port}/v1", str(folder)
    finally:
        server.kill()
        server.wait()


SaveClip = Callable[..., str]


@pytest.fixture(scope="session")
def save_clip() -> SaveClip:
    """Saves a random two-encoder model in open_clip's folder format, and returns its name."""

    def save(folder: Path, **config: Any) -> str:
        import open_clip
        import torch
        from safetensors.torch import save_file

        torch.manual_seed(0)
        config = {
            "embed_dim": 24,
            "vision_cfg": {
                "image_size": 32,
                "layers": 1,
                "width": 32,
                "head_width": 16,
                "patch_size": 16,
            },
            "text_cfg": {
                "context_length": 16,
                "vocab_size": 49408,
                "width": 16,
                "heads": 2,
                "layers": 1,
            },
            **config,
        }
        folder.mkdir()
        model = open_clip.CLIP(**config)
        save_file(model.state_dict(), folder / "open_clip_model.safetensors")
        preprocess = {"mean": [0.5] * 3, "std": [0.5] * 3, "resize_mode": "squash"}
        config_text = json.dumps({"model_cfg": config, "preprocess_cfg": preprocess})
        (folder / "open_clip_config.json").write_text(config_text)
        return f"local-dir:{folder}"

    return save


@pytest.fixture(scope="session")
def model(save_clip: SaveClip, tmp_path_factory: pytest.TempPathFactory) -> str:
    """A tiny CLIP model with random weights."""
    return save_clip(tmp_path_factory.mktemp("models") / "clip")
