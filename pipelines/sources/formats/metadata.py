"""Extract a sample's caption and metadata from a table row, or from sidecar files beside it."""

import itertools
import json
import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from nextscale.infra.schema import SOURCE_TEXTS
from nextscale.infra.text import ENCODING_ADVICE, decode_text
from nextscale.operators.metadata_fields import OMITTED, SIDECAR_ERROR
from nextscale.pipelines.sources.fields import find_value
from nextscale.pipelines.sources.formats.caption_lines import (
    UNDECIDED,
    join_tags,
    may_be_several,
    split_lines,
)
from nextscale.pipelines.sources.formats.placeholders import replace_placeholders
from nextscale.pipelines.sources.limits import MAX_DEPTH, MAX_FIELD_BYTES, MAX_ROW_BYTES
from nextscale.pipelines.sources.media_files import LFS_POINTER, LFS_PROBLEM
from nextscale.pipelines.sources.records import Row, failure
from nextscale.pipelines.sources.source import Source

# The usual names of the caption column on the Hugging Face Hub, in order of preference.
CAPTION_COLUMNS = ("caption", "text", "txt", "prompt")
SEVERAL = "captions"  # The metadata field that collects captions from several lines.
WEIGHTS = "caption_weights"  # The metadata field with a weight for each caption of a list.
# Sidecar extensions in order of preference. kohya-ss/sd-scripts reads `.caption` by default.
SIDECARS = ("json", "txt", "caption", "text")

# R, pandas, databases and spreadsheets write these for a missing value. The case matters, because
# "Nan" and "Null" are names. "None" is a word.
MISSING_MARKS = frozenset(
    r"NA N/A n/a <NA> NaN nan NULL null \N #N/A #NA #NULL! #NAME? #NUM! #REF! #VALUE!".split()
)

_LOST_CHARACTER = "\ufffd"  # Decoders write this in place of bytes that they cannot read.
_MAX_WEIGHT = 1e30
_YOLO_BOX = re.compile(r"\d+( [\d.]+){4,}")  # A class with coordinates is not a caption.
# Whole strings are matched, so that the brackets inside them are skipped.
_STRING_OR_BRACKET = re.compile(r'"(?:\\.|[^"\\])*+(?:"|\Z)|[][{}]', re.DOTALL)
_ENCODER = json.JSONEncoder(sort_keys=True, default=str, allow_nan=False)
_DEPTH_CHANGE = {"[": 1, "{": 1, "]": -1, "}": -1}

Text = dict[str, Any]  # A caption with the fields of `schema.SOURCE_TEXT`.


class Note(NamedTuple):
    """The parsed content of a sidecar: a caption or metadata file that accompanies a sample."""

    caption: str | None = None
    metadata: str | None = None  # A JSON object, or "" if a JSON file only contains the caption.
    problem: str | None = None  # The reason why the file could not be used.
    # Several captions, as strings or as {text, weight}. If present, they replace `caption`.
    several: tuple[Any, ...] = ()
    texts: Sequence[Text] = ()  # The captions of all rows, if a table has several for the sample.
    undecided: str = ""  # The name of the file, if its lines may be one caption or several.

    @property
    def may_have_list(self) -> bool:
        """A cheap test that spares most samples the search for a list of captions."""
        return "[" in (self.metadata or "")


def caption_column(source: Source, names: Collection[str]) -> str | None:
    """Return which of the column ``names`` holds the caption, or None.

    A name that the recipe sets must match exactly. Otherwise, common names are tried in any case.
    """
    if source.caption_column != Source.caption_column:
        return source.caption_column if source.caption_column in names else None
    by_name = {name.lower(): name for name in names}  # LAION calls the column `TEXT`.
    return next((by_name[name] for name in CAPTION_COLUMNS if name in by_name), None)


def split_caption(
    name: str | None, values: Mapping[str, Any]
) -> tuple[str | None, Mapping[str, Any]]:
    """Split a row into its caption, which is in the column ``name``, and the remaining values.

    If the column holds a list, as in COCO and Flickr30k, its first text is the caption. A list of
    tags is joined with commas instead. In both cases, the list stays among the remaining values.

    Raises:
        ValueError: If the caption is not valid text.
    """
    caption = None if name is None else values[name]
    if isinstance(caption, list):
        texts = [text for text in map(_caption_text, caption) if _has_text(text)]
        if not texts:
            return None, values
        is_tag_list = re.search("tag|keyword|label", name or "", re.IGNORECASE)
        return sanitize_text(", ".join(texts) if is_tag_list else texts[0]), values

    if isinstance(caption, float) and math.isnan(caption):  # Missing texts are NaN in pandas.
        caption = None
    if not isinstance(caption, str | None):
        raise ValueError(f"`{name}` is {type(caption).__name__}, expected text")
    return sanitize_text(caption), {key: values[key] for key in values if key != name}


