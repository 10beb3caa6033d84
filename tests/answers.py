"""Read and fill a workspace's store of paid results, and count what a server is paid for."""

import base64
import hashlib
import io
import json
import tarfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
from PIL import Image, ImageOps

from nextscale.infra.store.storage import Storage
from nextscale.operators.vlm.stored_answers import (
    Answer,
    AnswerKey,
    StoredAnswers,
    without_discarded,
)
from tests.chat_server import answer_trial, chat_server


def read_answers(workspace: Path | str) -> list[dict[str, Any]]:
    """Return the rows of all results that are not discarded, even while a run merges files."""
    while True:
        try:
            tables = [pq.read_table(path) for path in Path(workspace).glob("answers/*.parquet")]
        except FileNotFoundError:
            continue
        return without_discarded(row for table in tables for row in table.to_pylist())


def add_answers(storage: Storage, sample_ids: Iterable[str]) -> None:
    """Store a verdict for each sample."""
    stored = StoredAnswers(storage)
    for number, sample_id in enumerate(sample_ids):
        key = AnswerKey("verdict", f"subject {number}", f"question {number}")
        stored.add(key, Answer("An answer.", 3, None), sample_id)
    stored.save()


@dataclass
class CountingServer:
    """A server for captions, judges and images that records each question that it answers."""

    max_answers: int | None = None  # After this many answers, the server is unavailable.
    finish_reason: str = "stop"
    url: str = ""
    paid: list[str] = field(default_factory=list)  # A hash of each answered request.
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @contextmanager
    def serving(self) -> Iterator["CountingServer"]:
        with chat_server(self._respond, hides_trials=False) as self.url:
            yield self

    def settings(self, **changes: Any) -> dict[str, Any]:
        """Return the settings of an operator that asks this server."""
        return {"base_url": self.url, "model": "seer", "wait_s": 0.2} | changes

    def captions(self, **changes: Any) -> dict[str, Any]:
        """Return the section `captions` of a recipe."""
        return {"operator": self.settings(engine="openai", **changes)}

    def take_count(self) -> int:
        """Return the number of answers since the last call."""
        num_paid = len(self.paid)
        self.paid.clear()
        return num_paid

    def _respond(self, request: Any) -> tuple[int, bytes]:
        name = hashlib.sha256(repr((request, self.finish_reason)).encode()).hexdigest()[:8]
        with self._lock:
            if self.max_answers is not None and len(self.paid) >= self.max_answers:
                return 503, b"unavailable"
            trial_answer = answer_trial(request)
            if trial_answer:
                return 200, trial_answer
            self.paid.append(name)

        if "messages" not in request:
            image = base64.b64encode(draw_png(int(name, 16))).decode()
            return 200, json.dumps({"data": [{"b64_json": image}]}).encode()
        text = f"Soft patches of colour surround the code {name}."
        if "response_format" in request:
            text = json.dumps({"reasons": text, "quality": 4})
        choice = {"message": {"content": text}, "finish_reason": self.finish_reason}
        usage = {"completion_tokens": 9}
        body = {"model": f"{request['model']}-v2", "choices": [choice], "usage": usage}
        return 200, json.dumps(body).encode()


def draw_png(number: int, bar_pixels: int = 0) -> bytes:
    """Return smooth random colours of 64 x 64 pixels, with black bars above and below them."""
    cells = np.random.default_rng(number).integers(60, 225, (6, 6, 3), np.uint8)
    image = Image.fromarray(cells).resize((64, 64), Image.Resampling.BICUBIC)
    buffer = io.BytesIO()
    ImageOps.expand(image, border=(0, bar_pixels)).save(buffer, "PNG")
    return buffer.getvalue()


def write_tar(
    path: str, numbers: Iterable[int], draw: Callable[[int], bytes] = draw_png, text: str = "Sheet"
) -> None:
    """Write an image, an alt text and metadata for each number. Every fifth has the topic food."""
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w") as tar:
        for number in numbers:
            metadata = {"number": number, "topic": "people" if number % 5 else "food"}
            members = {"png": draw(number), "json": json.dumps(metadata).encode()}
            members["txt"] = f"{text} {number} of a book".encode()
            for suffix, content in members.items():
                member = tarfile.TarInfo(f"{number:05d}.{suffix}")
                member.size = len(content)
                tar.addfile(member, io.BytesIO(content))
