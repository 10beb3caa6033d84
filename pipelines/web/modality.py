"""The web modality: interleaved texts and images, in the layout of `operators.web.web_page`."""

import json
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pyarrow as pa

from nextscale.infra.image.pixels import DecodeError, decode
from nextscale.infra.schema import Content, hash_file
from nextscale.infra.video.process import VideoProcess
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web import web_page
from nextscale.pipelines.sources.formats.metadata import parse_json
from nextscale.pipelines.sources.formats.parquet_schema import (
    WrongSchemaError,
    is_bytes,
    is_text,
    item_type,
    metadata_columns,
    require_columns,
)
from nextscale.pipelines.sources.named_images import read_page_images
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.records import Columns, Errors, Glimpse, Row, failure
from nextscale.pipelines.sources.source import Format, Source
from nextscale.pipelines.texts.json_rows import JsonRows
from nextscale.pipelines.texts.message import MessageImage
from nextscale.pipelines.texts.messages import read_messages
from nextscale.pipelines.web import tar_documents
from nextscale.pipelines.web.page_images import list_files_of_pages, wanted_names

# If a document's images are timestamps in a video, one of these columns may name the video.
VIDEO_IDS = ("video_id", "id")
_PREVIEW_IMAGES = 3
_TIME = re.compile(r"\d+(\.\d+)?")


class Interleaved(JsonRows):
    """A modality whose samples interleave texts with references to images."""

    kinds = (*JsonRows.kinds, "webdataset")
    image_names_in = "bytes"
    files_sql = "list_filter([image.sha256 FOR image IN images], lambda file: file IS NOT NULL)"

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        """Read each document as JSON. One from a tar gets the images that lie beside it."""
        [documents] = super().read(source, rows, errors)
        for i, members in enumerate(documents if source.kind == "webdataset" else ()):
            try:
                documents[i] = members and tar_documents.unpack(source, members)
            except TextError as error:
                documents[i] = None
                errors[i] = failure("load", error.type, f"{rows['key'][i]}: {error}")
        return [documents]

    def hash_contents(self, source: Source, rows: pa.Table) -> list[list[Content]]:
        """Hash each document and all its images. Those that ``page_images`` lacks are read."""
        documents = rows["bytes"].to_pylist()
        wanted = [wanted_names(data, sys.maxsize) for data in documents]
        has_images = "page_images" in rows.column_names
        loaded = rows["page_images"].to_pylist() if has_images else [[]] * len(rows)
        unread = [names[len(images) :] for names, images in zip(wanted, loaded, strict=True)]
        remaining = read_page_images(source, rows, unread).to_pylist()
        return [
            _hash_document(data, first_images + other_images)
            for data, first_images, other_images in zip(documents, loaded, remaining, strict=True)
        ]

    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        """Return the texts and those of the first images that can be read, for a preview."""
        texts = [
            f"{part.role}: {part.text}" if part.role else part.text
            for part in web_page.parse(row["bytes"])
            if part.text
        ]
        location = pa.Table.from_pylist([{"uri": row["uri"], "downloads": row.get("downloads")}])
        wanted = wanted_names(row["bytes"], _PREVIEW_IMAGES)
        [files] = read_page_images(source, location, [wanted]).to_pylist()
        images = []
        for file in files:
            with suppress(DecodeError):
                images.append(decode(file["data"] or b"", short_side).rgb)
        return Glimpse(texts, images)

    def own_format(self, source: Source) -> Format | None:
        return tar_documents if source.kind == "webdataset" else None

    def reads_links(self, source: Source) -> bool:
        return True  # The URLs of the images are inside the document.

    def list_image_files(self, source: Source, rows: pa.Table) -> list[list[bytes | None]]:
        """Read the images, which a loaded document only names."""
        wanted = [wanted_names(page.as_py(), sys.maxsize) for page in rows["bytes"]]
        images_by_row = read_page_images(source, rows, wanted).to_pylist()
        return [[image["data"] for image in images] for images in images_by_row]

    def list_files_in_content(self, source: Source, rows: pa.Table) -> Iterator[tuple[int, str]]:
        return list_files_of_pages(source, rows)

    def names_files(self, content: bytes) -> bool:
        """Return whether a document names an image by a path, and not by a URL or by its bytes."""
        names = filter(None, json.loads(content)["images"])
        return any("://" not in name and not name.startswith("data:") for name in names)

    def image_names(self, source: Source, rows: pa.Table) -> Iterator[str | None]:
        """Read the documents, and yield the path or URL of each image, and None for each text."""
        for page in read_media(source, rows)["bytes"].to_pylist():
            with suppress(TextError):
                yield from [part.image for part in web_page.parse(page)]


def _hash_document(data: bytes | None, images: list[dict[str, Any]]) -> list[Content]:
    """Return the contents of a document, given its JSON and its images (`PAGE_IMAGE_TYPE`)."""
    try:
        parts = web_page.parse(data)
    except TextError:  # An operator reports this error later.
        return []
    names = {part.place: part.image for part in parts}
    # An image is only read at the first place that has its name.
    hash_by_name = {
        names[image["place"]]: hash_file(image["data"]) for image in images if image["data"]
    }
    hash_by_place = {place: hash_by_name.get(name) for place, name in names.items()}
    whole = web_page.content_hash(parts, hash_by_place)
    return [Content(whole), *map(Content, dict.fromkeys(hash_by_name.values()))]


