"""Recognise how the data under a path are stored, for ``nextscale init``."""

import posixpath
from collections import Counter
from contextlib import suppress
from dataclasses import replace

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.sources.formats import folder
from nextscale.pipelines.sources.formats.file_types import (
    describe_files,
    find_fix,
    split_name,
    table_kind,
)
from nextscale.pipelines.sources.table_options import SHARD
from nextscale.pipelines.texts.messages import chat_columns
from nextscale.tools.init.layouts.from_folders import (
    file_patterns,
    guess_folder,
    guess_parallel_folders,
    has_caption_files,
)
from nextscale.tools.init.layouts.from_tables import (
    Guess,
    describe_join,
    file_fields,
    guess_table,
    knows_folders,
)
from nextscale.tools.init.layouts.names import (
    DERIVED_WORDS,
    base_name,
    has_word,
    is_documentation,
    split_rank,
)
from nextscale.tools.init.layouts.open_choices import settle_choices
from nextscale.tools.init.layouts.proof import gives_texts
from nextscale.tools.init.layouts.survey import (
    MAX_SHARDS,
    Layout,
    Settings,
    Survey,
    shard_pattern,
)

MAX_SHOWN_FIELDS = 20


def detect_layout(survey: Survey) -> Layout:
    """Return the settings that most likely read a dataset as its owner does.

    A table that describes existing media wins, unless they have caption files. It may have another
    modality, such as conversations about images. Otherwise, the container with the most bytes wins.

    Raises:
        ConfigError: If the path does not contain suitable files.
    """
    layout = _guess_layout(survey)
    with suppress(ConfigError):  # The check of the whole recipe reports it.
        layout = layout if layout.open_line else settle_choices(layout, survey.path)
    for note, has_sentences in survey.unreadable.items():
        if (has_sentences or not survey.has_own_media) and not gives_texts(layout, survey.path):
            raise ConfigError(f"{survey.path}: {note}")
    return replace(layout, notes=[*layout.notes, *survey.unreadable])


def _guess_layout(survey: Survey) -> Layout:
    guesses = list(filter(None, (guess_table(survey, table) for table in survey.tables)))
    guesses.sort(key=_preference, reverse=True)
    if guesses and _outranks_files(survey, guesses[0]):
        return _select_tables(survey, guesses)

    if survey.has_edits:
        layout = guess_parallel_folders(survey) if survey.has_own_media else None
        if layout or guesses:
            return layout or _select_tables(survey, guesses)
        return _undecided(survey, _largest_kind(survey, guesses))

    kind = _largest_kind(survey, guesses)
    if kind == "webdataset":
        return _guess_tars(survey, guesses)
    if kind == "folder":
        return guess_folder(survey)
    guesses = [guess for guess in guesses if table_kind(guess.table.uri) == kind]
    return _select_tables(survey, guesses) if guesses else _undecided(survey, kind)


def _outranks_files(survey: Survey, guess: Guess) -> bool:
    """Return whether a table describes a dataset better than its files do by themselves."""
    if not (guess.num_found and guess.has_texts):
        return False
    if not survey.has_own_media or not survey.modality.has_captions:
        return True
    folders = {f"{posixpath.dirname(uri)}/" for uri in survey.media}
    if split_rank(guess.table.label) < 0 < max(map(split_rank, folders)):
        return False
    settings = guess.layout.settings
    only_has_captions = guess.names and "start_column" not in settings
    return settings["kind"] == "folder" or not (only_has_captions and has_caption_files(survey))


def _guess_tars(survey: Survey, guesses: list[Guess]) -> Layout:
    """Return the settings for tars. A table beside them is joined if they lack captions."""
    plain = Layout(survey.modality.name, {"kind": "webdataset"})
    uris = {file.uri for file in survey.files}
    layouts = [plain]
    for guess in guesses[:MAX_SHARDS]:
        fields = file_fields(survey, guess.table) if guess.has_texts else []
        stem, suffix = split_name(guess.table.uri)
        # The names in a tar are only known by reading it, so each key is tried.
        for by in ("member", "name", "path") if fields else ():
            joined = describe_join(survey, guess.table, fields[0], by)
            if f"{stem}.tar" in uris:
                joined["path"] = f"{SHARD}.{suffix}"
            layouts.append(replace(plain, settings=plain.settings | {"annotations": [joined]}))
    return next((layout for layout in layouts if gives_texts(layout, survey.path)), plain)


