"""Numbered images, and a server that counts its answers about them."""

import base64
import io
import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
from PIL import Image

from nextscale.operators.operator import Operator
from tests.chat_server import answer_trial, chat_server, completion, image_urls

SCORED_KEYS = "scored.txt"
_COLOUR_STEP = 28  # JPEG and video compression change a colour by much less.


def draw_pattern(number: int, side: int = 64) -> Image.Image:
    """Return random blocks around a centre whose colour encodes a number below 64."""
    cells = np.random.default_rng(number).integers(40, 225, (8, 8, 3), np.uint8)
    row, column = divmod(number, 8)
    cells[3:5, 3:5] = ((row + 1) * _COLOUR_STEP, (column + 1) * _COLOUR_STEP, 128)
    return Image.fromarray(cells).resize((side, side), Image.Resampling.NEAREST)


def read_number(file: bytes) -> int:
    """Return the number of the pattern in an image file."""
    pixels = np.asarray(Image.open(io.BytesIO(file)).convert("RGB"))
    height, width, _ = pixels.shape
    row, column, _ = np.rint(pixels[height // 2, width // 2] / _COLOUR_STEP) - 1
    return int(8 * row + column)


def encode_png(image: Image.Image) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, "PNG")
    return buffer.getvalue()


@dataclass(frozen=True)
class Brightness(Operator):
    """Stands for a network that reads images and captions. It logs the key of each row."""

    reads: ClassVar[tuple[str, ...]] = ("image", "key", "caption", "error")
    writes: ClassVar[pa.Schema] = pa.schema({"brightness": pa.float32()})
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        with open(SCORED_KEYS, "a") as log:
            log.writelines(f"{key}\n" for key in batch["key"].to_pylist())
        images = batch["image"].to_pylist()
        means = [np.frombuffer(image["rgb"], np.uint8).mean() for image in images]
        return batch.append_column("brightness", pa.array(means, pa.float32()))


@dataclass
class StandIn:
    """A server with the models `captioner`, `judge`, `narrator`, `painter` and `editor`.

    The answers of the earlier server differ from those of the later one, so that a replaced answer
    is visible in the tables.
    """

    is_earlier: bool = False
    max_answers: int | None = None  # After this many answers, the server is unavailable.
    url: str = ""
    answered: list[tuple[str, int]] = field(default_factory=list)  # The model and the pattern.
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @contextmanager
    def serving(self) -> Iterator["StandIn"]:
        with chat_server(self._respond, hides_trials=False) as self.url:
            yield self

    def _respond(self, request: Any) -> tuple[int, bytes]:
        with self._lock:
            if self.max_answers is not None and len(self.answered) >= self.max_answers:
                return 503, b"unavailable"
            trial_answer = answer_trial(request)
            if trial_answer:
                return 200, trial_answer
            number = _find_number(request)
            self.answered.append((request["model"], number))
        return 200, self._answer(request["model"], number)

    def _answer(self, model: str, number: int) -> bytes:
        if model == "judge":
            verdict = {"reasons": "The blocks are sharp.", "quality": 4 if self.is_earlier else 2}
            return completion(json.dumps(verdict))
        if model in ("painter", "editor"):
            image = draw_pattern(number)
            image.paste("red" if self.is_earlier else "blue", (0, 0, 16, 16))
            encoded = base64.b64encode(encode_png(image)).decode()
            return json.dumps({"data": [{"b64_json": encoded}]}).encode()
        age = "old" if self.is_earlier else "new"
        return completion(f"An {age} mosaic of coloured blocks shows the pattern {number}.")


def _find_number(request: Any) -> int:
    """Return the number of the pattern that a request shows, or else names."""
    if "messages" in request:
        _, _, encoded = image_urls(request)[0].partition(",")
        return read_number(base64.b64decode(encoded))
    if "images" in request:
        return read_number(request["images"][0])
    [number] = re.findall(r"\d+", request["prompt"])
    return int(number)
