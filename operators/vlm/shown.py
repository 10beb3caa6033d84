"""What a question shows to a model: described without pixels, and decoded only for a request."""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache, cached_property, partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from nextscale.infra.arithmetic import ceil_div
from nextscale.infra.image.pixels import Pixels, decode, from_struct
from nextscale.infra.schema import hash_file
from nextscale.infra.tables.answer_files import PIXELS_PREFIX
from nextscale.operators.columns import KeptFrame
from nextscale.operators.image.probe import Probe

SHORT_SIDE = 512
"""The default for the maximum short side of the images in a request, in pixels."""
PAGE_SIDE = 1024
"""The default for transcriptions, at which print of 8 points on an A4 page is legible."""
_HASH_COLUMNS = {"image": "sha256", "input_image": "input_sha256"}


class View(NamedTuple):
    """An image or a frame as a model sees it. Stored answers are found by these values."""

    content_hash: str  # This is the file's hash, as in the view `contents`.
    short_side: int  # The short side has at most this many pixels in a request.
    part: str = ""  # This names the shown part of the file, such as a crop, or is empty for all.
    time_s: float | None = None  # Only a frame has a time in its video.


class Shown(Sequence[Pixels]):
    """The images of a question, each uint8 [h, w, 3]. The first access may raise DecodeError.

    Args:
        views: What the images are made from.
        decode: Returns the images. It is called at most once.
        input_views: The same views with a transform's inputs in place of the hash of its result.
    """

    def __init__(
        self,
        views: Iterable[View],
        decode: Callable[[], Iterable[Pixels]],
        input_views: Iterable[View] = (),
    ) -> None:
        self.views = tuple(views)
        self.input_views = tuple(input_views) or self.views
        self._decode = decode

    @cached_property
    def _pixels(self) -> tuple[Pixels, ...]:
        return tuple(self._decode())

    def __len__(self) -> int:
        return len(self._pixels)

    def __getitem__(self, index: Any) -> Any:
        return self._pixels[index]


def show_file(
    data: bytes,
    probe: Probe,
    crop: str | None,
    short_side: int = SHORT_SIDE,
    file_hash: str | None = None,
) -> Shown:
    """Show an image file as a probe decodes it.

    ``crop`` is its score of that name, "" if it has no bars, or None if that is not known. In the
    last case, a probe that removes bars decodes the file at once, and may raise DecodeError.
    ``file_hash`` stands for ``data`` that was not read.
    """
    if short_side > SHORT_SIDE:  # The probe's default must not limit a size that was asked for.
        probe = replace(probe, short_side=max(probe.short_side, short_side))
    elif crop == "":  # The scores have searched the same pixels for bars already.
        probe = replace(probe, crop_bars=False)
    decode_once = cache(partial(probe.decode_file, data))
    if not probe.crop_bars:
        crop = ""
    elif crop is None:
        crop = decode_once().crop or ""
    view = View(file_hash or hash_file(data), min(probe.short_side, short_side), crop)
    return Shown([view], lambda: [decode_once().rgb])


def show_column(batch: pa.Table, name: str, short_side: int = SHORT_SIDE) -> list[Shown | None]:
    """Show each image of a decoded column. Without the hash of its file, its pixels identify it."""
    hash_column = _HASH_COLUMNS.get(name)
    has_files = hash_column in batch.column_names
    hashes = batch[hash_column].to_pylist() if has_files else [None] * len(batch)
    crops = batch["crop"].to_pylist() if "crop" in batch.column_names else [None] * len(batch)

    def show(image: Pixels, content_hash: str | None, crop: str | None) -> Shown:
        side = min(*image.shape[:2], short_side)
        view = View(content_hash or PIXELS_PREFIX + hash_pixels(image), side, crop or "")
        return Shown([view], lambda: [image])

    rows = zip(from_struct(batch[name]), hashes, crops, strict=True)
    return [None if image is None else show(image, *identity) for image, *identity in rows]


def show_frame(
    frame: KeptFrame, video_hash: str | None, part: str, short_side: int = SHORT_SIDE
) -> Shown:
    """Show a frame of a video. Without the hash of the video, its JPEG file identifies it.

    ``part`` names the video's stream and crop. Frames are also cropped to a size of the tokenizer,
    so their view includes their shape.
    """
    data = frame.image or b""
    side = min(frame.height, frame.width, short_side)
    shape = f"{frame.height / frame.width:.2f}"
    view = View(video_hash or hash_file(data), side, f"{part} {shape}", frame.timestamp_s)
    return Shown([view], lambda: [decode(data, short_side).rgb])


def show_together(parts: Sequence[Shown]) -> Shown:
    """Show the images of several `Shown`, in their order."""
    views = (view for shown in parts for view in shown.views)
    input_views = (view for shown in parts for view in shown.input_views)
    return Shown(views, lambda: chain.from_iterable(parts), input_views)


def views_of(images: Sequence[Pixels], short_side: int) -> tuple[View, ...]:
    """Return the views of a question's images. Those without a file are known by their pixels."""
    if isinstance(images, Shown):
        return images.views
    return tuple(View(PIXELS_PREFIX + hash_pixels(image), short_side) for image in images)


def enlarge(image: Pixels, short_side: int) -> Pixels:
    """Return a test image with at least this short side, so that a trial has the job's size."""
    factor = ceil_div(short_side, min(image.shape[:2]))
    return image.repeat(factor, axis=0).repeat(factor, axis=1)


def hash_pixels(image: Pixels) -> str:
    """Return a hash of the shape and the values of an image."""
    hasher = hashlib.blake2b(f"{image.shape}:".encode(), digest_size=16)
    hasher.update(np.ascontiguousarray(image).data)
    return hasher.hexdigest()
