"""Give the captions of a Ray dataset what a recipe's sources and inputs give them."""

from collections.abc import Collection
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import (
    CAPTIONS,
    CHOICES,
    ERROR_TYPE,
    ROUTED_STYLE,
    SOURCE_TEXTS,
    TEXT_CHOICES,
)
from nextscale.infra.text import decode_text
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.caption_style import GIVEN, Style
from nextscale.pipelines.ray_data.bookkeeping import FailBadCaptions
from nextscale.pipelines.ray_data.conditions import meets
from nextscale.pipelines.ray_data.forms import (
    Column,
    Columns,
    has_objects,
    require_columns,
    restore,
    schema_of,
)
from nextscale.pipelines.sources.formats.metadata import (
    caption_column,
    clean_sample,
    split_caption,
    to_json,
)
from nextscale.pipelines.sources.records import Row, failure
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.inputs import allow_missing_captions
from nextscale.pipelines.stages.recaption.choices import route_styles, usable_variants

_SOURCE = Source(name="data", kind="folder", path=".")  # Its defaults find and clean the captions.
_RECAPTIONED = frozenset({"text", "checks", "variants", "engine"})


def find_caption_column(names: Collection[str]) -> str | None:
    """Return the column with the given captions, by the names that a recipe tries."""
    return caption_column(_SOURCE, names)


def read_captions(stage: str, batch: pa.Table, name: str | None, errors: Column) -> Columns:
    """Return the columns ``caption``, `CHOICES` and ``error`` for the captions in a column.

    Each is a string, the bytes of a text file, or a list of captions. Raises ConfigError otherwise.
    """
    if name is None:
        captions = {"caption": pa.nulls(len(batch), pa.string()), "error": errors}
        return captions | {CHOICES: pa.nulls(len(batch), TEXT_CHOICES)}
    [type_] = schema_of(batch.select([name])).types
    if pa.types.is_primitive(type_) and type_ != pa.null():
        raise ConfigError(f"{stage}: the column `{name}` is {type_}: pass texts, or rename it")
    values = restore(batch[name]) if has_objects(type_) else batch[name]
    rows = [_clean(name, value) for value in values.to_pylist()]

    choices = []
    for row in rows:
        texts = row.get(SOURCE_TEXTS) or ()
        usable = [{"text": text["text"], "weight": text["weight"]} for text in texts]
        choices.append([text for text in usable if text["weight"] > 0] if texts else None)
    new_errors = pa.array([row.get("error") for row in rows], ERROR_TYPE)
    return {
        "caption": pa.array([row["caption"] for row in rows], pa.string()),
        CHOICES: pa.array(choices, TEXT_CHOICES),
        "error": pc.coalesce(errors, new_errors),
    }


def route_rows(caption: Caption, batch: pa.Table, columns: Columns) -> Columns:
    """Return the column `ROUTED_STYLE`, for the conditions of a captioner's styles."""
    routes = [style for style in caption.styles if style.when]
    if not routes:
        return {}
    rows = pa.table(dict(zip(batch.column_names, batch.columns, strict=True)) | columns)

    def is_for(style: Style) -> pa.ChunkedArray:
        return meets(rows, style.when, f"recaption: styles.{style.name}.when")

    return {ROUTED_STYLE: route_styles(routes, len(batch), is_for)}


def read_final_texts(given: Caption, batch: pa.Table, columns: Columns) -> Columns:
    """Return the columns ``text``, `CHOICES`, ``engine`` and ``error`` for building documents.

    Unless the batch has been recaptioned, its captions first pass the operator ``given``.
    """
    errors = columns["error"]
    if _RECAPTIONED.issubset(batch.column_names):
        names = ("text", "variants", "engine")
        captions = {name: restore(batch[name], CAPTIONS.field(name).type) for name in names}
        if given.optional:
            captions["text"], errors = _drop_bad_given(batch, errors)
    else:
        name = "text" if "text" in batch.column_names else find_caption_column(batch.column_names)
        if name is None and not given.optional:
            require_columns("build_documents", batch.schema, ["text"])
        rows = pa.table(read_captions("build_documents", batch, name, errors))
        checked = FailBadCaptions()(given(rows))
        captions = {name: checked[name] for name in ("text", "variants", "engine")}
        errors = checked["error"]
    choices = _usable_choices(captions["text"], captions.pop("variants"))
    return captions | {CHOICES: choices, "error": errors}


def _drop_bad_given(batch: pa.Table, errors: Column) -> tuple[Column, Column]:
    """Return the texts and errors that the stage `recaption` would give if it were `optional`."""
    is_bad = pc.equal(pc.struct_field(errors, "type"), "bad_caption")
    is_given = pc.equal(restore(batch["engine"], pa.string()), GIVEN)
    is_dropped = pc.and_(is_bad, is_given).fill_null(False)
    texts = pc.if_else(is_dropped, None, restore(batch["text"], pa.string()))
    return texts, allow_missing_captions(pc.if_else(is_dropped, None, errors))


def _usable_choices(texts: Column, variants: Column) -> Column:
    """Return the `CHOICES` of each row. A text that the user has replaced since then has none."""
    if variants.null_count == len(variants):
        return pa.nulls(len(texts), TEXT_CHOICES)
    numbers = [str(number) for number in range(len(texts))]
    by_number = usable_variants(pa.table({"sample_id": numbers, "variants": variants}), ())
    choices = []
    for number, text in zip(numbers, texts.to_pylist(), strict=True):
        usable = by_number.get(number, ())
        choices.append(usable if any(item["text"] == text for item in usable) else None)
    return pa.array(choices, TEXT_CHOICES)


def _clean(name: str, value: Any) -> Row:
    """Return the row of `samples` that a source would write for a caption."""
    try:
        if isinstance(value, bytes):
            value = decode_text(value, _SOURCE.encoding)
        caption, others = split_caption(name, {name: value})
    except ValueError as error:
        return {"caption": None, "error": failure("index", "bad_text", str(error))}
    metadata = to_json(others) if others else None
    return clean_sample(_SOURCE, {"key": name, "caption": caption, "metadata": metadata})
