"""Read the first samples with guessed settings, and show the user what they contain."""

import itertools
import json
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.operators.text.text_probe import TextError, parse
from nextscale.operators.web import web_page
from nextscale.operators.web.download_images import is_url
from nextscale.pipelines.edits.layout import edit_columns
from nextscale.pipelines.sources.annotations import sample_key
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.fields import root_columns
from nextscale.pipelines.sources.first_samples import samples_to_check
from nextscale.pipelines.sources.formats.metadata import SEVERAL, caption_column, texts_of
from nextscale.pipelines.sources.join import annotate, list_joins
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.media_files import path_of
from nextscale.pipelines.sources.named_images import read_page_images
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.records import Row
from nextscale.pipelines.sources.samples import BARE_SAMPLES
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.web.page_images import wanted_names
from nextscale.tools.init.layouts.survey import Layout

READ_SAMPLES = 32
MAX_IMAGES = 3  # This many images of a conversation or page are read.
MAX_TOKENS = 5
MAX_COLUMNS = 20
# This matches what may be an unknown placeholder, such as <|photo|> or <IMG_SLOT>.
_TOKEN = re.compile(r"<\|\w+\|>|[<\[]\w*(?:image|img|video)\w*[>\]]", re.IGNORECASE)
MAX_CHARS = 200  # An example's text is shortened to this length.


def gives_texts(layout: Layout, path: str) -> bool:
    """Return whether a layout gives a text to any of the first samples."""
    with suppress(ConfigError):
        return any(row["text"] for row in read_first_samples(layout.source(path)))
    return False


def read_first_samples(source: Source) -> list[Row]:
    """Return the first samples, with the ``names`` of their media, their ``text`` and ``fields``.

    The fields are those of the metadata, and ``sample`` is the whole row. Media at URLs and in
    archives count as readable, because only a run can fetch them. Raises ConfigError if the source
    cannot be listed.
    """
    entries = list_source(source)
    _, archives = split_archives(source, entries)
    samples = list(itertools.islice(samples_to_check(source, entries), READ_SAMPLES))
    samples = annotate(source, entries, samples)
    source.modality.locate_files(source.storage, source, None, samples)

    rows = []
    for sample in samples:
        [row] = read_media(source, pa.Table.from_pylist([sample], BARE_SAMPLES)).to_pylist()
        described = _describe(source, row)
        needs_run = archives or (
            source.modality.image_names_in and any(map(is_url, described["names"]))
        )
        if needs_run and described["names"] and not sample.get("error"):
            described["error"] = None
        fields = list(json.loads(row["metadata"] or "{}"))
        rows.append(described | {"fields": fields, "sample": sample})
    return rows


