"""The image modality: files in folders and tars, or bytes, base64, paths and URLs in tables."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import digest
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.sources.dropped_orientation import restore_orientation
from nextscale.pipelines.sources.formats.folder import IMAGES
from nextscale.pipelines.sources.formats.metadata import (
    SEVERAL,
    caption_column,
    split_caption,
    to_json,
)
from nextscale.pipelines.sources.formats.parquet import BASE64, identify_rows, image_of
from nextscale.pipelines.sources.formats.parquet_schema import (
    WrongSchemaError,
    is_bytes,
    is_caption,
    is_file,
    is_text,
    item_type,
    metadata_columns,
    plain_type,
    require_columns,
)
from nextscale.pipelines.sources.keys import identify_by_content, table_sample
from nextscale.pipelines.sources.read import read_bytes
from nextscale.pipelines.sources.source import (
    Columns,
    Errors,
    Glimpse,
    Modality,
    Row,
    Source,
    failure,
)

# The usual names of the column with images or their URLs, in order of preference.
IMAGE_COLUMNS = ("image", "img", "jpg", "image_url", "url")
_WITH_SIDECARS = ("folder", "webdataset")


class Images(Modality):
    """Single images with optional captions. The loaded column ``bytes`` is the encoded file."""

    name = "image"
    plural = "images"
    heading = "Images"
    recipe = "nextscale.pipelines.recipes.images:ImageRecipe"
    pipeline = "nextscale.pipelines.phases.curate.images:PIPELINE"
    example = "image"
    kinds = ("folder", "webdataset", "parquet", "csv")
    custom_type = bytes
    layouts = (("parquet", {}), ("csv", {}))
    with_captioner = (
        "set `captions.operator` to {engine: transformers, keep_given: true, "
        "model: HuggingFaceTB/SmolVLM-256M-Instruct, prompt: caption.txt}"
    )
    without_captions = f"set `documents.allow_no_text` to true (task t2i), or {with_captioner}"
    suffixes = IMAGES
    signature = re.compile(
        rb"\xff\xd8\xff|\x89PNG\r\n|GIF8|RIFF....WEBP|BM....\0\0\0\0|II\*\0|MM\0\*|\0\0\0\x0cjP  "
        rb"|....ftyp(avi[fs]|hei[cxf]|mif1)",
        re.DOTALL,
    )
    is_image = True
    image_names_in = "uri"

    def columns(self, source: Source) -> tuple[str, ...]:
        return (source.image_column,) if source.image_column else ()

    def identity(self, source: Source) -> dict[str, Any]:
        """Return the settings that determine the samples, including how caption files are split."""
        settings = super().identity(source)
        if source.kind in _WITH_SIDECARS:
            settings["caption_lines"] = source.caption_lines
        return settings

    def describe_unused(self, source: Source, samples: list[Row]) -> str:
        """Return a warning on how `caption_lines: auto` has read multi-line captions, or ""."""
        if source.caption_lines != "auto" or source.kind not in _WITH_SIDECARS:
            return ""

        for sample in samples:
            captions = json.loads(sample.get("metadata") or "{}").get(SEVERAL)
            if captions and isinstance(captions, list) and isinstance(captions[0], str):
                return (
                    f"images such as {sample['key']} have several captions, which their repeats "
                    "use in turn: if the lines of a text file are one caption, set "
                    "`caption_lines: together`"
                )

        for sample in samples:
            if "\n" in (sample.get("caption") or ""):
                return (
                    f"the lines of the caption of {sample['key']} stay together: if each line of a "
                    "text file is a caption, set `caption_lines: separate`"
                )
        return ""

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        """Read the encoded images, and restore any EXIF orientation that img2dataset dropped."""
        data = read_bytes(source, rows, errors)
        if "metadata" in rows.column_names:
            for i, metadata in enumerate(rows["metadata"].to_pylist()):
                image = data[i]
                if image is not None:
                    data[i] = restore_orientation(image, metadata)
        return [data]

    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        return Glimpse(images=[decode(row["bytes"], short_side).rgb])

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        """Find a table's image and caption columns. Raises WrongSchemaError if unusable."""
        source = _with_image_column(source, schema.names)
        # This list is empty if images are generated from captions.
        image_columns = list(self.columns(source))
        required_settings = ["image_column"] if image_columns else []
        require_columns(source, uri, schema, *required_settings, if_renamed=["caption_column"])
        for name in image_columns:
            type_ = schema.field(name).type
            item = item_type(type_) or plain_type(type_)
            if not (is_file(item) or is_bytes(item) or is_text(item)):
                raise WrongSchemaError(
                    f"{uri}: column `{name}` is {type_}, expected bytes, URIs or a struct with "
                    "`bytes`"
                )

        texts = [field.name for field in schema if is_caption(field.type)]
        caption = caption_column(source, [name for name in texts if name not in image_columns])
        is_caption_column_set = source.caption_column != Source.caption_column
        if caption is None and is_caption_column_set:
            type_ = schema.field(source.caption_column).type
            raise WrongSchemaError(
                f"{uri}: column `{source.caption_column}` is {type_}, expected text: set "
                f"`caption_column` to one of {', '.join(texts) or '(no column contains texts)'}"
            )

        has_uris = any(is_text(schema.field(name).type) for name in image_columns)
        return Columns(image_columns, caption, metadata_columns(schema, image_columns), has_uris)

    def index_row(
        self, source: Source, columns: Columns, uri: str, number: int, values: dict[str, Any]
    ) -> Iterator[Row]:
        """Yield the sample for a table row, which either contains its image or refers to a file."""
        # `image` is a URI or base64 text. It is None if the table has binary images or no images.
        image = values.pop(columns.media[0]) if columns.has_uris else None
        is_base64 = image and source.kind == "parquet" and BASE64.match(image)
        # An embedded image is located by its table and row number, and a file by its own URI.
        row = table_sample(source, uri, number, offset=number)
        if columns.has_uris and not is_base64:
            row |= {"uri": image or uri, "offset": None}

        try:
            caption, others = split_caption(columns.caption, values)
            row |= {"caption": caption, "metadata": to_json(others)}
        except ValueError as error:
            row["error"] = failure("index", "bad_text", f"{row['key']}: {error}")

        if columns.has_uris and not image:
            row["error"] = failure("load", "no_image", f"{row['key']}: the URI is null")
        elif image and not is_base64:
            identify_by_content(source, row, image)  # This derives the row's key from the URI.
        elif not columns.media and row.get("caption"):
            # The image will be generated from the caption, so the key derives from the caption.
            identify_by_content(source, row, digest(row["caption"]))
        yield row

    def identify(self, source: Source, rows: Sequence[Row]) -> None:
        """Derive the keys of images that are stored in Parquet cells from their hashes."""
        identify_rows(source, rows)

    def content(self, source: Source, values: Mapping[str, Any]) -> bytes | str:
        """Return the image's bytes or path from ``values``, which has only the image column."""
        return image_of(next(iter(values.values())))


def _with_image_column(source: Source, names: Sequence[str]) -> Source:
    """Return the source with ``image_column`` guessed from a table's columns, unless it is set."""
    if source.image_column != Source.image_column or source.image_column in names:
        return source
    by_name = {name.lower(): name for name in names}  # LAION calls the column `URL`.
    for name in IMAGE_COLUMNS:
        if name in by_name:
            return replace(source, image_column=by_name[name])
    return source
