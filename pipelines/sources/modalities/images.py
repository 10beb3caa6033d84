"""The image modality: files in folders and tars, or bytes, base64, paths and URLs in tables."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import Content, digest, hash_file
from nextscale.infra.video.process import VideoProcess
from nextscale.operators.text.text_probe import TextError
from nextscale.operators.web.download_images import is_url
from nextscale.pipelines.sources.dropped_orientation import (
    has_dropped_orientation,
    orientation_in_metadata,
    restore_orientation,
)
from nextscale.pipelines.sources.fields import find_value
from nextscale.pipelines.sources.file_paths import file_name
from nextscale.pipelines.sources.formats.file_types import IMAGES
from nextscale.pipelines.sources.formats.metadata import (
    caption_column,
    sanitize_text,
    split_caption,
    to_json,
)
from nextscale.pipelines.sources.formats.parquet import identify_rows, image_of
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
from nextscale.pipelines.sources.records import Columns, Errors, Glimpse, Record, Row, failure
from nextscale.pipelines.sources.registry import STARTERS, TABLE_KINDS
from nextscale.pipelines.sources.source import Modality, Source

# The usual names of the column with images or their URLs, in order of preference.
IMAGE_COLUMNS = ("image", "img", "jpg", "image_path", "image_url", "url", "file_name")
DOWNLOAD_URL = "download_url"  # This field of the metadata has the URL if the key does not.
_WITH_SIDECARS = ("folder", "webdataset")


class Images(Modality):
    """Single images with optional captions. The loaded column ``bytes`` is the encoded file."""

    name = "image"
    plural = "images"
    heading = "Images"
    recipe = "nextscale.pipelines.recipes.images:ImageRecipe"
    starter = STARTERS / "images.yaml"
    example = "image"
    # The scores of an image take 6 kB, and one task merges a part. A tar often has 10,000 images.
    files_per_part = 4
    kinds = ("folder", "webdataset", *TABLE_KINDS)
    columns_line = "image_column: COLUMN"
    with_captioner = (
        "copy `captions.operator` from the recipe of `nextscale init images --captions`"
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
                    data[i] = restore_orientation(image, orientation_in_metadata(metadata))
        return [data]

    def hash_contents(self, source: Source, rows: pa.Table) -> list[list[Content]]:
        """Hash each image file as the source stores it, without a restored orientation."""
        files = rows["bytes"].to_pylist()
        for i, metadata in enumerate(rows["metadata"].to_pylist()):
            if files[i] and has_dropped_orientation(metadata):
                [files[i]] = read_bytes(source, rows.slice(i, 1), [None])
        return [[Content(hash_file(data))] if data else [] for data in files]

    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        return Glimpse(images=[decode(row["bytes"], short_side).rgb])

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        """Find a table's image and caption columns. Raises WrongSchemaError if unusable."""
        source = replace(source, image_column=_image_column(source, schema.names))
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

        types = [schema.field(name).type for name in image_columns]
        has_uris = any(is_text(item_type(type_) or type_) for type_ in types)
        return Columns(image_columns, caption, metadata_columns(schema, image_columns), has_uris)

    def index_record(self, source: Source, record: Record) -> Iterator[Row]:
        """Yield the sample for a table row, which either contains its image or refers to a file."""
        values = dict(record.values)
        columns = record.columns or Columns(
            media=[_image_column(source, values)],
            caption=caption_column(source, values),
            metadata=[],
            has_uris=True,
        )
        position = record.position
        row = table_sample(source, record.table, position, offset=position, length=record.length)
        cell = values.pop(columns.media[0], None) if columns.has_uris else None
        if source.key_column and isinstance(cell, str) and is_url(cell):
            values[DOWNLOAD_URL] = cell  # The key is not the URL, and a download replaces `uri`.
        try:
            caption, others = split_caption(columns.caption, values)
            row |= {"caption": caption, "metadata": to_json(others)}
        except ValueError as error:
            row["error"] = failure("index", "bad_text", f"{row['key']}: {error}")

        if columns.has_uris:
            _locate_image(source, row, cell, values)
        elif not columns.media and row.get("caption"):
            # The image will be generated from the caption, so the key derives from the caption.
            identify_by_content(source, row, digest(row["caption"]))
        yield row

    def identify(self, source: Source, rows: Sequence[Row]) -> None:
        """Derive the keys of images that are stored in Parquet cells from their hashes."""
        identify_rows(source, rows)

    def content(self, source: Source, values: Mapping[str, Any]) -> bytes | str:
        """Return the image's bytes or path from the cells of its row."""
        _, cell = find_value(values, _image_column(source, values))
        return image_of(cell)


def _locate_image(source: Source, row: Row, cell: Any, other_columns: Collection[str]) -> None:
    """Set a row's location from a cell with a path or a URL, or its key from one with base64."""
    try:
        image = image_of(file_name(cell) or None)
        if isinstance(image, str):
            sanitize_text(image)  # This raises for a name that cannot be stored.
            row |= {"uri": image, "offset": None, "length": None}
        else:
            identify_by_content(source, row, image)
    except ValueError as error:
        type_ = error.type if isinstance(error, TextError) else "bad_text"
        names = ", ".join(other_columns)[:200]
        hint = f". Other values for `image_column` are {names}" if names and not cell else ""
        row["error"] = failure("load", type_, f"{row['key']}: {error}{hint}")


def _image_column(source: Source, names: Collection[str]) -> str:
    """Return the source's ``image_column``. Its default is guessed from a table's names."""
    if source.image_column != Source.image_column or source.image_column in names:
        return source.image_column
    by_name = {name.lower(): name for name in names}  # LAION calls the column `URL`.
    return next((by_name[name] for name in IMAGE_COLUMNS if name in by_name), source.image_column)
