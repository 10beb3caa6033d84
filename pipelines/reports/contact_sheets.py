"""Previews of samples for pages: a thumbnail or the start of the text, with caption and credit."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import duckdb
import numpy as np
import pyarrow.compute as pc

from nextscale.infra.image.pixels import DecodeError, Pixels, decode, encode_jpeg, resize_crop
from nextscale.infra.schema import uniform_sql
from nextscale.infra.video.process import VideoProcess
from nextscale.operators.text.text_probe import TextError, parse
from nextscale.operators.web import web_page
from nextscale.pipelines.pages.html import jpeg_uri
from nextscale.pipelines.reports.clips import middle_frame
from nextscale.pipelines.sources.look_up import look_up
from nextscale.pipelines.sources.page_images import read_page_images, wanted_names
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source

THUMBNAIL = 160  # pixels of the longer side
LARGE = 480  # the same for a single sample
GAP = 6  # pixels between the images of a pair
MAX_INPUTS = 3  # of a pair that are shown
EXCERPT = 300  # characters of a text
LOAD_ROWS = 8  # originals in memory at a time

PICK_ORDER = f"{uniform_sql('sample_id', 0)}, sample_id"
"""ORDER BY for a random choice that depends only on the ids."""


class Choice(NamedTuple):
    """A sample to show."""

    sample_id: str
    note: str = ""  # shown with it, such as its score


@dataclass(frozen=True)
class Preview:
    """A sample on a page, with a thumbnail, an excerpt of its text, or the problem with both."""

    key: str
    note: str = ""
    caption: str = ""
    credit: str = ""
    uri: str | None = None
    excerpt: str | None = None
    problem: str | None = None
    is_pair: bool = False  # whether the thumbnail contains several images side by side


def previews(
    con: duckdb.DuckDBPyConnection,
    sources: Sequence[Source],
    dataset: str,
    choices: Sequence[Choice],
) -> list[Preview]:
    """Return previews of the chosen samples, in their order. ``con`` has the catalog's views."""
    ids = [choice.sample_id for choice in choices]
    with VideoProcess() as process:
        by_id = {
            row["sample_id"]: _preview(process, row)
            for row in read_samples(con, sources, dataset, ids)
        }
    return [
        replace(
            by_id.get(choice.sample_id)
            or Preview(choice.sample_id, problem="its source is not in this recipe"),
            note=choice.note,
        )
        for choice in choices
    ]


def read_samples(
    con: duckdb.DuckDBPyConnection, sources: Sequence[Source], dataset: str, ids: Sequence[str]
) -> Iterator[dict[str, Any]]:
    """Yield the rows of `look_up` with their media. Samples of other sources are left out."""
    samples = look_up(con, dataset, ids)
    for source in sources:
        rows = samples.filter(pc.equal(samples["source"], source.name))
        for start in range(0, len(rows), LOAD_ROWS):
            some = read_media(source, rows.slice(start, LOAD_ROWS))
            if source.media == "conversation":
                wanted = [wanted_names(data, MAX_INPUTS) for data in some["bytes"].to_pylist()]
                some = some.append_column("page_images", read_page_images(source, some, wanted))
            yield from some.to_pylist()


def _preview(process: VideoProcess, row: dict[str, Any]) -> Preview:
    preview = Preview(row["key"], caption=row["shown"] or "", credit=row["credit"])
    if row["error"] is not None:
        return replace(preview, problem=f"{row['error']['stage']}:{row['error']['type']}")
    try:
        if row["media"] == "text":
            return replace(preview, excerpt=excerpt(row["bytes"]))
        if row["media"] == "web":
            return replace(preview, excerpt=web_excerpt(row["bytes"]))
        if row["media"] == "conversation":
            return _conversation(preview, row)
        if row["media"] == "pair":
            files = (*row["input_bytes"][:MAX_INPUTS], row["bytes"])
            images = [shrink(decode(data, THUMBNAIL).rgb, THUMBNAIL) for data in files]
            return replace(preview, uri=image_uri(place_side_by_side(images)), is_pair=True)
        if row["media"] == "video":
            rgb = middle_frame(process, row["file"])
        else:
            rgb = decode(row["bytes"], THUMBNAIL).rgb
        return replace(preview, uri=image_uri(shrink(rgb, THUMBNAIL)))
    except (DecodeError, TextError) as error:
        return replace(preview, problem=error.type)


def _conversation(preview: Preview, row: dict[str, Any]) -> Preview:
    """Return the first images of a conversation with its start. Raises DecodeError."""
    text = _start([f"{p.role}: {p.text}" for p in web_page.parse(row["bytes"]) if p.text])
    files = [file["data"] for file in row["page_images"] if file["data"]]
    if not files:
        return replace(preview, excerpt=text)
    images = [shrink(decode(data, THUMBNAIL).rgb, THUMBNAIL) for data in files]
    uri = image_uri(place_side_by_side(images))
    return replace(preview, uri=uri, caption=text, is_pair=len(images) > 1)


def excerpt(data: bytes) -> str:
    """Return the start of a text, or of a chat with its roles. Raises TextError."""
    turns = parse(data)
    return _start(
        [turn.text if turn.role is None else f"{turn.role}: {turn.text}" for turn in turns]
    )


def web_excerpt(data: bytes) -> str:
    """Return the start of a web document's texts. Raises TextError."""
    return _start([part.text for part in web_page.parse(data) if part.text])


def _start(texts: Sequence[str]) -> str:
    text = " ".join(part[: EXCERPT + 1].strip() for part in texts[:EXCERPT])
    return text if len(text) <= EXCERPT else text[:EXCERPT].rstrip() + "…"


def shrink(rgb: Pixels, max_side: int) -> Pixels:
    """Return an image whose longer side has at most ``max_side`` pixels."""
    height, width = rgb.shape[:2]
    scale = max_side / max(height, width)
    if scale >= 1:
        return rgb
    return resize_crop(rgb, max(1, round(height * scale)), max(1, round(width * scale)))[0]


def place_side_by_side(images: Sequence[Pixels]) -> Pixels:
    """Return the images in a row, with white space between them."""
    height = max(len(image) for image in images)
    width = sum(image.shape[1] + GAP for image in images) - GAP
    row = np.full((height, width, 3), 255, np.uint8)
    left = 0
    for image in images:
        top = (height - len(image)) // 2
        row[top : top + len(image), left : left + image.shape[1]] = image
        left += image.shape[1] + GAP
    return row


def image_uri(rgb: Pixels, quality: int = 80) -> str:
    """Return an image as a JPEG data URI."""
    return jpeg_uri(encode_jpeg(rgb, quality))


def large_images(row: dict[str, Any]) -> tuple[str, ...]:
    """Return the images of a sample. Those of a pair are followed by their difference."""
    files = [*(row.get("input_bytes") or ()), row["bytes"]]
    try:
        images = [shrink(decode(file or b"", LARGE).rgb, LARGE) for file in files]
    except DecodeError:
        return ()
    if len(images) == 2:
        images.append(_difference(*images))
    return tuple(map(image_uri, images))


def _difference(before: Pixels, after: Pixels) -> Pixels:
    """Return where two images differ: brighter for a larger difference."""
    if before.shape != after.shape:
        before, _ = resize_crop(before, *after.shape[:2])
    change = np.abs(after.astype(np.int16) - before).max(axis=-1, keepdims=True)
    return np.repeat((change * 2).clip(0, 255).astype(np.uint8), 3, axis=-1)
