"""The caption and the metadata of a sample: values of a table's row, or of the files beside it."""

import itertools
import json
import math
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from nextscale.pipelines.sources.formats.caption_lines import split_lines
from nextscale.pipelines.sources.source import Source, failure

# What datasets on the Hugging Face Hub call the column, in order of preference.
CAPTION_COLUMNS = ("caption", "text", "txt", "prompt")
SEVERAL = "captions"  # the field of the metadata with the captions of several lines or rows
WEIGHTS = "caption_weights"  # the field with a number for each caption of a list
# In order of preference. Trainers of kohya-ss/sd-scripts read `.caption` by default.
SIDECARS = ("json", "txt", "caption", "text")
MAX_SIDECAR_BYTES = 16 << 20
MAX_METADATA_BYTES = 64 << 10  # of a sample; masks of segments would need gigabytes per tar
MAX_DEPTH = 100  # of JSON. Python's own limit depends on the caller, and others parse it later.

_YOLO_BOX = re.compile(r"\d+( [\d.]+){4,}")  # a class and coordinates, which are not a caption
UTF16_MARKS = (b"\xff\xfe", b"\xfe\xff")
_TOKEN = re.compile(r'"(?:\\.|[^"\\])*+(?:"|\Z)|[][{}]', re.DOTALL)  # brackets, also in texts
_STEPS = {"[": 1, "{": 1, "]": -1, "}": -1}


class Note(NamedTuple):
    """What a sidecar file contributes to its sample."""

    caption: str | None = None
    metadata: str | None = None  # JSON, or "" for a JSON file that only contains the caption
    problem: str | None = None  # why the file was ignored
    several: tuple[Any, ...] = ()  # texts, or objects with text and weight; they replace `caption`


def caption_column(source: Source, names: Collection[str]) -> str | None:
    """Return the name of the caption among these columns or fields, or None."""
    if source.caption_column != Source.caption_column:
        return source.caption_column if source.caption_column in names else None
    by_name = {name.lower(): name for name in names}  # LAION has `TEXT`
    return next((by_name[name] for name in CAPTION_COLUMNS if name in by_name), None)


def split_caption(
    name: str | None, values: Mapping[str, Any]
) -> tuple[str | None, Mapping[str, Any]]:
    """Return the caption, which is called ``name``, and all other values.

    Of a list, the caption is the first text, or all tags. Raises ValueError if it is not text.
    """
    caption = None if name is None else values[name]
    if isinstance(caption, list):  # as in COCO and Flickr30k; the list remains in the metadata
        texts = [text for text in map(_text_of, caption) if text.strip()]
        count = len(texts) if re.search("tag|keyword|label", name or "", re.IGNORECASE) else 1
        return check_text(", ".join(texts[:count]) or None), values
    if isinstance(caption, float) and math.isnan(caption):  # pandas writes missing texts as NaN
        caption = None
    if not isinstance(caption, str | None):
        raise ValueError(f"`{name}` is {type(caption).__name__}, expected text")
    return check_text(caption), {key: values[key] for key in values if key != name}


def given_choices(
    source: Source, rows: Iterable[tuple[str | None, str | None]]
) -> list[dict[str, Any]]:
    """Return text and weight of the different captions of an image, given its rows.

    A row is a caption with its metadata, which may contain the list that the caption is the first
    of. Rows and items have the weight 1 unless they have a number ``weight``, or the row has a
    list `WEIGHTS`. 0 leaves them out.
    """
    names = {*CAPTION_COLUMNS, SEVERAL, source.caption_column.lower()}
    weights: dict[str, float] = {}
    for caption, metadata in rows:
        values = json.loads(metadata or "{}")
        lists = (v for k, v in values.items() if k.lower() in names and isinstance(v, list))
        with_texts = ([item for item in items if _text_of(item).strip()] for items in lists)
        single = [{"text": caption, "weight": values.get("weight")}]
        items = next((i for i in with_texts if i and _text_of(i[0]) == caption), single)
        listed = values.get(WEIGHTS)
        listed = listed if isinstance(listed, list) and len(listed) == len(items) else None
        for item, other in zip(items, listed or [None] * len(items), strict=True):
            weight = item.get("weight") if isinstance(item, dict) else other
            weight = weight if isinstance(weight, int | float) and 0 <= weight < 1e30 else 1
            if weight and (text := _text_of(item).replace("\0", "").strip()):
                weights[text] = weights.get(text, 0) + weight
    return [{"text": text, "weight": weight} for text, weight in weights.items()]


def _text_of(item: Any) -> str:
    """Return the text of an item in a list of captions, or ""."""
    if isinstance(item, dict):
        item = next((item[name] for name in CAPTION_COLUMNS if name in item), None)
    return item if isinstance(item, str) else ""


