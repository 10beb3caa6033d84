"""Guess which fields of a table hold the media and their texts, and which tables belong to it."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

from nextscale.pipelines.edits.columns import PRESETS
from nextscale.pipelines.sources.annotations import part_of_path
from nextscale.pipelines.sources.fields import find_value
from nextscale.pipelines.sources.file_paths import clean_name
from nextscale.pipelines.sources.first_samples import first_samples
from nextscale.pipelines.sources.formats import tables
from nextscale.pipelines.sources.formats.file_types import split_name, table_kind
from nextscale.pipelines.sources.formats.metadata import caption_column
from nextscale.pipelines.sources.formats.parquet import BASE64
from nextscale.pipelines.sources.source import Modality, Source, all_modalities
from nextscale.pipelines.texts.messages import chat_columns
from nextscale.tools.init.layouts.media_folder import Located, locate_files
from nextscale.tools.init.layouts.names import (
    DERIVED_WORDS,
    FILE_WORDS,
    MEDIA_WORDS,
    NOT_TEXT_WORDS,
    TEXT_WORDS,
    base_name,
    edit_role,
    has_word,
    is_mask,
    is_sentence,
    order_edit,
    split_rank,
    words,
)
from nextscale.tools.init.layouts.survey import (
    Layout,
    Settings,
    Survey,
    TableHead,
    shard_pattern,
)

# The names of the columns with the start and the end of a clip. Panda-70M has both in one column.
SPAN_COLUMNS = (
    ("start", "end"),
    ("start_time", "end_time"),
    ("start_s", "end_s"),
    ("start_sec", "end_sec"),
    ("timestamp", "timestamp"),
    ("timestamps", "timestamps"),
)
# Usual names for the two sides of a chat, which the readers only know in some combinations.
PROMPT_COLUMNS = ("question", "query", "prompt", "instruction", "problem", "input", "q")
RESPONSE_COLUMNS = ("answer", "response", "output", "completion", "solution", "label", "a")
EMBEDDED_ROWS = 32  # Fewer rows are examined if they contain their images.


class Guess(NamedTuple):
    """A way to read one table."""

    table: TableHead
    layout: Layout
    num_found: int = 0  # The number of its media that exist as files or cells.
    has_texts: bool = True  # Whether it gives more than the files would without it.
    names: frozenset[str] = frozenset()  # The names of its images or videos.


def guess_table(survey: Survey, table: TableHead) -> Guess | None:
    """Return the settings for a table, or None if it does not seem to describe samples."""
    modality = survey.modality
    if survey.has_edits:
        return _guess_edits(survey, table)
    is_page = {"texts", "images"} <= set(table.names)  # Its images may be times in a video.
    guess = _guess_captioned(survey, table) if modality.has_captions and not is_page else None
    if (modality.is_streamed and not is_page) or (guess and guess.has_texts):
        return guess

    # Texts with images would be ignored or misread by the modality that the user has named. Such
    # samples name their images inside their own content, the column `bytes`.
    interleaved = [other for other in all_modalities() if other.image_names_in == "bytes"]
    interleaved.sort(key=lambda other: (other.name != modality.name, other.name))
    for other in interleaved:
        guess = _guess_interleaved(survey, table, other) or guess
        if guess and guess.has_texts:
            return guess
    has_images = modality.image_names_in is not None
    return guess if has_images else _guess_texts(survey, table)


def _container(table: TableHead) -> Settings:
    """Return the settings with which a source reads the rows of a table."""
    return {"kind": table_kind(table.uri)} | table.options


def _strings(table: TableHead, *fields: str) -> list[str]:
    """Return all values of some fields as strings."""
    return [str(value) for field in fields for value in table.fields.get(field, ())]


def file_fields(survey: Survey, table: TableHead) -> list[str]:
    """Return the fields that contain or name media files, starting with the likeliest."""
    evidence = dict.fromkeys(table.embedded, 4)
    for field in table.fields:
        values = _strings(table, field)
        local = [value for value in values if "://" not in value]
        exists = any(survey.find_media(value) for value in local)
        has_extension = any(split_name(clean_name(value))[1] in survey.suffixes for value in local)
        if (exists and has_extension) or BASE64.match(values[0]):
            evidence[field] = 4
        elif exists and has_word(field, FILE_WORDS) and not _is_row_id(table, field):
            evidence[field] = 3
        elif has_extension and not all(map(is_sentence, local)):
            evidence[field] = 2
        elif not local and has_word(field, FILE_WORDS):
            evidence[field] = 1
        elif field in ("videoID", "video_id") and survey.modality.is_streamed:
            evidence[field] = 2  # The id of a clip may extend the name of its video.

    def preference(field: str) -> tuple[int, ...]:
        depth = _strings(table, field)[0].count("/") if field in table.fields else 0
        is_derived = has_word(field, DERIVED_WORDS)
        return -is_derived, edit_role(field), has_word(field, MEDIA_WORDS), min(depth, 1)

    best = max(evidence.values(), default=0)
    strongest = [field for field in evidence if evidence[field] == best]
    # Among numbered files, every counter seems to name them.
    strongest = [field for field in strongest if not _is_counter(table, field)] or strongest
    return sorted(strongest, key=preference, reverse=True)


def _is_counter(table: TableHead, field: str) -> bool:
    """Return whether a field only numbers the rows, as the index of pandas does."""
    values = _strings(table, field)
    if not values or not all(map(str.isdecimal, values)) or has_word(field, MEDIA_WORDS):
        return False
    is_member_name = field == "key" and "records" in table.options  # It may have been shuffled.
    return is_member_name or all(int(b) == int(a) + 1 for a, b in pairwise(values))


def _find_rival(survey: Survey, table: TableHead, files: Sequence[str]) -> str | None:
    """Return a field whose ids would give the rows other files than those of the first field."""

    def list_files(field: str) -> list[list[str]]:
        return [survey.find_media(name) for name in _strings(table, field)]

    first, *others = files
    found = list_files(first)
    if any(split_name(name)[1] in survey.suffixes for name in _strings(table, first)):
        return None
    for other in others:
        is_weaker = has_word(first, MEDIA_WORDS) and not has_word(other, MEDIA_WORDS)
        rival = list_files(other)
        if not is_weaker and rival != found and sum(map(bool, rival)) >= sum(map(bool, found)):
            return other
    return None


def _is_row_id(table: TableHead, field: str) -> bool:
    """Return whether a field numbers annotations, whose images have an id in another field."""
    return field == "id" and any(name in table.names for name in ("image_id", "video_id"))


def text_field(survey: Survey, table: TableHead) -> str | None:
    """Return the field that most likely holds a caption or an instruction, or None."""
    is_edit = survey.has_edits
    # Beside a caption, an instruction is the prompt of the model that has written the caption.
    vocabulary = ("instruction", "edit", "prompt", *TEXT_WORDS) if is_edit else TEXT_WORDS
    usual = None if is_edit else caption_column(survey.source, table.fields)
    preferences = {}
    for field, values in table.fields.items():
        texts = [value for value in values if isinstance(value, str) and not _is_path(value)]
        is_chat = any(word.isdecimal() for word in field.split("."))
        if len(texts) <= len(values) / 2 or has_word(field, NOT_TEXT_WORDS):
            continue
        if is_chat and not (is_edit or survey.modality.is_streamed):
            continue  # A chat about images is a modality of its own.
        ranks = [rank for rank, word in enumerate(vocabulary) if word in words(field)]
        has_sentences = fmean(map(is_sentence, texts)) >= 0.5
        if (
            ranks
            or has_sentences
            or (field == "value" and not re.fullmatch(r"[\da-f.]+", texts[0]))
        ):
            # An instruction is the first message of a chat, and a caption is the first answer.
            is_wanted_message = (".0." if is_edit else ".1.") in field
            preferences[field] = (
                field == usual,
                -min(ranks, default=len(vocabulary)),
                has_sentences,
                is_wanted_message,
                field in vocabulary,
                fmean(map(len, texts)),
            )
    return max(preferences, key=lambda field: preferences[field], default=None)


def _is_path(text: str) -> bool:
    """Return whether a text is a path, a URL or an image in base64."""
    return bool(BASE64.match(text)) or (" " not in text and bool(split_name(text)[1]))


def _guess_captioned(survey: Survey, table: TableHead) -> Guess | None:
    """Guess the settings for a table with one image or video in each row."""
    files = file_fields(survey, table)
    if not files or _has_several_files(table, files[0]):
        return None
    field = files[0]
    if rival := _find_rival(survey, table, files):
        return _ask_for_field(survey, table, field, rival)
    located = _locate(survey, table, _strings(table, field))
    caption = text_field(survey, table)
    is_chat = chat_columns(survey.source, table.names) or "texts" in table.names
    if is_chat and not survey.modality.is_streamed and not has_word(caption or "", ["caption"]):
        caption = None
    spans = _span_settings(table) if survey.modality.is_streamed else {}
    if spans and not located.num_found:  # In Koala-36M, the clip a_3 is a span of the video a.
        videos = [re.sub(r"_\d+$", "", name) for name in _strings(table, field)]
        located = _locate(survey, table, videos)
    joined = [] if caption else list(_find_captions(survey, table))[:1]
    has_texts = bool(caption or spans or joined)

    texts = _caption_settings(survey, table, caption)

    settings = _container(table)
    if field != getattr(Source, survey.modality.file_option):
        settings[survey.modality.file_option] = field
    settings |= texts | spans | located.settings
    if joined:
        settings["annotations"] = joined

    if survey.has_own_media and located.num_found and not (spans or table.embedded):
        if (table.is_folder_metadata and not (located.settings or joined)) or table.is_own_listing:
            settings = {"kind": "folder"} | table.options | texts
        elif not joined:
            by_file = join_by_file(survey, table, survey.media)
            # As the source, a table with a row for each caption would repeat its images.
            is_whole = survey.modality.is_image and not survey.has_shards(table)
            if by_file and (located.is_scattered or table.is_partial):
                settings = {"kind": "folder", "annotations": [by_file]}
            elif by_file and "several_captions" in by_file and is_whole:
                settings = {"kind": "folder", "annotations": [by_file | {"subset": True}]}
    layout = Layout(survey.modality.name, settings)
    return Guess(table, layout, located.num_found, has_texts, frozenset(_strings(table, field)))


def _ask_for_field(survey: Survey, table: TableHead, field: str, rival: str) -> Guess:
    """Return a guess with an open line, because two fields pair the rows with different files."""
    located = _locate(survey, table, _strings(table, field))
    caption = text_field(survey, table)
    settings = _container(table) | _caption_settings(survey, table, caption) | located.settings
    note = f"in {table.uri}, both `{field}` and `{rival}` are names of files, but of different ones"
    line = f"{survey.modality.file_option}: {field}  # Or {rival}."
    layout = Layout(survey.modality.name, settings, [note], line)
    return Guess(table, layout, located.num_found, caption is not None)


def _has_several_files(table: TableHead, field: str) -> bool:
    """Return whether most rows have more than one file in a field."""
    return len(table.fields.get(field, ())) > 1.5 * len(table.records)


def _locate(survey: Survey, table: TableHead, names: Sequence[str]) -> Located:
    """Search for the files that a table names, unless it contains them."""
    if table.embedded or any(BASE64.match(name) for name in names):
        return Located({}, len(table.records))
    return locate_files(survey, table.uri, names)


def _caption_settings(survey: Survey, table: TableHead, caption: str | None) -> Settings:
    """Return the setting for a table's caption field, unless the readers find it by themselves."""
    is_default = caption is None or caption == caption_column(survey.source, table.names)
    return {} if is_default else {"caption_column": caption}