def _preference(guess: Guess) -> tuple[int, ...]:
    """Rank the ways to read a dataset. Higher is better."""
    table = guess.table
    joined = guess.layout.settings.get("annotations", ())
    is_self_contained = all(settings["path"] == table.uri for settings in joined)
    return (
        guess.num_found > 0,
        guess.has_texts,
        split_rank(table.label),
        not has_word(base_name(table.uri), DERIVED_WORDS),
        guess.num_found,
        bool(joined) and is_self_contained,
        len(table.records),
        -len(table.uri),
    )


def _largest_kind(survey: Survey, guesses: list[Guess]) -> str:
    """Return the kind of source whose files have the most bytes. Raises ConfigError without any."""
    modality = survey.modality
    sizes: Counter[str] = Counter()
    has_media_files = survey.has_own_media and modality.has_captions
    described = {
        guess.table.uri
        for guess in guesses
        if not (guess.names and guess.num_found and has_media_files)
    }
    for file in survey.files:
        kind = table_kind(file.uri)
        # Beside media files, a small table is a note, unless it names other media.
        is_doubtful = kind == "list" or (kind in ("jsonl", "csv") and has_media_files)
        is_doubtful |= is_documentation(file.uri) and has_media_files
        if kind and kind in modality.kinds and (file.uri in described or not is_doubtful):
            sizes[kind] += file.size_bytes + 1  # The extra byte lets empty files count.

    if "folder" in modality.kinds:
        source = survey.source if modality.is_image else replace(survey.source, media=modality.name)
        for entry in folder.list_entries(source, survey.files):
            if modality.has_captions or not is_documentation(entry.uri):
                sizes["folder"] += entry.size_bytes + 1
    if not sizes:
        files = survey.files
        raise ConfigError(
            f"{survey.path} does not contain any {modality.name} files of the kinds "
            f"{', '.join(modality.kinds)} ({len(files)} other files{describe_files(files)}): "
            f"{find_fix(modality, files)}"
        )
    return max(sizes, key=lambda kind: sizes[kind])


def _select_tables(survey: Survey, guesses: list[Guess]) -> Layout:
    """Return the first guess, extended to all tables that can be read with its settings."""
    best = guesses[0]
    settings = best.layout.settings
    if best.layout.open_line or knows_folders(survey, settings.get("format")):
        return best.layout

    fitting = [guess.table for guess in guesses if _is_alike(guess, best)]
    if chat_columns(survey.source, best.table.names) and not survey.modality.has_captions:
        # Chats without images have no guess, but belong to the same dataset.
        for table in survey.tables:
            is_chat = chat_columns(survey.source, table.names) and not file_fields(survey, table)
            is_same_container = (
                table_kind(table.uri) == settings["kind"] and table.options == best.table.options
            )
            if is_chat and is_same_container:
                fitting.append(table)

    if settings["kind"] != "folder":
        settings = _table_selection(survey, {table.uri for table in fitting}) | settings
    used = {table.label for table in fitting}
    unread = {guess.table.label for guess in guesses if guess.has_texts} - used
    joined = tuple(annotations["path"] for annotations in settings.get("annotations", ()))
    others = sorted(label for label in unread if not label.startswith(joined))
    return Layout(best.layout.media, settings, _describe_omissions(survey, best, others))


