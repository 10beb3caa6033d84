"""What the columns of a Parquet file contain, by their types."""

from collections.abc import Collection, Sequence

import pyarrow as pa

from nextscale.pipelines.sources.formats.metadata import WEIGHTS
from nextscale.pipelines.sources.source import Source


class WrongSchemaError(ValueError):
    """A file does not have the columns that the recipe names."""


def metadata_columns(schema: pa.Schema, content: Collection[str]) -> list[str]:
    """Return the columns that are neither ``content``, nor files, nor vectors."""
    others = (field for field in schema if field.name not in content)
    return [f.name for f in others if _is_metadata(f.type) or f.name == WEIGHTS]


def require_columns(
    source: Source, uri: str, schema: pa.Schema, *options: str, if_renamed: Sequence[str] = ()
) -> None:
    """Raise WrongSchemaError if a column that one of the source's ``options`` names is missing.

    The columns of ``if_renamed`` are optional, unless the recipe changes their names.
    """
    names = schema.names
    renamed = [name for name in if_renamed if getattr(source, name) != getattr(Source, name)]
    for option in (*options, *renamed):
        if (name := getattr(source, option)) not in names:
            others = ", ".join(name[:40] for name in names[:40])  # of a CSV file, any text
            raise WrongSchemaError(
                f"{uri} has no column `{name}`: set `{option}` to one of {others}"
            )


def is_text(type_: pa.DataType) -> bool:
    """Return whether a column contains texts, or JSON as `datasets` writes it for mixed types."""
    type_ = plain_type(type_)
    return (
        pa.types.is_string(type_)
        or pa.types.is_large_string(type_)
        or pa.types.is_string_view(type_)
    )


def is_bytes(type_: pa.DataType) -> bool:
    type_ = plain_type(type_)
    return (
        pa.types.is_binary(type_)
        or pa.types.is_large_binary(type_)
        or pa.types.is_binary_view(type_)
        or pa.types.is_fixed_size_binary(type_)
    )


def plain_type(type_: pa.DataType) -> pa.DataType:
    """Return the type of the values of dictionaries and extension types."""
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
    """Return whether this is an image of `datasets`: a struct with `bytes`, and often `path`."""
    return pa.types.is_struct(type_) and type_.get_field_index("bytes") >= 0


def is_messages(type_: pa.DataType) -> bool:
    message = item_type(type_)
    if message is None or not pa.types.is_struct(message):  # `datasets` writes tool calls as JSON
        return message is not None and isinstance(plain_type(type_).value_type, pa.JsonType)
    names = {field.name for field in message if is_text(field.type) or item_type(field.type)}
    layouts = ("role", "content"), ("from", "value"), ("user", "assistant"), ("human", "assistant")
    return any(names.issuperset(layout) for layout in layouts)


def is_caption(type_: pa.DataType) -> bool:
    item = item_type(type_)
    if item is not None and pa.types.is_struct(item):
        return {"text", "weight"} <= {*item.names}
    return is_text(type_ if item is None else item)


def _is_metadata(type_: pa.DataType) -> bool:
    """Return whether a column is kept: not files, and not vectors such as embeddings."""
    item = item_type(type_)
    return not (has_bytes(type_) or (item is not None and pa.types.is_floating(item)))


def has_bytes(type_: pa.DataType) -> bool:
    type_ = plain_type(type_)
    if is_bytes(type_):
        return True
    return any(has_bytes(type_.field(i).type) for i in range(type_.num_fields))
