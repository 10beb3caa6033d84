"""The video modality: files in folders and tars, or tables with file paths and time spans."""

import re
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import FILE_TYPE, Content
from nextscale.infra.video.previews import middle_frame
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.sources.formats.file_types import VIDEOS
from nextscale.pipelines.sources.formats.parquet_schema import (
    WrongSchemaError,
    is_file,
    is_text,
    item_type,
    metadata_columns,
    require_columns,
)
from nextscale.pipelines.sources.formats.video_rows import clip_key, video_rows
from nextscale.pipelines.sources.media_files import hash_located_videos, locate
from nextscale.pipelines.sources.records import Columns, Errors, Glimpse, Record, Row
from nextscale.pipelines.sources.registry import STARTERS, TABLE_KINDS
from nextscale.pipelines.sources.source import Modality, Source

# Clips and large videos have no `sha256`, so this SQL identifies their file by name and size. Both
# are equal in all sources that list the file.
_FILE = """concat_ws('/', parse_filename(uri), "offset", file_bytes)"""


class Videos(Modality):
    """Videos and clips. They are too large to load, so the column ``file`` holds their location."""

    name = "video"
    plural = "videos"
    heading = "Clips"
    recipe = "nextscale.pipelines.recipes.videos:VideoRecipe"
    starter = STARTERS / "videos.yaml"
    example = "clip"
    kinds = ("folder", "webdataset", *TABLE_KINDS)
    settings = ("video_stream",)
    columns_line = "video_column: COLUMN"
    without_captions = "set `transitions.operator.engine` to none"
    with_captioner = "copy `transitions` from the recipe of `nextscale init videos --captions`"
    suffixes = VIDEOS
    signature = re.compile(
        rb"....ftyp(?!avi[fs]|hei[cxf]|mif1)|\x1aE\xdf\xa3|RIFF....AVI |\0\0\x01\xba|FLV\x01|OggS"
        rb"|0&\xb2u|G.{187}G",
        re.DOTALL,
    )
    file_option = "video_column"
    is_streamed = True
    loaded = pa.schema([("file", FILE_TYPE)])
    split_key_sql = f"coalesce(sha256, {_FILE})"
    files_sql = f"[{_FILE}]"

    def copy_keys(self) -> dict[str, str]:
        """Identify a clip without a ``sha256`` by its file, stream and time span."""
        return {"exact": "coalesce(sha256, _span)"}

    def copy_columns(self, source: Source) -> dict[str, str]:
        file = """coalesce(content_hash, concat_ws('/', source, uri, "offset"))"""
        return {"_span": f"concat({file}, '#{source.video_stream}', [start_s, end_s]::VARCHAR)"}

    def columns(self, source: Source) -> tuple[str, ...]:
        return (source.video_column, source.start_column, source.end_column, source.caption_column)

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        """Return one column with the location of each video, from which decoders stream it."""
        return [locate(source, rows, errors)]

    def sample_key(self, source: Source, value: str, row: Row) -> str:
        """Append the clip's stream and time span to the key ``value`` of its table row."""
        return clip_key(value, source.video_stream, row.get("start_s"), row.get("end_s"))

    def hash_contents(self, source: Source, rows: pa.Table) -> list[list[Content]]:
        """Describe each clip by the hash of its whole video, and by its span."""
        # Indexing has already hashed the videos of folders and tars.
        hashes = rows["content_hash"].to_pylist()
        if not source.lists_media:
            hashes = hash_located_videos(rows["file"].to_pylist())
        spans = rows.select(["start_s", "end_s"]).to_pylist()
        return [
            [Content(video_hash, **span)] if video_hash else []
            for video_hash, span in zip(hashes, spans, strict=True)
        ]

    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        """Decode the clip's middle frame, for a preview."""
        return Glimpse(images=[middle_frame(videos, row["file"])])

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        """Find a table's video, time and caption columns. Raises WrongSchemaError if unusable."""
        optional = ("caption_column", "start_column", "end_column")
        require_columns(source, uri, schema, "video_column", if_renamed=optional)

        name = source.video_column
        type_ = schema.field(name).type
        # Hugging Face's `datasets` stores a video as {bytes, path}. Only the path is read.
        has_path = is_file(type_) and type_.get_field_index("path") >= 0
        if not has_path and not is_text(item_type(type_) or type_):
            raise WrongSchemaError(
                f"{uri}: column `{name}` is {type_}, expected names of video files"
            )

        content = self.columns(source)
        to_read = [column for column in content if column in schema.names]
        if has_path:
            to_read = [f"{name}.path" if column == name else column for column in to_read]
        return Columns(media=to_read, caption=None, metadata=metadata_columns(schema, content))

    def index_record(self, source: Source, record: Record) -> Iterator[Row]:
        return video_rows(source, record.table, record.position, record.values)