class WebDocuments(Interleaved):
    """The modality of web pages, in which texts and images alternate.

    Unlike conversations, pages with the same first image are not held out together for validation,
    because that image is often the site's logo.
    """

    name = "web"
    plural = "web"
    heading = "Documents"
    recipe = "nextscale.pipelines.web.recipe:WebRecipe"
    starter = Path(__file__).with_name("starter.yaml")
    example = "messages"
    is_crawled = True
    columns_line = "texts_column: COLUMN"

    def columns(self, source: Source) -> tuple[str, ...]:
        return (source.texts_column, source.images_column)

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        """Find a table's lists of texts and images. Raises WrongSchemaError if unusable."""
        if _has_messages(source, schema.names):
            names = [source.messages_column, source.images_column]
            return Columns(media=names, caption=None, metadata=metadata_columns(schema, names))
        require_columns(source, uri, schema, "texts_column", "images_column")
        content = self.columns(source)
        for name in content:
            type_ = schema.field(name).type
            item = item_type(type_)
            is_json = is_bytes(type_) or is_text(type_)
            is_text_list = item is not None and is_text(item)
            is_float_list = item is not None and pa.types.is_floating(item)
            # A document about a video lists the times of its frames instead of image names.
            is_timestamps = is_float_list and name == source.images_column
            if not (is_json or is_text_list or is_timestamps):
                raise WrongSchemaError(
                    f"{uri}: column `{name}` is {type_}, expected a list of texts"
                )

        to_read = list(dict.fromkeys([*content, *_video_columns(source, schema.names)]))
        return Columns(media=to_read, caption=None, metadata=metadata_columns(schema, content))

    def parse_row(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return a document as parallel lists of texts and images. Raises TextError if invalid."""
        if source.texts_column not in values and "text_list" in values and "image_info" in values:
            values = _parse_mmc4(source, values["text_list"], values["image_info"])
        if _has_messages(source, values):
            values = _parse_messages(source, values)
        texts = _parse_list_column(source, values, source.texts_column)
        images = _parse_list_column(source, values, source.images_column)
        if len(texts) != len(images):
            counts = f"{len(texts)} texts and {len(images)} images"
            raise TextError("bad_document", f"the lists have different lengths: {counts}")
        return {"texts": texts, "images": images}


def _parse_list_column(source: Source, values: Mapping[str, Any], name: str) -> list[str | None]:
    """Return a web document's list of texts or images from the column ``name``, which may be JSON.

    Raises TextError if the column is missing, or is not a list of strings and nulls.
    """
    value = values.get(name)
    if value is None:
        names = ", ".join(values)[:100]
        raise TextError("no_document", f"the row has no `{name}`, but {names}")
    if isinstance(value, bytes | str):
        with suppress(ValueError):
            value = parse_json(value if isinstance(value, str) else value.decode())
    if name == source.images_column and isinstance(value, list):
        # A timestamp in the row's video, such as 12.5, becomes the image name "<video>#t=12.5".
        value = [_frame_name(source, values, item) or item for item in value]
    if not isinstance(value, list) or any(not isinstance(item, str | None) for item in value):
        raise TextError("bad_document", f"`{name}` is not a list of texts and nulls")
    return value


def _video_columns(source: Source, names: Collection[str]) -> list[str]:
    """Return the columns that may name the video from which a document's images are taken."""
    return [name for name in (source.video_column, *VIDEO_IDS) if name in names]


def _frame_name(source: Source, values: Mapping[str, Any], image: Any) -> str | None:
    """Return ``video#t=12.5`` if ``image`` is a timestamp in the row's video, or else None.

    OmniCorpus-YT refers to its images in this way.
    """
    videos = (values[name] for name in _video_columns(source, values))
    video = next((video for video in videos if isinstance(video, str)), None)
    if video and _TIME.fullmatch(str(image)[:20]):
        return f"{video}#t={image}"
    return None


def _has_messages(source: Source, names: Collection[str]) -> bool:
    """Return whether a table stores its pages as chats, as our own export to Parquet does."""
    has_chat = source.messages_column in names and source.images_column in names
    return has_chat and source.texts_column not in names


def _parse_messages(source: Source, values: Mapping[str, Any]) -> dict[str, list[str | None]]:
    """Convert a chat to lists of texts and images, without its roles. Raises TextError."""
    parts = []
    for message in read_messages(source, values) or ():
        parts += [part for part in message.parts if part]
    return {
        source.texts_column: [None if isinstance(part, MessageImage) else part for part in parts],
        source.images_column: [getattr(part, "name", None) for part in parts],
    }


def _parse_mmc4(source: Source, texts: Any, images: Any) -> dict[str, list[str | None]]:
    """Convert an MMC4 document (W. Zhu et al., arXiv:2304.06939) to lists of texts and images.

    Each image is placed before the sentence that it was matched to. Raises TextError if malformed.
    """
    try:
        matches = sorted((image["matched_text_index"], image["raw_url"]) for image in images)
        parts: list[tuple[str | None, str | None]] = []
        for number, text in enumerate(texts):
            parts += [(None, url) for sentence, url in matches if sentence == number]
            parts.append((text, None))
    except KeyError, TypeError:
        message = "`image_info` is not a list with `matched_text_index` and `raw_url`"
        raise TextError("bad_document", message) from None
    return {
        source.texts_column: [text for text, _ in parts],
        source.images_column: [url for _, url in parts],
    }