def _has_text(caption: str | None) -> bool:
    """Return whether a caption is neither blank nor one of the `MISSING_MARKS`."""
    text = (caption or "").strip()
    return bool(text) and text not in MISSING_MARKS


def clean_caption(text: str) -> str:
    """Replace the placeholders of other tools, and repair wrongly decoded UTF-8, as in "cafÃ©".

    One of the `MISSING_MARKS` gives "".
    """
    if text.strip() in MISSING_MARKS:
        return ""
    if not text.isascii():
        import ftfy  # Queries import this module without the extra `curate`.

        text = ftfy.fix_encoding(text)
    return replace_placeholders(text) if "<" in text else text


def clean_sample(source: Source, row: Row) -> Row:
    """Return a row of `samples` with a clean caption, and with a list if it has several."""
    given = row.get("caption")
    if not given or row.get("error"):
        return row
    row = row | {"caption": clean_caption(given) or None}
    note = Note(given, row.get("metadata"))
    if note.may_have_list and not row.get(SOURCE_TEXTS):
        texts = list_texts(source, source.caption_column, "given", [note])
        row[SOURCE_TEXTS] = texts if len(texts) > 1 else None

    error = None if row["caption"] else source.modality.empty_caption_error(source, row, given)
    if error:
        row["error"] = error
    fail_if_garbled(source, row)
    return row


def fail_if_garbled(source: Source, row: Row) -> None:
    """Fail a row of `samples`, in place, if its caption has lost characters."""
    caption = row["caption"] or ""
    # The texts of a reference are never trained on, but its media must be compared.
    if _LOST_CHARACTER in caption and not source.reference:
        message = f"{row['key']}: the text has lost characters (U+FFFD): correct {caption!r:.100}"
        row[SOURCE_TEXTS] = without_use(texts_of(row))
        row |= {"caption": None, "error": failure("index", "bad_text", message)}


def make_text(text: str, origin: str, weight: float = 1, metadata: str | None = None) -> Text:
    return {"text": text, "origin": origin, "weight": weight, "metadata": metadata}


def texts_of(sample: Row) -> list[Text]:
    """Return all given and joined captions of a row of `samples`."""
    caption = (sample.get("caption") or "").strip()
    return sample.get(SOURCE_TEXTS) or ([make_text(caption, "given")] if caption else [])


def without_use(texts: Iterable[Text]) -> list[Text]:
    """Return captions with the weight 0, so that only queries and takedowns see them."""
    return [text | {"weight": 0} for text in texts]


def select_captioned(notes: Iterable[Note]) -> list[Note]:
    """Return the rows of a sample that have a caption. Garbled ones come last."""
    captioned = [note for note in notes if clean_caption(note.caption or "").strip()]
    return sorted(captioned, key=lambda note: _LOST_CHARACTER in (note.caption or ""))


def list_texts(
    source: Source,
    column: str,
    origin: str,
    notes: Sequence[Note],
    own_fields: Collection[str] = (),
) -> list[Text]:
    """Return the distinct captions in the rows that describe one sample.

    A caption's weight comes from its field ``weight`` or from the row's list `WEIGHTS`, and is 1 by
    default. The weights of equal captions are added. A garbled caption has the weight 0, and so do
    the further captions of anything but an image.

    Args:
        source: The sample's source.
        column: The name of the caption column, if it is not a usual one.
        origin: Where the rows come from: "given" or "joined".
        notes: The rows. If the metadata of one has a caption list that starts with its caption, the
            whole list is used. The fields of the first row become the sample's.
        own_fields: The fields that the sample has without these rows.
    """
    texts: dict[str, Text] = {}
    first_fields = json.loads(notes[0].metadata or "{}")
    for number, note in enumerate(notes):
        values = json.loads(note.metadata or "{}") if number else first_fields
        # The nulls hide the first row's values, which do not describe this caption.
        fields = (dict.fromkeys(first_fields) | values).items()
        patch = {k: value for k, value in fields if value is not None or k not in own_fields}
        metadata = to_json(patch) if number else None
        items = _find_caption_list(column, note.caption, values)
        if items is None:
            items = [{"text": note.caption, "weight": values.get("weight")}]
        listed_weights = values.get(WEIGHTS)
        if not isinstance(listed_weights, list) or len(listed_weights) != len(items):
            listed_weights = [None] * len(items)

        for item, listed_weight in zip(items, listed_weights, strict=True):
            weight = item.get("weight") if isinstance(item, dict) else listed_weight
            weight = weight if isinstance(weight, int | float) and 0 <= weight < _MAX_WEIGHT else 1
            text = clean_caption(_caption_text(item)).replace("\0", "").strip()
            if text:
                entry = texts.setdefault(text, make_text(text, origin, 0, metadata))
                entry["weight"] += 0.0 if _LOST_CHARACTER in text else float(weight)

    listed = list(texts.values())
    return listed if source.modality.is_image else listed[:1] + without_use(listed[1:])