def _span_settings(table: TableHead) -> Settings:
    """Return the settings for the columns with the times of clips, if a table has them."""
    for start, end in SPAN_COLUMNS:
        # A single column only holds a span if it is a list. It may also be a date.
        is_span = start != end or str(table.records[0].values.get(start)).startswith(("[", "("))
        if start in table.names and end in table.names and is_span:
            return {"start_column": start, "end_column": end}
    return {}


def join_by_file(survey: Survey, table: TableHead, paths: Sequence[str]) -> Settings | None:
    """Return the `Annotations` for a table that names files, or None if no key fits ``paths``."""
    cells = {field: _strings(table, field) for field in file_fields(survey, table)}
    matches = {}
    for by in ("path", "member", "name", "stem"):
        counts = Counter(part_of_path(path, by) for path in paths)
        for field, names in cells.items():
            found = [counts[name] for name in set(map(clean_name, names)) if name in counts]
            # A name that two files have means neither of them.
            matches[field, by] = len(found) if max(found, default=0) == 1 else 0
    field, by = max(matches, key=lambda pair: matches[pair])
    if not matches[field, by]:
        return None
    settings = describe_join(survey, table, field, by)
    names = [clean_name(name) for name in cells[field]]
    if text_field(survey, table) and len(set(names)) < len(names):
        settings["several_captions"] = True
    return settings