def _describe(source: Source, row: Row) -> Row:
    """Return the ``names`` of a loaded sample's media, its ``text`` and its ``error``."""
    error = row["error"]
    if source.modality.has_captions:
        files = row["files"] or [{"uri": row["uri"], "column": None}]
        if row["files"] and edit_columns(source).mask:
            files = files[:-1]
        names = [file["column"] or file["uri"] for file in files]
        captions = [text for text in texts_of(row) if text["weight"]]
        is_member = source.kind == "webdataset"
        return {
            "names": [row["key"]] if is_member else names,
            "text": " | ".join(caption["text"] for caption in captions),
            "error": error,
        }

    names = []
    parts: Sequence[Any] = ()
    try:
        if not error and source.names_images:
            parts = web_page.parse(row["bytes"])
            wanted = wanted_names(row["bytes"], MAX_IMAGES)
            names = [name for _, name in wanted]
            [images] = read_page_images(
                source, pa.table({"uri": [row["uri"]]}), [wanted]
            ).to_pylist()
            error = next((image["error"] for image in images if image["error"]), None)
        elif not error:
            parts = parse(row["bytes"])
    except TextError as problem:
        error = {"message": str(problem)}
    texts = [f"{part.role}: {part.text}" if part.role else part.text for part in parts if part.text]
    return {
        "names": names,
        "text": " ".join(text[: MAX_CHARS // 2] for text in texts),
        "error": error,
    }


def prove(source: Source) -> list[str]:
    """Return notes with one example, and with a warning if samples fail. Raises ConfigError."""
    try:
        rows = read_first_samples(source)
    except ConfigError as error:
        list_source(source)  # The caller reports such a mistake, but does not run the joins.
        return [f"warning: {error}"]
    readable = [row for row in rows if row["error"] is None]
    errors = [row["error"]["message"] for row in rows if row["error"]]
    notes = []
    if readable:
        notes += _show_example(source, readable)
        notes += _show_joins(source, readable)
        notes += _list_unused_columns(source, readable)
    tokens = {token for row in readable for token in _TOKEN.findall(row["text"] or "")}
    if tokens and source.modality.example:
        names = sorted(tokens)[:MAX_TOKENS]
        notes.append(f"warning: the texts contain {', '.join(names)}, which a model would learn")
    if errors:
        count = f"{len(errors)} of the first {len(rows)} samples"
        notes.append(f"warning: {count} cannot be read: {errors[0][:300]}")
    if errors and not readable:
        notes += _suggest_project_folder(source, rows)
    if source.image_folder.startswith("../"):
        notes.append(
            f"the files are outside of `path`, so `image_folder` allows {source.image_folder}"
        )
    return notes


def _show_example(source: Source, rows: list[Row]) -> list[str]:
    """Return a note with the files and the text of one readable sample."""
    example = max(rows, key=lambda row: (bool(row["text"]), bool(row["names"])))
    names = [name.partition(";base64")[0][:MAX_CHARS] for name in example["names"]]
    files = ", ".join(names)
    if source.modality.example == "edit" and len(names) > 1:
        files = f"{', '.join(names[:-1])} -> {names[-1]}"
    text = " ".join((example["text"] or "").split())
    if len(text) > MAX_CHARS:
        text = f"{text[:MAX_CHARS]}…"

    notes = [" ".join(filter(None, ("example:", files, repr(text) if text else "(no text)")))]
    if source.modality.example == "edit" and not text:
        notes.append(
            "warning: the edits have no instructions: set `caption_files` or "
            "`columns.instruction`, or let a `judge` write them (docs/guides/edits.md)"
        )
    return notes


def _show_joins(source: Source, rows: list[Row]) -> list[str]:
    """Return a note for each of the ``annotations``, with a row that belongs to a sample."""
    if not source.annotations:
        return []
    samples = pa.Table.from_pylist([row["sample"] for row in rows], BARE_SAMPLES)
    notes = []
    for join in list_joins(source, list_source(source)):
        matches = join.match_in_memory([samples]).sort_by("row")
        if not len(matches):
            notes.append(f"warning: {join.settings.path} has no row for the first samples")
            continue
        [match] = matches[:1].to_pylist()
        sample = rows[match["row"]]["sample"]
        key = sample_key(source, join.settings, sample)
        place = f"{join.tables[match['file']].uri} row {match['line']:,}"
        values = match["caption"] or match["metadata"] or ""
        notes.append(
            f"joined: {place} belongs to {sample['key']} by its {join.settings.by} {key!r}: "
            f"{values[:MAX_CHARS]!r}"
        )
        if join.settings.several_captions:
            notes.append("further rows with the same key become further captions of that sample")
    return notes


def _list_unused_columns(source: Source, rows: list[Row]) -> list[str]:
    """Return a note with the columns that change no sample, such as a range of frames."""
    settings = [getattr(source, option) for option in vars(Source) if option.endswith("_column")]
    used = {name for setting in settings for name in root_columns(setting)} | {SEVERAL}
    names = dict.fromkeys(name for row in rows for name in row["fields"])
    used.add(caption_column(source, names) or "")  # A list of captions stays in the metadata.
    unused = [f"`{name:.40}`" for name in names if name not in used]
    if not unused:
        return []
    more = f" and {len(unused) - MAX_COLUMNS} more" if len(unused) > MAX_COLUMNS else ""
    listed = ", ".join(unused[:MAX_COLUMNS])
    return [f"no setting uses these columns, so they become `metadata`: {listed}{more}"]


def _suggest_project_folder(source: Source, rows: list[Row]) -> list[str]:
    """Return a note if missing files exist above the source. Only the user may allow that."""
    names = [name for row in rows for name in row["names"] if path_of(source.storage, name)]
    for folder in ("..", "../..", "../../..") if source.storage.is_local else ():
        if any(source.storage.is_file(f"{folder}/{name}") for name in names):
            return [f"the paths start outside of `path`: to allow it, add `image_folder: {folder}`"]
    return []