def _find_caption_list(
    column: str, caption: str | None, metadata: Mapping[str, Any]
) -> list[Any] | None:
    """Return the non-blank items of the metadata's caption list that starts with ``caption``."""
    caption_fields = {*CAPTION_COLUMNS, SEVERAL, column.lower()}
    for name, value in metadata.items():
        if name.lower() in caption_fields and isinstance(value, list):
            items = [item for item in value if _has_text(_caption_text(item))]
            if items and clean_caption(_caption_text(items[0])) == clean_caption(caption or ""):
                return items
    return None


def _caption_text(item: Any) -> str:
    """Return the text of a caption list's item, which is a string or a dict. Others give ""."""
    if isinstance(item, dict):
        item = next((item[name] for name in CAPTION_COLUMNS if name in item), None)
    return item if isinstance(item, str) else ""


def parse_json(text: str) -> Any:
    """Parse JSON. Raises ValueError if it is invalid or nested deeper than `MAX_DEPTH`."""
    # Counting brackets is cheap, and spares most texts the exact check.
    if text.count("[") + text.count("{") > MAX_DEPTH:
        changes = (_DEPTH_CHANGE.get(match[0], 0) for match in _STRING_OR_BRACKET.finditer(text))
        if max(itertools.accumulate(changes)) > MAX_DEPTH:
            raise ValueError("it is nested too deeply")
    return json.loads(text)


def sanitize_text(text: str | None) -> str | None:
    """Remove NUL characters from a text. Raises ValueError if it is invalid or too long."""
    if text is None:
        return None
    if len(text) > MAX_ROW_BYTES:
        raise ValueError(f"the text has {len(text):,} characters, the limit is {MAX_ROW_BYTES:,}")
    try:
        text.encode()
    except UnicodeEncodeError as error:
        if "\udc80" <= text[error.start] <= "\udcff":  # `decode_or_escape` has escaped this byte.
            raise ValueError(f"the text is not UTF-8: {ENCODING_ADVICE}") from None
        raise ValueError(f"the text contains half a surrogate pair: {text!a:.100}") from None
    return text.replace("\0", "")


def to_json(values: Mapping[str, Any]) -> str | None:
    """Serialise a sample's metadata as strictly valid JSON, or return None if it is empty.

    NaN and infinity become null, and unpaired surrogates become `?`. A field above
    `MAX_FIELD_BYTES` is only named in the field `OMITTED`, and whatever reads it refuses the row.

    Raises:
        ValueError: If the values are nested too deeply.
    """
    try:
        text = _dump(values)
        if len(text) > MAX_FIELD_BYTES:
            large = {name for name in values if _is_large(values[name])}
            kept = {name: value for name, value in values.items() if name not in large}
            text = _dump(kept | {OMITTED: sorted(large)}) if large else text
        if "\\ud" in text:
            # A round trip through UTF-8 replaces unpaired surrogates, and keeps valid pairs.
            text = json.dumps(json.loads(text), ensure_ascii=False)
            text = json.dumps(json.loads(text.encode(errors="replace")))
    except RecursionError:
        raise ValueError("the metadata is nested too deeply") from None
    return text if values else None


def _is_large(value: Any) -> bool:
    return len(value if isinstance(value, str) else _dump(value)) > MAX_FIELD_BYTES


