"""The columns of a Parquet file that contain media, captions and metadata."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from nextscale.pipelines.sources.formats.messages import chat_columns
from nextscale.pipelines.sources.formats.metadata import caption_column
from nextscale.pipelines.sources.formats.row_content import content_columns, context_columns
from nextscale.pipelines.sources.source import Source

# What datasets call the column of images or their URLs, in order of preference.
IMAGE_COLUMNS = ("image", "img", "jpg", "image_url", "url")


class WrongSchemaError(ValueError):
    """A file does not have the columns that the recipe names."""


class Columns(NamedTuple):
    """The columns of a file by their use."""

    media: list[str]
    caption: str | None
    metadata: list[str]  # without the media, other files, and embeddings
    has_uris: bool = False  # of images, or base64


def find_columns(source: Source, uri: str, schema: pa.Schema) -> Columns:
    """Return the columns of a file. Raises WrongSchemaError if it does not suit the recipe."""
    if source.media == "pair":
        files = [field.name for field in schema if _has_bytes(field.type)]
        others = [field.name for field in schema if field.name not in files]
        return Columns([name for name in files if name in source.media_columns], None, others)
    find_media = {
        "image": _image_columns,
        "video": _video_columns,
        "text": _text_columns,
        "conversation": _text_columns,
        "web": _document_columns,
    }
    source = _find_images(source, schema.names)
    if source.media in ("image", "video"):
        require_columns(uri, schema.names, source.required_columns)
    media = find_media[str(source.media)](source, uri, schema)
    caption = None
    if source.media == "image":
        texts = [field.name for field in schema if _is_caption(field.type)]
        caption = caption_column(source, [name for name in texts if name not in media])
        if caption is None and source.caption_column != Source.caption_column:
            type_ = schema.field(source.caption_column).type
            raise WrongSchemaError(
                f"{uri}: column `{source.caption_column}` is {type_}, expected text: set "
                f"`caption_column` to one of {', '.join(texts) or '(no column contains texts)'}"
            )
    content: Sequence[str] = source.media_columns
    if source.media not in ("image", "video"):
        content = content_columns(source, schema.names)
        media = list(dict.fromkeys([*media, *context_columns(source, schema.names)]))
    others = [field for field in schema if field.name not in content]
    metadata = [field.name for field in others if _is_metadata(field.type)]
    has_uris = source.media == "image" and bool(media) and is_text(schema.field(media[0]).type)
    return Columns(media, caption, metadata, has_uris)


def _find_images(source: Source, names: Sequence[str]) -> Source:
    """Return the source with the name of its image column, if the recipe does not state it."""
    if source.image_column != Source.image_column or source.image_column in names:
        return source
    by_name = {name.lower(): name for name in names}  # LAION has `URL`
    found = (by_name[name] for name in IMAGE_COLUMNS if name in by_name)
    return replace(source, image_column=next(found, source.image_column))


def require_columns(uri: str, names: Sequence[str], columns: Mapping[str, str]) -> None:
    """Raise WrongSchemaError if one of the columns, given by option, is missing."""
    for option, name in columns.items():
        if name not in names:
            others = ", ".join(name[:40] for name in names[:40])  # of a CSV file, any text
            raise WrongSchemaError(
                f"{uri} has no column `{name}`: set `{option}` to one of {others}"
            )


def _image_columns(source: Source, uri: str, schema: pa.Schema) -> list[str]:
    name = source.image_column
    if not name:  # images are generated from the captions
        return []
    type_ = schema.field(name).type
    item = _item(type_) or _plain(type_)
    if not (_is_file(item) or is_bytes(item) or is_text(item)):
        raise WrongSchemaError(
            f"{uri}: column `{name}` is {type_}, expected bytes, URIs or a struct with `bytes`"
        )
    return [name]


def _text_columns(source: Source, uri: str, schema: pa.Schema) -> list[str]:
    chat = chat_columns(source, schema.names)
    if not chat and source.text_column not in schema.names:
        text = "`text_column`, " if source.media == "text" else ""
        raise WrongSchemaError(
            f"{uri} has none of the columns {', '.join(source.text_columns)}: set {text}"
            "`messages_column`, or `prompt_column` and `response_column`, to some of "
            + ", ".join(schema.names)
        )
    for name in (name for name in (*source.text_columns, *chat) if name in schema.names):
        type_ = schema.field(name).type
        may_be_chat = name != source.text_column
        if not (is_text(type_) or (may_be_chat and _is_messages(type_))):
            expected = "text or a list of {role, content}" if may_be_chat else "text"
            raise WrongSchemaError(f"{uri}: column `{name}` is {type_}, expected {expected}")
    if source.images_column != Source.images_column:
        require_columns(uri, schema.names, {"images_column": source.images_column})
    # A chat must not be read without its files, whatever their column is called.
    files = [field.name for field in schema if chat and _is_file(_item(field.type) or field.type)]
    return content_columns(source, schema.names) + files


def _document_columns(source: Source, uri: str, schema: pa.Schema) -> list[str]:
    columns = {"texts_column": source.texts_column, "images_column": source.images_column}
    require_columns(uri, schema.names, columns)
    for name in columns.values():
        type_ = schema.field(name).type
        item = _item(type_)
        is_json = is_bytes(type_) or is_text(type_)
        is_times = item is not None and name == source.images_column and pa.types.is_floating(item)
        if not (is_json or is_times or (item is not None and is_text(item))):
            raise WrongSchemaError(f"{uri}: column `{name}` is {type_}, expected a list of texts")
    return list(columns.values())


def _video_columns(source: Source, uri: str, schema: pa.Schema) -> list[str]:
    name = source.video_column
    type_ = schema.field(name).type
    has_path = _is_file(type_) and type_.get_field_index("path") >= 0  # a video of `datasets`
    if not has_path and not is_text(type_):
        raise WrongSchemaError(f"{uri}: column `{name}` is {type_}, expected names of video files")
    columns = [column for column in source.media_columns if column in schema.names]
    return [f"{c}.path" if has_path and c == name else c for c in columns]


def is_text(type_: pa.DataType) -> bool:
    """Return whether a column contains texts, or JSON as `datasets` writes it for mixed types."""
    type_ = _plain(type_)
    return (
        pa.types.is_string(type_)
        or pa.types.is_large_string(type_)
        or pa.types.is_string_view(type_)
    )


def is_bytes(type_: pa.DataType) -> bool:
    type_ = _plain(type_)
    return (
        pa.types.is_binary(type_)
        or pa.types.is_large_binary(type_)
        or pa.types.is_binary_view(type_)
        or pa.types.is_fixed_size_binary(type_)
    )


def _plain(type_: pa.DataType) -> pa.DataType:
    """Return the type of the values of dictionaries and extension types."""
    if isinstance(type_, pa.BaseExtensionType):
        return _plain(type_.storage_type)
    return _plain(type_.value_type) if pa.types.is_dictionary(type_) else type_


def _item(type_: pa.DataType) -> pa.DataType | None:
    """Return the type of the items of a list, or None for other types."""
    type_ = _plain(type_)
    is_list = (
        pa.types.is_list(type_)
        or pa.types.is_large_list(type_)
        or pa.types.is_fixed_size_list(type_)
        or pa.types.is_list_view(type_)
        or pa.types.is_large_list_view(type_)
    )
    return _plain(type_.value_type) if is_list else None


def _is_file(type_: pa.DataType) -> bool:
    """Return whether this is an image of `datasets`: a struct with `bytes`, and often `path`."""
    return pa.types.is_struct(type_) and type_.get_field_index("bytes") >= 0


def _is_messages(type_: pa.DataType) -> bool:
    message = _item(type_)
    if message is None or not pa.types.is_struct(message):  # `datasets` writes tool calls as JSON
        return message is not None and isinstance(_plain(type_).value_type, pa.JsonType)
    names = {field.name for field in message if is_text(field.type) or _item(field.type)}
    layouts = ("role", "content"), ("from", "value"), ("user", "assistant"), ("human", "assistant")
    return any(names.issuperset(layout) for layout in layouts)


def _is_caption(type_: pa.DataType) -> bool:
    item = _item(type_)
    return is_text(type_ if item is None else item)


def _is_metadata(type_: pa.DataType) -> bool:
    """Return whether a column is kept: not files, and not vectors such as embeddings."""
    item = _item(type_)
    return not (_has_bytes(type_) or (item is not None and pa.types.is_floating(item)))


def _has_bytes(type_: pa.DataType) -> bool:
    type_ = _plain(type_)
    if is_bytes(type_):
        return True
    return any(_has_bytes(type_.field(i).type) for i in range(type_.num_fields))
