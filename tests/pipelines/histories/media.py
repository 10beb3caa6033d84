"""Tiny images and texts whose content number can be read from scores, packs and exports."""

import io
import random
from dataclasses import dataclass
from functools import cache

import av
import numpy as np
import pyarrow as pa
import torch
from PIL import Image

from nextscale import Codebook, Schedules, images_of, parse_schedule
from nextscale.operators.operator import Operator
from nextscale.operators.text.text_probe import read_texts
from tests.pipelines.histories.inputs import family_of, quality_of

LEVEL = 64
CELLS = 8  # Per side. A cell is one block of a JPEG, which therefore preserves its brightness.
BITS = 12
CODES_PER_IMAGE = 17
DARK = 64
BRIGHT = 192
NEAR_SHIFT = 10  # A near-duplicate has this many more levels of red.
WORDS = "harbour morning boats leave before first light old stones water cold wind".split()

scored_ids: list[str] = []  # A run copies its operators, so they cannot count in a field.


def to_bits(number: int) -> np.ndarray:
    return (number >> np.arange(BITS)[::-1]) & 1


@cache
def create_image(content: int) -> bytes:
    """Return a PNG of random grey cells, of which the first ones are the bits of the family."""
    family = family_of(content)
    cells = np.random.default_rng(family).integers(30, 220, CELLS * CELLS)
    cells[:BITS] = np.where(to_bits(family), BRIGHT, DARK)
    tint = np.array([NEAR_SHIFT * (content % 2), 0, 0])
    image = Image.fromarray((cells.reshape(CELLS, CELLS, 1) + tint).astype(np.uint8))
    file = io.BytesIO()
    image.resize((LEVEL, LEVEL), Image.Resampling.NEAREST).save(file, "PNG")
    return file.getvalue()


@cache
def create_video(content: int) -> bytes:
    """Return an MP4 file that shows the image of a content for one second."""
    file = io.BytesIO()
    frame = av.VideoFrame.from_image(Image.open(io.BytesIO(create_image(content))))
    with av.open(file, "w", "mp4") as video:
        stream = video.add_stream("libx264", 8, {"crf": "10"}, width=LEVEL, height=LEVEL)
        for number in range(8):
            frame.pts = number
            video.mux(stream.encode(frame))
        video.mux(stream.encode(None))
    return file.getvalue()


def find_marker(pixels: np.ndarray) -> int | None:
    """Return the content of an image of any size, or None if it is not one of our images."""
    resized = np.asarray(Image.fromarray(pixels).resize((LEVEL, LEVEL)), int)
    content = read_pixels(resized)
    if not 0 <= content < 2**BITS:
        return None
    expected = np.asarray(Image.open(io.BytesIO(create_image(content))))
    step = LEVEL // CELLS
    errors = (resized - expected)[step // 2 :: step, step // 2 :: step]
    return content if np.abs(errors).mean() < NEAR_SHIFT else None


def read_pixels(pixels: np.ndarray) -> int:
    """Return the content of an image [height, width, 3] with values from 0 to 255."""
    step = len(pixels) // CELLS
    cells = pixels[step // 2 :: step, step // 2 :: step, 0].ravel()[:BITS]
    bits = cells > (DARK + BRIGHT) / 2
    shift = np.mean(cells - np.where(bits, BRIGHT, DARK))
    family = int(bits @ 2 ** np.arange(BITS)[::-1])
    return 2 * family + round(shift / NEAR_SHIFT)


def read_image(data: bytes) -> int:
    return read_pixels(np.asarray(Image.open(io.BytesIO(data)).convert("RGB")))


def create_text(content: int) -> str:
    """Return the random words of the family, followed by an ending with the content."""
    words = random.Random(family_of(content)).choices(WORDS, k=26)
    ending = "an odd text" if content % 2 else "the even one"
    return f"{' '.join(words)} {ending} {content}"


def read_text(text: str) -> int:
    content = int(text.split()[-1])
    assert text == create_text(content), f"damaged text: {text}"
    return content


def _read_contents(batch: pa.Table, column: str) -> list[int | None]:
    if column == "bytes":
        texts, _ = read_texts(batch, "content")
        return [turns and read_text(turns[0].text) for turns in texts]
    return [None if image is None else read_pixels(image) for image in images_of(batch)]


@dataclass(frozen=True)
class GatedScores(Operator):
    """An operator for a later group, which records the content and the caption that it has seen."""

    column: str

    version = 1
    writes = pa.schema([("gated_content", pa.int64()), ("scored_caption", pa.string())])

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.column, "caption", "error")

    def __call__(self, batch: pa.Table) -> pa.Table:
        contents = pa.array(_read_contents(batch, self.column), pa.int64())
        batch = batch.append_column("gated_content", contents)
        return batch.append_column("scored_caption", batch["caption"])


@dataclass(frozen=True)
class ContentScores(Operator):
    """An operator that reads the content from the media, and records which rows it has scored."""

    column: str  # This is "image", or "bytes" for texts.
    offset: int

    version = 1
    writes = pa.schema([("content", pa.int64()), ("quality", pa.int64())])

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.column, "error")

    def __call__(self, batch: pa.Table) -> pa.Table:
        scored_ids.extend(batch["sample_id"].to_pylist())
        contents = _read_contents(batch, self.column)
        qualities = [content and quality_of(content, self.offset) for content in contents]
        batch = batch.append_column("content", pa.array(contents, pa.int64()))
        return batch.append_column("quality", pa.array(qualities, pa.int64()))


@dataclass(frozen=True)
class ContentTokenizer:
    """A tokenizer, and its own network, whose first code is the content of the image."""

    schedules = Schedules({LEVEL: [parse_schedule("1x1 4x4")]})
    bitwise = True
    num_codes = 2**BITS
    identity = "content"
    codebook = Codebook(
        torch.eye(BITS), bitwise=True, interpolation="bilinear", gains=torch.ones(2, BITS)
    )

    def load(self, device: torch.device) -> "ContentTokenizer":
        return self

    def encode(self, pixels: torch.Tensor) -> torch.Tensor:
        images = (pixels.permute(0, 2, 3, 1).numpy() + 1) * 127.5
        bits = torch.tensor(np.stack([to_bits(read_pixels(image)) for image in images]))
        return (2.0 * bits - 1)[:, :, None, None].repeat(1, 1, 4, 4)