def merge_fields(first: Mapping[str, Any], second: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of two JSON objects, of which the first wins, and all omitted names."""
    merged = {**second, **first}
    lists = [fields[OMITTED] for fields in (first, second) if isinstance(fields.get(OMITTED), list)]
    if lists:
        merged[OMITTED] = list(itertools.chain(*lists))
    return merged


def _dump(values: Any) -> str:
    """Serialise values as JSON with sorted keys, and with null for NaN and infinity."""
    try:
        return _ENCODER.encode(values)
    except ValueError:  # One NaN would make DuckDB reject the whole query.
        return _ENCODER.encode(_replace_non_finite(values))


def _replace_non_finite(value: Any) -> Any:
    """Return a nested value in which every NaN and infinity is replaced by None."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {key: _replace_non_finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_non_finite(item) for item in value]
    return value


def read_sidecar(source: Source, name: str, content: bytes | BaseException) -> Note:
    """Parse a sample's caption or metadata file. Errors are returned in `Note.problem`.

    Args:
        source: The sample's source.
        name: The file name. The extension ``.json`` selects JSON, and all others plain text.
        content: The file's bytes, or the exception from reading it.
    """
    try:
        if isinstance(content, BaseException):
            raise ValueError(f"cannot be read ({type(content).__name__})")
        if len(content) > MAX_ROW_BYTES:
            raise ValueError(f"has more than {MAX_ROW_BYTES:,} bytes")
        if content.startswith(LFS_POINTER):
            raise ValueError(LFS_PROBLEM)
        text = decode_text(content, source.encoding)
        if name.lower().endswith(".json"):
            return _parse_json_sidecar(source, text)
        return _parse_text_sidecar(source, name, text)
    except ValueError as error:
        # The image of a reference must be compared, even without its caption.
        return Note() if source.reference else Note(problem=f"{name}: {error}")


def _parse_text_sidecar(source: Source, name: str, text: str) -> Note:
    """Parse a text file as one or several captions. YOLO bounding boxes become metadata instead."""
    lines = text.strip().splitlines()
    if lines and all(_YOLO_BOX.fullmatch(line) for line in lines):
        return Note(metadata=to_json({"annotations": lines}))
    caption = sanitize_text(text.strip()) or None
    mode = source.caption_lines if source.modality.is_image else "together"
    tags = None if mode == "separate" else join_tags(caption or "")
    if tags:
        return Note(tags)
    is_undecided = mode == "auto" and may_be_several(caption or "")
    # The captions of a reference are only compared, so a fragment does no harm.
    if mode == "separate" or (is_undecided and source.reference):
        return Note(caption, several=split_lines(caption or ""))
    return Note(caption, undecided=name if is_undecided else "")


def _parse_json_sidecar(source: Source, text: str) -> Note:
    """Parse a JSON file with a caption, a list of captions or annotations, or a metadata object.

    Raises ValueError for any other content.
    """
    values = parse_json(text) if text.strip() else {}
    if isinstance(values, str):
        return Note(sanitize_text(values.strip()) or None)
    if isinstance(values, list) and values and isinstance(values[0], str):
        captions = [sanitize_text(_caption_text(item).strip()) or None for item in values]
        if source.modality.is_image and len(captions) > 1:
            return Note(captions[0], several=tuple(caption for caption in captions if caption))
        return Note(captions[0])

    if isinstance(values, list) and values and all(isinstance(item, dict) for item in values):
        values = {"annotations": values}  # These may be bounding boxes, for example.
    if not isinstance(values, dict):
        raise ValueError(f"contains {type(values).__name__}, expected an object with `caption`")
    if source.caption_column in source.expressions and source.caption_column not in values:
        _, nested = find_value(values, source.caption_column)
        values = values | {source.caption_column: nested}
    caption, metadata = split_caption(caption_column(source, values), values)
    return Note(caption, to_json(metadata) or "")


def combine(notes: Iterable[Note]) -> dict[str, Any]:
    """Merge a sample's parsed sidecar files (``notes``) into its captions and ``metadata``.

    If several sidecars have a caption or the same field, the first sidecar wins. A damaged sidecar
    gives the sample an ``error`` only if no other sidecar has a caption. Otherwise, the problem is
    stored in the metadata field ``sidecar_error``.
    """
    notes = list(notes)
    # `several` lists a sidecar's captions if it has more than one.
    captioned = next((note for note in notes if note.several or _has_text(note.caption)), Note())
    if captioned.undecided:
        message = (
            f"{captioned.undecided} has several lines: add `caption_lines: together` to the source "
            "if they are one caption, or `caption_lines: separate` if each is a caption"
        )
        return {"error": failure("index", UNDECIDED, message)}
    caption = next(filter(_has_text, captioned.several), None) or captioned.caption
    problem = next((note.problem for note in notes if note.problem), None)
    if problem and not caption:
        return {"error": failure("index", "bad_sidecar", problem)}

    json_objects = []
    if problem:
        json_objects.append(json.dumps({SIDECAR_ERROR: problem}))
    if captioned.several:
        json_objects.append(to_json({SEVERAL: captioned.several}) or "")
    json_objects += [note.metadata for note in notes if note.metadata]
    values = {"caption": caption, SOURCE_TEXTS: captioned.texts or None}
    if len(json_objects) < 2:
        return values | {"metadata": json_objects[0] if json_objects else None}

    merged: dict[str, Any] = {}
    for json_object in reversed(json_objects):
        merged = merge_fields(json.loads(json_object), merged)
    return values | {"metadata": to_json(merged)}
