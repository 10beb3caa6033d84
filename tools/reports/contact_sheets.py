"""Previews of samples for pages: a thumbnail or the start of the text, with caption and credit.

Code that shows samples must find them with `look_up`, as `read_samples` does. It gives blocklisted
and unsafe samples an error, so that they are never displayed.
"""

from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import duckdb
import numpy as np
import pyarrow.compute as pc

from nextscale.infra.draws import Purpose, uniform_sql
from nextscale.infra.image.pixels import DecodeError, Pixels, decode, encode_jpeg, resize_crop
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.video.previews import small_video
from nextscale.infra.video.process import VideoProcess
from nextscale.operators.image.blocklist import STAGE, Blocklist
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.contents import identify_contents
from nextscale.pipelines.sources.image_files import read_image_files
from nextscale.pipelines.sources.look_up import UNSAFE_ERROR, VIEWS, look_up
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Source
from nextscale.tools.pages.html import jpeg_uri, mp4_uri

THUMBNAIL = 160  # Longer side of a thumbnail, in pixels.
LARGE = 480  # Longer side of an image on a sample's own page, in pixels.
THUMBNAIL_S = 3.0  # A thumbnail plays this many seconds from the middle of its clip.
LARGE_S = 20.0  # A clip's own page plays this many seconds.
GAP = 6  # Pixels between the images of a pair.
EXCERPT = 300  # Length of a text preview, in characters.
LOAD_ROWS = 8  # Number of original files in memory at a time.
# The stages of the errors of samples that no page may show.
_HIDING_STAGES = (STAGE, forgotten.ERROR["stage"], UNSAFE_ERROR["stage"])

PICK_ORDER = f"{uniform_sql(Purpose.EXAMPLES, 'sample_id')}, sample_id"
"""ORDER BY for a random choice that depends only on the ids."""


class Choice(NamedTuple):
    """A sample to show."""

    sample_id: str
    note: str = ""  # A text to show next to the sample, such as its score.


@dataclass(frozen=True)
class Preview:
    """A sample on a page. It has a thumbnail, a text excerpt, or the reason why it has neither."""

    key: str
    note: str = ""
    caption: str = ""
    credit: str = ""
    uri: str | None = None
    video_uri: str | None = None  # A short video, which plays in place of the thumbnail.
    excerpt: str | None = None
    problem: str | None = None
    is_pair: bool = False  # Whether the thumbnail contains several images side by side.


def previews(
    con: duckdb.DuckDBPyConnection,
    sources: Sequence[Source],
    dataset: str,
    choices: Sequence[Choice],
    blocklist: Blocklist | None = None,
    *,
    play: bool = False,
    process: VideoProcess | None = None,
    shows_unsafe: bool = False,
) -> list[Preview]:
    """Read the chosen samples from their sources, and return their previews in the same order.

    Args:
        con: A connection with the workspace's views.
        sources: The recipe's sources.
        dataset: The dataset whose captions are shown.
        choices: The samples to show.
        blocklist: Samples on this list get an error message instead of a thumbnail.
        play: Whether clips also get a short video.
        process: A process for decoding clips. By default, each call starts its own.
        shows_unsafe: See `look_up`.
    """
    ids = [choice.sample_id for choice in choices]
    by_name = {source.name: source for source in sources}
    rows = read_samples(con, sources, dataset, ids, blocklist, shows_unsafe=shows_unsafe)
    with nullcontext(process) if process else VideoProcess() as process:
        by_id = {
            row["sample_id"]: _preview(process, by_name[row["source"]], row, play=play)
            for row in rows
        }

    ordered = []
    for choice in choices:
        preview = by_id.get(choice.sample_id)
        if preview is None:
            preview = Preview(choice.sample_id, problem="its source is not in this recipe")
        ordered.append(replace(preview, note=choice.note))
    return ordered


