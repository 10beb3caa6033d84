"""Check a dataset's columns, and convert them from the forms that Ray gives them.

Ray's default batch format is NumPy. After it, integers with nulls are floats, and lists are tensors
or pickled objects. A reader may return an image as a file, as a path, or as decoded pixels.
"""

import io
import json
import math
import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.schema import CHOICES, ERROR_TYPE, FRAMES, SAMPLES, TEXT_CHOICES
from nextscale.infra.store.storage import Storage
from nextscale.operators.columns import append_results, compute_rows
from nextscale.pipelines.sources.formats.metadata import to_json

if TYPE_CHECKING:
    from ray.data import Dataset

type Column = pa.ChunkedArray | pa.Array
Errors = list[dict[str, str] | None]
Columns = dict[str, Column]

TYPES = {column.name: column.type for column in (*SAMPLES, *FRAMES)}
TYPES |= {"text": pa.string(), "crop": pa.string(), "phash": pa.uint64(), CHOICES: TEXT_CHOICES}
_HOW_TO_ADD = {
    "sample_id": "call `nextscale.add_ids` first",
    "metadata": "add a column of this name with JSON texts or dicts",
    "caption": "rename the column with the given captions",
    "text": "recaption the rows first, or rename the column with their captions",
    "candidates": "call `nextscale.select_frames` first",
    "transitions": "call `nextscale.recaption_clips` first",
    "doc_id": "call `nextscale.build_image_documents` or `build_clip_documents` first",
    "codes_id": "call `nextscale.extract_codes` first",
}
_IMAGE_NAMES = ("bytes", "image")  # `read_binary_files` and `read_images` use these names.
_IMAGE_SUFFIXES = ("jpg", "jpeg", "png", "webp")  # `read_webdataset` has a column for each.


def known_schema(dataset: "Dataset") -> pa.Schema | None:
    """Return a dataset's Arrow schema if Ray knows it without running the dataset."""
    schema = dataset.schema(fetch_if_missing=False)
    has_arrow_schema = schema is not None and isinstance(schema.base_schema, pa.Schema)
    return schema.base_schema if has_arrow_schema else None


def require_columns(stage: str, schema: pa.Schema, names: Sequence[str]) -> None:
    """Raise ConfigError if a column is missing."""
    for name in names:
        if name not in schema.names:
            fix = _HOW_TO_ADD.get(name, "add it, or rename another column")
            raise ConfigError(
                f"{stage}: the dataset has no column `{name}`, only {', '.join(schema.names)}: "
                f"{fix}"
            )


def check_columns(
    stage: str, schema: pa.Schema, names: Sequence[str], types: Iterable[pa.Field] = ()
) -> None:
    """Raise ConfigError if a column is missing, or if it or ``error`` has a wrong type.

    ``types`` adds to the types of the columns of samples and frames.
    """
    require_columns(stage, schema, names)
    expected_types = TYPES | {column.name: column.type for column in types}
    for name in expected_types.keys() & {*names, "error"} & set(schema.names):
        found = family(schema.field(name).type)
        expected = family(expected_types[name])
        # Ray infers the type null for a block in which all values are missing.
        if found not in (expected, "null", "lists of null", "objects"):
            fix = "convert or rename it"
            if pa.types.is_list(expected_types[name]):
                fix = "call each stage once, and keep its columns as they are"
            raise ConfigError(
                f"{stage}: the column `{name}` has {found}, expected {expected}: {fix}"
            )


def errors_of(batch: pa.Table) -> pa.ChunkedArray | pa.Array:
    """Return the errors of earlier stages, or nulls if the batch has none."""
    if "error" not in batch.column_names:
        return pa.nulls(len(batch), ERROR_TYPE)
    return restore(batch["error"], ERROR_TYPE)


