"""Web documents: texts and the names of images, as `operators.web.web_page` expects them."""

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any

import pyarrow as pa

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
from nextscale.pipelines.sources.modalities.json_rows import JsonRows
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.source import Columns, Glimpse, Row, Source

VIDEO_IDS = ("video_id", "id")  # of a document whose images are times in a video
_TIME = re.compile(r"\d+(\.\d+)?")


class Interleaved(JsonRows):
    """A modality whose samples are lists of texts and names of images."""

    layouts = (("parquet", {}), ("jsonl", {}))
    image_names_in = "bytes"
    files_sql = "list_filter([image.sha256 FOR image IN images], lambda file: file IS NOT NULL)"

    def image_names(self, source: Source, rows: pa.Table) -> Iterator[str | None]:
        for page in read_media(source, rows)["bytes"].to_pylist():
            with suppress(TextError):
                yield from [part.image for part in web_page.parse(page)]


class WebDocuments(Interleaved):
    """The origin of a page is not its first image, which is often the logo of the site."""

    name, plural, heading = "web", "web", "Documents"
    recipe = "nextscale.pipelines.recipes.web:WebRecipe"
    pipeline = "nextscale.pipelines.phases.curate.web:PIPELINE"
    example = "messages"
    is_crawled = True

    def columns(self, source: Source) -> tuple[str, ...]:
        return (source.texts_column, source.images_column)

    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        return Glimpse([part.text for part in web_page.parse(row["bytes"]) if part.text])

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        require_columns(source, uri, schema, "texts_column", "images_column")
        for name in (content := self.columns(source)):
            type_ = schema.field(name).type
            item = item_type(type_)
            is_json = is_bytes(type_) or is_text(type_)
            may_be_times = item is not None and name == source.images_column
            is_times = may_be_times and pa.types.is_floating(item)
            if not (is_json or is_times or (item is not None and is_text(item))):
                raise WrongSchemaError(
                    f"{uri}: column `{name}` is {type_}, expected a list of texts"
                )
        media = [*dict.fromkeys([*content, *_video_columns(source, schema.names)])]
        return Columns(media, None, metadata_columns(schema, content))

    def parse_row(self, source: Source, values: Mapping[str, Any]) -> dict[str, Any]:
        if source.texts_column not in values and "text_list" in values and "image_info" in values:
            values = _parse_mmc4(source, values["text_list"], values["image_info"])
        lists = []
        for name in (source.texts_column, source.images_column):
            value = values.get(name)
            if value is None:
                names = ", ".join(values)[:100]
                raise TextError("no_document", f"the row has no `{name}`, but {names}")
            if isinstance(value, bytes | str):
                with suppress(ValueError):
                    value = parse_json(value if isinstance(value, str) else value.decode())
            if name == source.images_column and isinstance(value, list):
                value = [_frame_name(source, values, item) or item for item in value]
            if not isinstance(value, list) or any(not isinstance(v, str | None) for v in value):
                raise TextError("bad_document", f"`{name}` is not a list of texts and nulls")
            lists.append(value)
        texts, images = lists
        if len(texts) != len(images):
            counts = f"{len(texts)} texts and {len(images)} images"
            raise TextError("bad_document", f"the lists have different lengths: {counts}")
        return {"texts": texts, "images": images}


def _video_columns(source: Source, names: Collection[str]) -> list[str]:
    return [name for name in (source.video_column, *VIDEO_IDS) if name in names]


def _frame_name(source: Source, values: Mapping[str, Any], image: Any) -> str | None:
    """Return ``video#t=12.5`` if an image is a time in the row's video, as in OmniCorpus-YT."""
    videos = (values[name] for name in _video_columns(source, values))
    video = next((video for video in videos if isinstance(video, str)), None)
    return f"{video}#t={image}" if video and _TIME.fullmatch(str(image)[:20]) else None


def _parse_mmc4(source: Source, texts: Any, images: Any) -> dict[str, list[str | None]]:
    """Return both lists of a document of MMC4 (W. Zhu et al., arXiv:2304.06939).

    Each image is placed before the sentence that it was matched to. Raises TextError.
    """
    try:
        places = sorted((image["matched_text_index"], image["raw_url"]) for image in images)
        parts: list[tuple[str | None, str | None]] = []
        for number, text in enumerate(texts):
            parts += [(None, url) for place, url in places if place == number]
            parts.append((text, None))
    except (KeyError, TypeError):
        message = "`image_info` is not a list with `matched_text_index` and `raw_url`"
        raise TextError("bad_document", message) from None
    return {
        source.texts_column: [text for text, _ in parts],
        source.images_column: [url for _, url in parts],
    }