def read_samples(
    con: duckdb.DuckDBPyConnection,
    sources: Sequence[Source],
    dataset: str,
    ids: Sequence[str],
    blocklist: Blocklist | None = None,
    *,
    shows_unsafe: bool = False,
) -> Iterator[dict[str, Any]]:
    """Yield samples as rows with the columns of `look_up` and their media, source by source.

    Args:
        con: A connection with the workspace's views.
        sources: The sources to read from. Samples of other sources are left out.
        dataset: The dataset whose captions are returned.
        ids: The sample ids.
        blocklist: Samples on this list get an error, even if no run has applied the list yet.
        shows_unsafe: See `look_up`.
    """
    samples = look_up(con, dataset, ids, shows_unsafe=shows_unsafe)
    for source in sources:
        rows = samples.filter(pc.equal(samples["source"], source.name))
        has_takedowns = bool(source.workspace) and forgotten.exist(Storage(source.workspace))
        for start in range(0, len(rows), LOAD_ROWS):
            batch = rows.slice(start, LOAD_ROWS)
            if blocklist:
                errors = blocklist(read_image_files(source, batch))["error"]
                batch = batch.drop_columns("error").append_column("error", errors)
            batch = read_media(source, batch)
            if has_takedowns:  # No run has read the samples that a rule rejects without media.
                batch = identify_contents(Storage(source.workspace), source, batch)
            yield from batch.to_pylist()


def find_hidden(recipe: Recipe, ids: Sequence[str]) -> set[str]:
    """Return the samples among ``ids`` whose images no page may show, even from a stored copy."""
    with catalog.connect(recipe.storage, query=VIEWS, dataset=recipe.dataset) as con:
        rows = read_samples(con, recipe.sources, recipe.dataset, ids, recipe.blocklist)
        failed = (row for row in rows if row["error"])
        return {row["sample_id"] for row in failed if row["error"]["stage"] in _HIDING_STAGES}


def _preview(process: VideoProcess, source: Source, row: dict[str, Any], *, play: bool) -> Preview:
    """Decode a sample to a thumbnail or a text excerpt. A failure becomes the `problem` field."""
    preview = Preview(row["key"], caption=row["shown"] or "", credit=row["credit"])
    if row["failed_checks"]:
        preview = replace(preview, caption=f"(no caption: it fails `{row['failed_checks']}`)")
    if row["error"] is not None:
        return replace(preview, problem=f"{row['error']['stage']}:{row['error']['type']}")

    try:
        if play and source.modality.example == "clip":
            video, poster = small_video(process, row["file"], THUMBNAIL, THUMBNAIL_S)
            return replace(preview, uri=image_uri(poster), video_uri=mp4_uri(video))
        texts, images = source.modality.glimpse(source, row, THUMBNAIL, process)
    except (DecodeError, TextError) as error:
        return replace(preview, problem=error.type)
    if not images:
        return replace(preview, excerpt=excerpt(texts))

    uri = image_uri(place_side_by_side([shrink(rgb, THUMBNAIL) for rgb in images]))
    caption = excerpt(texts) or preview.caption
    return replace(preview, uri=uri, caption=caption, is_pair=len(images) > 1)


def excerpt(texts: Sequence[str]) -> str:
    """Join the texts, and truncate the result to `EXCERPT` characters and an ellipsis."""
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
    """Return a sample's images as data URIs, or nothing if one of them cannot be decoded.

    A pair with a single input image gets a third image, which shows what has changed.
    """
    files = [*(row.get("input_bytes") or ()), row["bytes"]]
    try:
        images = [shrink(decode(file or b"", LARGE).rgb, LARGE) for file in files]
    except DecodeError:
        return ()

    if len(images) == 2:
        before, after = images
        images.append(difference_image(before, after))
    return tuple(image_uri(image) for image in images)


def large_document(source: Source, row: dict[str, Any]) -> tuple[Sequence[str], list[str]]:
    """Return the texts of a text, page or conversation, and its first images as data URIs."""
    if row["error"] is not None:
        return (), []
    try:
        with VideoProcess() as process:
            texts, images = source.modality.glimpse(source, row, LARGE, process)
    except DecodeError:
        return (), []
    return texts, [image_uri(shrink(image, LARGE)) for image in images]


def large_videos(row: dict[str, Any]) -> tuple[str, ...]:
    """Return a clip's video as a data URI, or nothing if it has an error or cannot be decoded."""
    if row["error"] is not None:
        return ()
    try:
        with VideoProcess() as process:
            video, _ = small_video(process, row["file"], LARGE, LARGE_S)
    except DecodeError:
        return ()
    return (mp4_uri(video),)


def difference_image(before: Pixels, after: Pixels) -> Pixels:
    """Return a grey image [H, W, 3] that is brighter where two images differ more."""
    if before.shape != after.shape:
        before, _ = resize_crop(before, *after.shape[:2])
    change = np.abs(after.astype(np.int16) - before).max(axis=-1, keepdims=True)
    brightness = (change * 2).clip(0, 255).astype(np.uint8)
    return np.repeat(brightness, 3, axis=-1)
