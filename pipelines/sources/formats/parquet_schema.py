"""Classify the columns of an input table by their Arrow types."""

from collections.abc import Collection, Sequence

import pyarrow as pa

from nextscale.pipelines.sources.fields import root_columns
from nextscale.pipelines.sources.formats.file_types import table_kind
from nextscale.pipelines.sources.formats.metadata import WEIGHTS
from nextscale.pipelines.sources.formats.text_tables import DELIMITERS
from nextscale.pipelines.sources.records import Columns
from nextscale.pipelines.sources.source import Source


class WrongSchemaError(ValueError):
    """A file does not have the columns that the recipe names."""


def source_columns(source: Source, uri: str, schema: pa.Schema) -> Columns:
    """Sort a table's columns for a source. An expression over its columns counts as a text column.

    Raises WrongSchemaError if a required column is missing or has the wrong type.
    """
    for expression in source.expressions:
        if expression not in schema.names and set(root_columns(expression)) & set(schema.names):
            schema = schema.append(pa.field(expression, pa.string()))
    columns = source.modality.find_columns(source, uri, schema)
    vectors = [name for name in source.vector_columns if name in schema.names]
    return columns._replace(metadata=list(dict.fromkeys(columns.metadata + vectors)))


def all_columns(uri: str, schema: pa.Schema) -> Columns:
    """Sort any table's columns into those with embedded files and all others."""
    binary = [field.name for field in schema if has_bytes(field.type)]
    others = [field.name for field in schema if not has_bytes(field.type)]
    return Columns(media=binary, caption=None, metadata=others)


def metadata_columns(schema: pa.Schema, content: Collection[str]) -> list[str]:
    """Return the columns to keep as metadata: all except ``content``, files and embeddings."""
    others = (field for field in schema if field.name not in content)
    return [field.name for field in others if _is_metadata(field.type) or field.name == WEIGHTS]


def require_columns(
    source: Source, uri: str, schema: pa.Schema, *options: str, if_renamed: Sequence[str] = ()
) -> None:
    """Raise WrongSchemaError if a table lacks a column that the source's settings name.

    Args:
        source: The source with the settings.
        uri: The table's path, for the message.
        schema: The table's schema.
        options: Fields of `Source`, such as "image_column", whose columns are required.
        if_renamed: Fields whose columns are only required if the recipe changes their default.
    """
    names = schema.names
    renamed = [name for name in if_renamed if getattr(source, name) != getattr(Source, name)]
    for option in (*options, *renamed):
        name = getattr(source, option)
        if name not in names:
            raise WrongSchemaError(f"{uri} has no column `{name}`: {_advise(uri, option, names)}")


def _advise(uri: str, option: str, names: list[str]) -> str:
    """Return the fix for a table that only has the columns ``names``."""
    if not names:
        return "it is empty, so fill or delete it"
    # The list is shortened, because the first line of a CSV file may be any text.
    fix = f"set `{option}` to one of {', '.join(name[:40] for name in names[:40])}"
    if table_kind(uri) != "csv":
        return fix
    if len(names) == 1 and any(delimiter in names[0] for delimiter in DELIMITERS):
        return f"its header is one cell, {names[0]!r:.100}, so set `delimiter`"
    return f"{fix}, or set `header_line` if there are lines above the header"


def is_text(type_: pa.DataType) -> bool:
    """Return whether a type holds strings. This includes JSON, which `datasets` may write."""
    type_ = plain_type(type_)
    return (
        pa.types.is_string(type_)
        or pa.types.is_large_string(type_)
        or pa.types.is_string_view(type_)
    )


def is_bytes(type_: pa.DataType) -> bool:
    """Return whether a type is one of Arrow's binary types."""
    type_ = plain_type(type_)
    return (
        pa.types.is_binary(type_)
        or pa.types.is_large_binary(type_)
        or pa.types.is_binary_view(type_)
        or pa.types.is_fixed_size_binary(type_)
    )


def plain_type(type_: pa.DataType) -> pa.DataType:
    """Unwrap dictionary encoding and extension types, and return the underlying value type."""
    if isinstance(type_, pa.BaseExtensionType):
        return plain_type(type_.storage_type)
    return plain_type(type_.value_type) if pa.types.is_dictionary(type_) else type_


def item_type(type_: pa.DataType) -> pa.DataType | None:
    """Return the type of the items of a list, or None for other types."""
    type_ = plain_type(type_)
    is_list = (
        pa.types.is_list(type_)
        or pa.types.is_large_list(type_)
        or pa.types.is_fixed_size_list(type_)
        or pa.types.is_list_view(type_)
        or pa.types.is_large_list_view(type_)
    )
    return plain_type(type_.value_type) if is_list else None


def is_file(type_: pa.DataType) -> bool:
    """Return whether a type is a struct with `bytes`, as Hugging Face's `datasets` stores files."""
    return pa.types.is_struct(type_) and type_.get_field_index("bytes") >= 0


def is_messages(type_: pa.DataType) -> bool:
    """Return whether a type is a list of chat messages in one of the known layouts."""
    message = item_type(type_)
    if message is None:
        return False
    if not pa.types.is_struct(message):  # `datasets` writes messages with tool calls as JSON.
        return isinstance(plain_type(type_).value_type, pa.JsonType)

    names = {field.name for field in message if is_text(field.type) or item_type(field.type)}
    layouts = ("role", "content"), ("from", "value"), ("user", "assistant"), ("human", "assistant")
    return any(names.issuperset(layout) for layout in layouts)


def is_caption(type_: pa.DataType) -> bool:
    """Return whether a type can hold captions: a string, or a list of strings or {text, weight}."""
    item = item_type(type_)
    if item is not None and pa.types.is_struct(item):
        return "text" in item.names and "weight" in item.names
    return is_text(type_ if item is None else item)


def _is_metadata(type_: pa.DataType) -> bool:
    """Return whether a column is kept as metadata, which excludes binary data and float vectors."""
    item = item_type(type_)
    is_vector = item is not None and pa.types.is_floating(item)
    return not has_bytes(type_) and not is_vector


def has_bytes(type_: pa.DataType) -> bool:
    """Return whether a type is binary, or contains a binary field at any depth."""
    type_ = plain_type(type_)
    if is_bytes(type_):
        return True
    return any(has_bytes(type_.field(i).type) for i in range(type_.num_fields))