def describe_join(survey: Survey, table: TableHead, column: str, by: str) -> Settings:
    """Return the `Annotations` that join a table by one of its columns."""
    # The rows for a part of a dataset may be in any shard of its table.
    path = shard_pattern(table.uri) if table.is_partial and survey.has_shards(table) else table.uri
    settings: Settings = {"path": path} | table.options | {"by": by, "column": column}
    return settings | _caption_settings(survey, table, text_field(survey, table))


def _find_captions(survey: Survey, table: TableHead) -> Iterator[Settings]:
    """Yield `Annotations` that give captions to a table without any, starting with the nearest."""

    def closeness(other: TableHead) -> tuple[int, ...]:
        is_same_split = split_rank(other.uri) == split_rank(table.uri)
        num_common_words = len(set(words(other.uri)) & set(words(table.uri)))
        is_named = has_word(base_name(other.uri), TEXT_WORDS)
        return other.uri == table.uri, is_same_split, is_named, num_common_words

    for other in sorted(survey.tables, key=closeness, reverse=True):
        caption = text_field(survey, other)
        if caption is None or other is table:
            continue
        settings = {"path": other.uri} | other.options | _caption_settings(survey, other, caption)
        for column in ("image_id", "img_id", "video_id"):
            id_column = column if column in table.names else "id"
            # The first rows of a large file need not have ids in common.
            has_common_ids = set(_strings(table, id_column)) & set(_strings(other, column))
            is_same_file = other.uri == table.uri and column in other.names
            if id_column in table.names and (has_common_ids or is_same_file):
                # Such a table exists to give an image any number of captions, as in COCO.
                key = {"by": "id", "column": column, "id_column": id_column}
                yield settings | key | {"several_captions": True}

        are_lists = table_kind(table.uri) == table_kind(other.uri) == "list"
        is_parallel = len(other.records) == len(table.records) or has_word(
            base_name(other.uri), TEXT_WORDS
        )
        if are_lists and is_parallel and other.names == ["caption"]:
            yield settings | {"by": "line"}