def _table_selection(survey: Survey, fitting: set[str]) -> Settings:
    """Return ``tables`` or ``exclude``, if files of another layout have the same kind."""
    kind = table_kind(min(fitting))
    uris = [file.uri for file in survey.files if table_kind(file.uri) == kind]
    examined = {table.uri for table in survey.tables} | survey.not_tables
    others = {uri for uri in uris if uri in examined or is_documentation(uri)} - fitting
    if not others:
        return {}

    # Only some tables were examined, so patterns must cover the other shards.
    mixed = set(map(shard_pattern, others)) & set(map(shard_pattern, fitting))
    num_shards = Counter(map(shard_pattern, uris))

    def patterns(chosen: set[str]) -> list[str]:
        sharded = {
            uri
            for uri in chosen
            if num_shards[shard_pattern(uri)] > 1 and shard_pattern(uri) not in mixed
        }
        return sorted({*map(shard_pattern, sharded), *(chosen - sharded)})

    # A name in `exclude` applies at any depth.
    has_own_names = others.isdisjoint(map(posixpath.basename, fitting))
    if len(others) < len(fitting) and has_own_names:
        return {"exclude": patterns(others)}
    if max(map(split_rank, fitting)) >= 0:
        fitting = {uri for uri in fitting if split_rank(uri) >= 0}
    return {"tables": patterns(fitting)}


def _describe_omissions(survey: Survey, best: Guess, unread: list[str]) -> list[str]:
    """Return notes on the tables and files that a guess leaves out, or that it should leave out."""
    notes = []
    if unread:
        names = ", ".join(unread[:MAX_SHOWN_FIELDS])
        notes.append(f"{best.table.label} is read, but not {names}: add a source if you need one")

    settings = best.layout.settings
    image_folder = settings.get("image_folder")
    outside = [uri for uri in survey.media if not uri.startswith(f"{image_folder}/")]
    if image_folder and outside:
        notes.append(f"{len(outside):,} files are not in `image_folder`, such as {outside[0]}")
    return notes


def _is_alike(guess: Guess, best: Guess) -> bool:
    """Return whether a table has further samples that the settings of the best table can read."""
    if "annotations" in best.layout.settings:  # Ids and lines only refer to one table.
        return guess is best
    # A table beside it with the same files may include other splits, or have worse captions.
    is_beside = posixpath.dirname(guess.table.uri) == posixpath.dirname(best.table.uri)
    is_shard = shard_pattern(guess.table.uri) == shard_pattern(best.table.uri)
    num_common = len(guess.names & best.names)
    if is_beside and not is_shard and num_common > min(len(guess.names), len(best.names)) / 2:
        return False
    return guess.layout == best.layout and guess.has_texts == best.has_texts


def _undecided(survey: Survey, kind: str) -> Layout:
    """Return a layout with a line that the user must complete, and a note with what was seen."""
    modality = survey.modality
    tables = [table for table in survey.tables if table_kind(table.uri) == kind]
    if kind == "folder":
        tables = [table for table in survey.tables if len(file_fields(survey, table)) > 1]
        if not tables:
            patterns = ", ".join(list(file_patterns(survey))[:MAX_SHOWN_FIELDS])
            note = (
                f"the inputs and outputs are unclear. The images are {patterns}. If each has its "
                "input beside its output, name one pattern, and add `halves: true` to `columns`"
            )
            return Layout(
                modality.name, {"kind": kind}, [note], "columns: {images: [INPUT/*, OUTPUT/*]}"
            )

    # Conversations and pages may have no image in their first rows.
    layout = Layout(modality.name, {"kind": kind})
    has_chats = any(chat_columns(survey.source, table.names) for table in tables)
    if not tables or (
        not modality.has_captions and (has_chats or gives_texts(layout, survey.path))
    ):
        return layout
    table = max(tables, key=lambda table: len(file_fields(survey, table)))
    seen = [f"{name} (files)" for name in table.embedded]
    seen += [f"{name} ({values[0]!r:.40})" for name, values in table.fields.items()]
    note = f"{table.uri} has the fields {', '.join(seen[:MAX_SHOWN_FIELDS])}"
    settings = {"kind": table_kind(table.uri)} | table.options
    return Layout(modality.name, settings, [note], modality.columns_line)