def parse_json(text: str) -> Any:
    """Return a JSON value. Raises ValueError, also if it is nested too deeply."""
    if text.count("[") + text.count("{") > MAX_DEPTH:
        steps = (_STEPS.get(match[0], 0) for match in _TOKEN.finditer(text))
        if max(itertools.accumulate(steps)) > MAX_DEPTH:
            raise ValueError("it is nested too deeply")
    return json.loads(text)


def check_text(text: str | None) -> str | None:
    """Return the text without NUL characters. Raises ValueError for half an emoji."""
    try:
        (text or "").encode()
    except UnicodeEncodeError:
        raise ValueError(f"the text contains half a surrogate pair: {text!a:.100}") from None
    return text and text.replace("\0", "")


def to_json(values: Mapping[str, Any]) -> str | None:
    """Return values as standard JSON, or None without values.

    NaN and infinity are null, half an emoji is `?`, and ``omitted`` names too large fields. Raises
    ValueError.
    """
    try:
        text = _dump(values)
        if len(text) > MAX_METADATA_BYTES:
            share = MAX_METADATA_BYTES // len(values)
            omitted = [name for name in values if len(_dump(values[name])) > share]
            kept = {name: values[name] for name in values if name not in omitted}
            text = _dump(kept | {"omitted": sorted(omitted)})
        if "\\ud" in text:
            text = json.dumps(json.loads(text), ensure_ascii=False)
            text = json.dumps(json.loads(text.encode(errors="replace")))
    except RecursionError:
        raise ValueError("the metadata is nested too deeply") from None
    return text if values else None


def _dump(values: Any) -> str:
    try:
        return json.dumps(values, sort_keys=True, default=str, allow_nan=False)
    except ValueError:  # DuckDB rejects NaN, and with it the whole query
        return json.dumps(_finite(values), sort_keys=True, default=str)


def _finite(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {key: _finite(item) for key, item in value.items()}
    return [_finite(item) for item in value] if isinstance(value, list | tuple) else value


def read_sidecar(source: Source, name: str, content: bytes | BaseException) -> Note:
    """Return what a ``.json``, ``.txt`` or ``.caption`` file contains, or its problem."""
    try:
        if isinstance(content, BaseException):
            raise ValueError(f"cannot be read ({type(content).__name__})")
        if len(content) > MAX_SIDECAR_BYTES:
            raise ValueError(f"has more than {MAX_SIDECAR_BYTES:,} bytes")
        # Windows writes UTF-16.
        text = content.decode("utf-16" if content.startswith(UTF16_MARKS) else "utf-8-sig")
        if not name.lower().endswith(".json"):
            lines = text.strip().splitlines()
            if lines and all(map(_YOLO_BOX.fullmatch, lines)):
                return Note(metadata=to_json({"annotations": lines}))
            caption = check_text(text.strip()) or None
            mode = source.caption_lines if source.modality.is_image else "together"
            return Note(caption, several=split_lines(caption or "", mode))
        values = parse_json(text) if text.strip() else {}
        if isinstance(values, list) and values and isinstance(values[0], str):
            texts = [check_text(_text_of(item).strip()) or None for item in values]
            is_several = source.modality.is_image and len(texts) > 1
            return Note(texts[0], several=tuple(filter(None, texts)) if is_several else ())
        if isinstance(values, str):
            return Note(check_text(values.strip()) or None)
        if isinstance(values, list) and values and all(isinstance(v, dict) for v in values):
            values = {"annotations": values}  # such as boxes
        if not isinstance(values, dict):
            raise ValueError(f"contains {type(values).__name__}, expected an object with `caption`")
        caption, others = split_caption(caption_column(source, values), values)
        return Note(caption, to_json(others) or "")
    except ValueError as error:
        return Note(problem=f"{name}: {error}")


def combine(notes: Iterable[Note]) -> dict[str, Any]:
    """Return the columns of a sample from its sidecars, in order of preference.

    A damaged sidecar only fails the sample if no other one has a caption. Otherwise, the problem is
    the field ``sidecar_error`` of the metadata.
    """
    notes = list(notes)
    best = next((note for note in notes if note.several or (note.caption or "").strip()), Note())
    caption = _text_of(best.several[0]) if best.several else best.caption
    problem = next((note.problem for note in notes if note.problem), None)
    if problem and not caption:
        return {"error": failure("index", "bad_sidecar", problem)}
    texts = [note.metadata for note in notes if note.metadata]
    if best.several:
        texts.insert(0, to_json({SEVERAL: best.several}) or "")
    if problem:
        texts.insert(0, json.dumps({"sidecar_error": problem}))
    if len(texts) < 2:
        return {"caption": caption, "metadata": texts[0] if texts else None}
    merged: dict[str, Any] = {}
    for text in reversed(texts):
        merged |= json.loads(text)
    return {"caption": caption, "metadata": to_json(merged)}