def _guess_edits(survey: Survey, table: TableHead) -> Guess | None:
    """Guess the settings for a table of edits. A published layout is preferred."""
    files = file_fields(survey, table)
    if not files:
        return None
    settings = _container(table)
    preset = next((name for name in PRESETS if _has_layout(table, name)), None)
    if preset:
        settings["format"] = preset
    else:
        is_list = len(files) == 1 and _has_several_files(table, files[0])
        images = files if is_list else order_edit(files)
        if images is None:
            return None
        instruction = text_field(survey, table) or ""
        if isinstance(find_value(table.records[0].values, instruction)[1], list):
            instruction = _select_instruction(table, instruction, images)
        settings["columns"] = {"images": images, "instruction": instruction}
        for field in filter(is_mask, files):
            settings["columns"]["mask"] = field

    located = _locate(survey, table, _strings(table, *files))
    if not knows_folders(survey, preset):
        settings |= located.settings
    return Guess(table, Layout(survey.modality.name, settings), located.num_found)


def _select_instruction(table: TableHead, field: str, images: Sequence[str]) -> str:
    """Return the expression for a list of instructions, which has either turns or wordings."""
    lists = [find_value(record.values, field)[1] or [] for record in table.records]
    files = [find_value(record.values, images[0])[1] or [] for record in table.records]
    is_nested = isinstance(next(iter(lists[0]), None), list)
    has_image_per_turn = all(
        len(texts) + 1 == len(names) for texts, names in zip(lists, files, strict=True)
    )
    index = "{previous}" if len(images) == 1 and (is_nested or has_image_per_turn) else "0"
    expression = field.replace("*", index) if "*" in field else f"{field}.{index}"
    return f"{expression}.0" if is_nested else expression


