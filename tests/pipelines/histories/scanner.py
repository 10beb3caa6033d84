"""Finds the markers of samples in any file, without knowing what the file is for.

Files are recognised by their first bytes, and every value in them is searched in turn: Parquet
cells, tar members, arrays, images, video frames, base64, text ids and codes.
"""

import base64
import io
import json
import re
import tarfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import av
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from PIL import Image

from nextscale.tokenize_offline import text
from tests.pipelines.histories import media
from tests.pipelines.histories.questions import Question, find_questions

Marker = int | str | Question
"""The content of an image, a video or a text, a caption, or the question of a model's answer."""

_CAPTION = re.compile(r"A pattern with number \d+\.")
_TEXT_CONTENT = re.compile(r"(?:an odd text|the even one) (\d+)")
_IMAGE_START = re.compile(rb"\x89PNG\r\n|\xff\xd8\xff")
_BASE64 = re.compile(r"base64,([A-Za-z0-9+/]+=*)")


def scan(*folders: Path) -> dict[Marker, list[Path]]:
    """Return the files in which each marker occurs."""
    files = defaultdict(list)
    for folder in folders:
        for path in folder.rglob("*"):
            if path.is_file():
                for marker in find_in_file(path.read_bytes()):
                    files[marker].append(path)
    return dict(files)


def list_current_shards(table: str) -> list[Path]:
    """Return what a plain ``*.tar`` gives in the current folders of some packs."""
    record = Path(table, "_table.json")
    parts = json.loads(record.read_text())["parts"] if record.exists() else ()
    return [path for part in parts for path in Path(table, part["file"]).parent.glob("*.tar")]


@lru_cache(maxsize=20_000)  # Most files stay the same from one step to the next.
def find_in_file(data: bytes) -> frozenset[Marker]:
    """Return the markers in a file, or in a binary value."""
    if data.startswith(b"PAR1"):
        return frozenset(_find_in_value(pq.read_table(pa.BufferReader(data)).to_pylist()))
    if data.startswith(b"\x93NUMPY"):
        return frozenset(_find_in_value(np.load(io.BytesIO(data)).ravel().tolist()))
    if data[257:262] == b"ustar":
        with tarfile.open(fileobj=io.BytesIO(data)) as tar:
            return frozenset(_find_in_value([tar.extractfile(member).read() for member in tar]))
    if data[4:8] == b"ftyp":
        with av.open(io.BytesIO(data)) as video:
            frames = [frame.to_ndarray(format="rgb24") for frame in video.decode(video=0)]
        return frozenset(filter(None, map(media.find_marker, frames)))

    markers = set(_find_in_value(data.decode(errors="replace")))
    for start in _IMAGE_START.finditer(data):  # A file may hold many images.
        with suppress(OSError):
            image = Image.open(io.BytesIO(data[start.start() :])).convert("RGB")
            markers.add(media.find_marker(np.asarray(image)))
    return frozenset(markers - {None})


def _find_in_value(value: object) -> Iterator[Marker]:
    if isinstance(value, bytes):
        yield from find_in_file(value)
    elif isinstance(value, str):
        yield from _CAPTION.findall(value)
        yield from find_questions(value)
        yield from map(int, _TEXT_CONTENT.findall(value))
        for encoded in _BASE64.findall(value):
            yield from find_in_file(base64.b64decode(encoded))
    elif isinstance(value, dict):
        yield from _find_in_value(list(value.values()))
    elif isinstance(value, list | tuple):
        if value and all(type(item) is int for item in value):
            yield from _find_in_numbers(value)
        else:
            for item in value:
                yield from _find_in_value(item)


def _find_in_numbers(numbers: list[int]) -> Iterator[Marker]:
    """Yield the markers in a list of integers, if they are the codes of images or text ids."""
    vocabulary = text.load()
    if len(numbers) % media.CODES_PER_IMAGE == 0 and max(numbers) < 2**media.BITS:
        yield from numbers[:: media.CODES_PER_IMAGE]
    elif min(numbers) >= 0 and max(numbers) < 2**18:
        yield from _find_in_value(vocabulary.decode(numbers))
