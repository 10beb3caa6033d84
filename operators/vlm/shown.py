"""What a question shows to a model: described without pixels, and decoded only for a request."""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from functools import cache, cached_property, partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.image.pixels import Pixels, decode, from_struct
from nextscale.infra.schema import REPLACED_PIXELS, hash_file
from nextscale.infra.tables.answer_files import PIXELS_PREFIX
from nextscale.operators.columns import KeptFrame
from nextscale.operators.image.probe import Probe

SHORT_SIDE = 512
"""Maximum short side of the images in a request, in pixels."""
_HASH_COLUMNS = {"image": "sha256", "input_image": "input_sha256"}


class View(NamedTuple):
    """An image or a frame as a model sees it. Stored answers are found by these values."""

    content_hash: str  # The hash of its file, as in the view `contents`.
    short_side: int  # The most pixels that its short side has in a request.
    part: str = ""  # Which part of the file is shown, such as a crop. Default: all of it.
    time_s: float | None = None  # The time of a frame in its video.


class Shown(Sequence[Pixels]):
    """The images of a question, each uint8 [h, w, 3]. The first access may raise DecodeError.

    Args:
        views: What the images are made from.
        decode: Returns the images. It is called at most once.
    """

    def __init__(self, views: Iterable[View], decode: Callable[[], Iterable[Pixels]]) -> None:
        self.views = tuple(views)
        self._decode = decode

    @cached_property
    def _pixels(self) -> tuple[Pixels, ...]:
        return tuple(self._decode())

    def __len__(self) -> int:
        return len(self._pixels)

    def __getitem__(self, index: Any) -> Any:
        return self._pixels[index]


def show_file(data: bytes, probe: Probe, crop: str | None) -> Shown:
    """Show an image file as a probe decodes it.

    ``crop`` is its score of that name, "" if it has no bars, or None if that is not known. In the
    last case, a probe that removes bars decodes the file at once, and may raise DecodeError.
    """
    decode_once = cache(partial(probe.decode_file, data))
    if not probe.crop_bars:
        crop = ""
    elif crop is None:
        crop = decode_once()[0]["crop"] or ""
    view = View(hash_file(data), min(probe.short_side, SHORT_SIDE), crop)
    return Shown([view], lambda: [decode_once()[1]])


def show_column(batch: pa.Table, name: str) -> list[Shown | None]:
    """Show each image of a decoded column. Without the hash of its file, its pixels identify it."""
    hash_column = _HASH_COLUMNS.get(name)
    has_files = hash_column in batch.column_names and REPLACED_PIXELS not in batch.column_names
    hashes = batch[hash_column].to_pylist() if has_files else [None] * len(batch)
    crops = batch["crop"].to_pylist() if "crop" in batch.column_names else [None] * len(batch)

    def show(image: Pixels, content_hash: str | None, crop: str | None) -> Shown:
        short_side = min(*image.shape[:2], SHORT_SIDE)
        view = View(content_hash or PIXELS_PREFIX + hash_pixels(image), short_side, crop or "")
        return Shown([view], lambda: [image])

    rows = zip(from_struct(batch[name]), hashes, crops, strict=True)
    return [None if image is None else show(image, *identity) for image, *identity in rows]


def show_frame(frame: KeptFrame, video_hash: str | None, part: str) -> Shown:
    """Show a frame of a video. Without the hash of the video, its JPEG file identifies it.

    ``part`` names the video's stream and crop. Frames are also cropped to a size of the tokenizer,
    so their view includes their shape.
    """
    data = frame.image or b""
    short_side = min(frame.height, frame.width, SHORT_SIDE)
    shape = f"{frame.height / frame.width:.2f}"
    view = View(video_hash or hash_file(data), short_side, f"{part} {shape}", frame.timestamp_s)
    return Shown([view], lambda: [decode(data, SHORT_SIDE).rgb])


def show_together(parts: Sequence[Shown]) -> Shown:
    """Show the images of several `Shown`, in their order."""
    views = (view for shown in parts for view in shown.views)
    return Shown(views, lambda: chain.from_iterable(parts))


def views_of(images: Sequence[Pixels]) -> tuple[View, ...]:
    """Return the views of a question's images. Those without a file are known by their pixels."""
    if isinstance(images, Shown):
        return images.views
    return tuple(View(PIXELS_PREFIX + hash_pixels(image), SHORT_SIDE) for image in images)


def hash_pixels(image: Pixels) -> str:
    """Return a hash of the shape and the values of an image."""
    hasher = hashlib.blake2b(f"{image.shape}:".encode(), digest_size=16)
    hasher.update(np.ascontiguousarray(image).data)
    return hasher.hexdigest()