def knows_folders(survey: Survey, name: str | None) -> bool:
    """Return whether a dataset has the image folders or the list of tables of a `Preset`."""
    if name is None:
        return False
    preset = PRESETS[name]
    return any(map(survey.source.storage.exists, filter(None, (preset.table_list, *preset.roots))))


def _has_layout(table: TableHead, name: str) -> bool:
    """Return whether any of a table's first rows is a complete edit in the layout of a `Preset`."""
    preset = PRESETS[name]
    if preset.tables and not fnmatchcase(table.uri, preset.tables):
        return False
    if preset.group and preset.group not in table.names:
        return False
    for record in table.records:
        edit = next(preset.edits(dict.fromkeys(table.embedded, (True,)) | dict(record.values)))
        is_single_path = len(edit.images) == 1 and isinstance(edit.images[0], str)
        if all(edit.images) and edit.instruction and (preset.halves or not is_single_path):
            return True
    return False


def _guess_interleaved(survey: Survey, table: TableHead, modality: Modality) -> Guess | None:
    """Guess the settings for a table of conversations or web documents with images."""
    if table_kind(table.uri) not in modality.kinds:
        return None
    columns = [field for field in file_fields(survey, table) if field in table.names]
    # Our export of pages has `images` for trainers of chats, and `page_images` beside `texts`.
    own = ["page_images"] if modality.is_crawled and "page_images" in columns else []
    for column in dict.fromkeys([*own, Source.images_column, *columns]):
        settings = _container(table) | _chat_settings(survey, table)
        if column != Source.images_column:
            settings["images_column"] = column
        source = Layout(modality.name, settings).source(survey.path)
        names = _image_names(source, table)
        if names:
            located = _locate(survey, table, [name.partition("#t=")[0] for name in names])
            layout = Layout(modality.name, settings | located.settings)
            return Guess(table, layout, located.num_found)
    return None


def _chat_settings(survey: Survey, table: TableHead) -> Settings:
    """Return the settings for a chat in columns that the readers do not find by themselves."""
    is_known = chat_columns(survey.source, table.names) or Source.text_column in table.names
    if is_known or survey.modality.has_captions:
        return {}
    for name in table.names:
        if f"{name}.0.role" in table.fields or f"{name}.0.from" in table.fields:
            is_preference = name in ("chosen", "rejected")
            return {} if is_preference else {"messages_column": name}

    texts = {
        name.lower(): name for name, values in table.fields.items() if isinstance(values[0], str)
    }
    prompts = [texts[name] for name in PROMPT_COLUMNS if name in texts]
    responses = [texts[name] for name in RESPONSE_COLUMNS if name in texts]
    if not prompts or not responses:
        return {}
    return {"prompt_column": prompts[0], "response_column": responses[0]}


def _image_names(source: Source, table: TableHead) -> list[str]:
    """Return the names of the images in the first documents of a table, as a source reads them."""
    file = tables.find_file(source, table.uri)
    try:
        entries = tables.list_entries(source, [file] if file else [])
    except ValueError:
        return []
    rows = first_samples(source, entries, EMBEDDED_ROWS if table.embedded else len(table.records))
    return [name for name in source.modality.image_names(source, rows) if name]


def _guess_texts(survey: Survey, table: TableHead) -> Guess | None:
    """Guess the settings for a table of plain texts or chats."""
    settings = _container(table)
    if settings["kind"] == "list" or settings["kind"] not in survey.modality.kinds:
        return None  # A text file is one sample.
    chat = _chat_settings(survey, table)
    settings |= chat
    if not (chat or chat_columns(survey.source, table.names) or Source.text_column in table.names):
        texts = [name for name in table.names if any(map(is_sentence, _strings(table, name)))]
        if len(texts) != 1:
            return None
        settings["text_column"] = texts[0]
    return Guess(table, Layout(survey.modality.name, settings))