def family(type_: pa.DataType) -> str:
    """Return the same name for Arrow types that can be cast to each other without a surprise."""
    if has_objects(type_):
        return "objects"
    if pa.types.is_dictionary(type_):
        return family(type_.value_type)
    if type_ in (pa.string(), pa.large_string(), pa.string_view()):
        return "strings"
    if type_ in (pa.binary(), pa.large_binary(), pa.binary_view()):
        return "bytes"
    if pa.types.is_integer(type_) or pa.types.is_floating(type_):
        return "numbers"
    if pa.types.is_list(type_) or pa.types.is_large_list(type_):
        return f"lists of {family(type_.value_type)}"
    if pa.types.is_struct(type_):
        return f"structs of {', '.join(sorted(child.name for child in type_))}"
    return str(type_)


def read_column(stage: str, batch: pa.Table, name: str, type_: pa.DataType | None) -> Column:
    """Return the `restore` of a column. Raises ConfigError if its values do not have the type."""
    try:
        return restore(batch[name], type_)
    except (ValueError, TypeError) as error:
        raise ConfigError(
            f"{stage}: the column `{name}` is unusable ({error}): call each stage once, and keep "
            "its columns as they are"
        ) from None


def has_objects(type_: pa.DataType) -> bool:
    """Return whether a column has Ray's tensors or pickled objects."""
    return isinstance(type_, pa.BaseExtensionType)


def is_empty(values: Column) -> bool:
    """Return whether a column has no value. NumPy and pandas turn such a column into NaN."""
    if pa.types.is_floating(values.type):
        return pc.all(pc.is_null(values, nan_is_null=True), min_count=0).as_py()
    return values.null_count == len(values)


def schema_of(batch: pa.Table) -> pa.Schema:
    """Return a batch's schema, with the type null for the floats that only stand for nulls."""
    types = (
        pa.null() if pa.types.is_floating(values.type) and is_empty(values) else values.type
        for values in batch.columns
    )
    return pa.schema(zip(batch.column_names, types, strict=True))


def restore_nulls(block: pa.Table) -> pa.Table:
    """Give the columns without any value the type null, which Ray can join with any other type."""
    for index, field in enumerate(schema_of(block)):
        if field.type != block.schema.field(index).type:
            block = block.set_column(index, field, pa.nulls(len(block)))
    return block


def restore(values: Column, type_: pa.DataType | None = None) -> Column:
    """Return a column with plain Arrow values, of the given type if there is one.

    Raises ValueError if structs have other fields than the type.
    """
    if values.type == type_:
        return values
    if type_ == pa.uint64() and pa.types.is_string(values.type):
        return pa.array([int(text, 16) if text else None for text in values.to_pylist()], type_)
    if type_ is not None and is_empty(values):
        return pa.nulls(len(values), type_)
    if has_objects(values.type) or (type_ is not None and pa.types.is_nested(type_)):
        return pa.array([_to_plain(value, type_) for value in values.to_pylist()], type_)
    if pa.types.is_floating(values.type):
        values = pc.if_else(pc.is_nan(values), None, values)
    return values if type_ is None else values.cast(type_)


def _to_plain(value: Any, type_: pa.DataType | None) -> Any:
    """Return a nested value without NumPy's arrays, and with None for NaN."""
    if isinstance(value, np.ndarray | np.generic):
        value = value.tolist()
    if isinstance(value, list):
        return [_to_plain(item, None if type_ is None else type_.value_type) for item in value]
    if isinstance(value, dict):
        if type_ is None:
            return {key: _to_plain(item, None) for key, item in value.items()}
        if value.keys() != set(type_.names):
            raise ValueError(f"it has structs of {', '.join(sorted(value))}")
        return {key: _to_plain(item, type_[key].type) for key, item in value.items()}
    if isinstance(value, float) and math.isnan(value):
        return None
    return value


def survive_numpy(values: Column) -> Column:
    """Return hashes as 16 hexadecimal digits. With a null, NumPy would round them to floats."""
    if values.type != pa.uint64():
        return values
    texts = [None if value is None else f"{value:016x}" for value in values.to_pylist()]
    return pa.array(texts, pa.string())


def find_image_columns(names: Collection[str]) -> list[str]:
    """Return the columns in which Ray's readers put images. Each row uses at most one of them."""
    usual = [name for name in _IMAGE_NAMES if name in names]
    return usual[:1] or [name for name in _IMAGE_SUFFIXES if name in names]


def append_image_files(images: pa.Table, rows: pa.Table, folder: str) -> pa.Table:
    """Append the column ``bytes``, with the first image that each row has in any of ``images``."""
    errors = rows["error"].to_pylist()
    files = pc.coalesce(
        *(to_image_files(images, name, errors, folder) for name in images.column_names)
    )
    return append_results(rows, pa.schema([]), {}, errors).append_column(
        "bytes", files.fill_null(b"")
    )


def to_image_files(batch: pa.Table, name: str, errors: Errors, folder: str) -> Column:
    """Return the file of each image, or null. An unreadable one gets an entry in ``errors``.

    The column has files, decoded pixels, or structs of ``bytes`` and ``path`` as from Hugging Face.
    Relative paths start in ``folder``.
    """
    values = batch[name]
    if is_empty(values):
        return pa.nulls(len(values), pa.large_binary())
    if pa.types.is_struct(values.type):
        files = pc.struct_field(values, "bytes")
        if files.null_count == values.null_count or "path" not in values.type.names:
            return files.cast(pa.large_binary())
    elif not has_objects(values.type):
        return values.cast(pa.large_binary())

    def to_file(value: Any) -> bytes | None:
        if isinstance(value, Mapping):
            return value["bytes"] or _read_file(value.get("path"), folder)
        is_file = value is None or isinstance(value, bytes)
        return value if is_file else _encode_pixels(value, has_alpha=name in ("png", "webp"))

    return pa.array(compute_rows(errors, "probe", values.to_pylist(), to_file), pa.large_binary())


def _read_file(path: str | None, folder: str) -> bytes | None:
    if not path:
        return None
    root, name = os.path.split(path if "://" in path else os.path.join(folder, path))
    try:
        return Storage(root).read(name)
    except (ConfigError, FileNotFoundError, IsADirectoryError, ValueError) as error:
        raise DecodeError("missing_file", f"{path} cannot be read: {error}") from None


def _encode_pixels(image: Any, *, has_alpha: bool) -> bytes | None:
    """Return a PIL image or an array [h, w] or [h, w, channels] as a lossless file.

    ``has_alpha`` means that a fourth channel cannot be the black of CMYK.
    """
    from PIL import Image

    if isinstance(image, float):  # pandas has NaN for a missing value.
        return None
    try:
        if not isinstance(image, Image.Image):
            pixels = np.asarray(image)
            # Next to colour images, Ray gives a grey one a further first axis.
            if pixels.ndim == 3 and (pixels.shape[2] == 1 or pixels.shape[2] > 4):
                pixels = pixels.squeeze(2 if pixels.shape[2] == 1 else 0)
            if pixels.shape[2:] == (4,) and not has_alpha and pixels[..., 3].min() < 255:
                raise ValueError('it may be CMYK or RGBA: read the files, or pass mode="RGB"')
            image = Image.fromarray(pixels)
        if image.mode in ("CMYK", "YCbCr"):
            image = image.convert("RGB")
        image.save(file := io.BytesIO(), "PNG", compress_level=0)
    except (OSError, TypeError, ValueError) as error:
        raise DecodeError("bad_pixels", f"the pixels are unusable: {error}") from None
    return file.getvalue()


def find_metadata_column(names: Collection[str]) -> str | None:
    """Return the column with the metadata. `read_webdataset` calls it ``json``."""
    return next((name for name in ("metadata", "json") if name in names), None)


def to_metadata(values: Column) -> Column:
    """Return JSON texts for a column with such texts, their bytes, or the parsed objects."""
    texts = []
    for value in restore(values).to_pylist():
        if isinstance(value, bytes):
            value = value.decode(errors="replace")
        if not isinstance(value, str | None):
            value = to_json(value) if isinstance(value, Mapping) else json.dumps(value, default=str)
        texts.append(value)
    return pa.array(texts, pa.string())
