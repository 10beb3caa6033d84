"""Guess how the files of a folder belong together, as media and captions or as edits."""

import posixpath
import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cache

from nextscale.pipelines.edits.parallel_folders import NUMBERED, name_in
from nextscale.pipelines.sources.formats.file_types import split_name
from nextscale.pipelines.sources.formats.folder import find_sidecars
from nextscale.pipelines.sources.formats.metadata import read_sidecar
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES
from nextscale.pipelines.sources.records import File
from nextscale.tools.init.layouts.from_tables import (
    file_fields,
    join_by_file,
    text_field,
)
from nextscale.tools.init.layouts.names import (
    DERIVED_WORDS,
    INPUT_WORDS,
    MEDIA_WORDS,
    OUTPUT_WORDS,
    TEXT_WORDS,
    edit_role,
    has_only_words,
    has_word,
    is_mask,
    is_sentence,
    order_edit,
    path_endings,
    split_rank,
)
from nextscale.tools.init.layouts.survey import Layout, Settings, Survey

MAX_FILES = 2_000  # This many text files are compared with the names of the media.
CHECKED_FILES = 10  # This many text files are searched for a sentence.
MAX_PATTERNS = 50  # The patterns with the most files are compared with each other.
_ROLE_WORD = "|".join(sorted({*INPUT_WORDS, *OUTPUT_WORDS, "mask", "edit"}))
_ROLE = rf"(?:{_ROLE_WORD})(?:[-_]?(?:image|img))?"
# These match a path without its extension, if the file's name has the role of an image in an edit.
_NAMED_FILES = [
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        rf"(?P<name>[^/]+)/{_ROLE}[-_]?\d?$",
        rf"(?P<name>[^/]+)[-_.]{_ROLE}[-_]?\d?$",
        rf"(?:^|/){_ROLE}[-_](?P<name>[^/]+)$",
    )
]


def guess_folder(survey: Survey) -> Layout:
    """Return the settings for a folder in which each file is a sample."""
    settings: Settings = {"kind": "folder"}
    if not survey.modality.has_captions:
        return Layout(survey.modality.name, settings)
    notes = []
    derived = _derived_folders(survey)
    if derived:
        settings["exclude"] = derived
        notes.append(f"{', '.join(derived)} repeats the names of other files, and is in `exclude`")

    if not any(find_sidecars(survey.sidecars, uri) for uri in survey.media):
        names = {name for uri in survey.media for name in path_endings(split_name(uri)[0])}
        # If each sample has a folder, its caption file may have a fixed name.
        folders = {posixpath.dirname(uri) for uri in survey.media}
        names |= folders if len(folders) == len(survey.media) > 1 else set()
        settings |= _find_caption_files(survey, names)
    for table in survey.tables:
        settings |= table.options if table.is_folder_metadata else {}
    settings |= _find_annotations(survey, survey.media)
    for joined in settings.get("annotations", ()):
        notes.append(f"{joined['path']} adds metadata, and captions for files that have none")
    return Layout(survey.modality.name, settings, notes)


def _derived_folders(survey: Survey) -> list[str]:
    """Return folders such as masks/, in which every file has the name of a file elsewhere."""
    has_only_namesakes: dict[str, bool] = {}
    for uris in survey.media_by_stem.values():
        folders = [posixpath.dirname(uri) for uri in uris]
        has_original = not all(map(_is_derived, folders))
        for folder in filter(_is_derived, folders):
            has_only_namesakes[folder] = has_original and has_only_namesakes.get(folder, True)
    return sorted(folder for folder, is_parallel in has_only_namesakes.items() if is_parallel)


@cache
def _is_derived(folder: str) -> bool:
    name = posixpath.basename(folder)
    return has_word(name, DERIVED_WORDS) and has_only_words(
        name, {*DERIVED_WORDS, *MEDIA_WORDS, "map"}
    )


def has_caption_files(survey: Survey) -> bool:
    """Return whether at least half of the media have a text file beside them, with words in it."""
    sidecars = [find_sidecars(survey.sidecars, uri) for uri in survey.media]
    texts = [files[-1] for files in sidecars if files and not files[-1].uri.endswith(".json")]
    is_usual = len(texts) >= len(survey.media) / 2
    return is_usual and any(_has_sentence(survey, file) for file in texts[:CHECKED_FILES])


def _find_caption_files(survey: Survey, names: Collection[str], folder: str = "") -> Settings:
    """Return ``caption_files`` for the text files whose paths contain the names of samples."""
    files_by_pattern: dict[str, list[File]] = defaultdict(list)
    stems = [stem for stem in survey.sidecars if stem.startswith(folder)]
    for stem in stems[:MAX_FILES]:
        borders = [match.start() for match in re.finditer(r"[-_./]", stem)]
        starts = [0] + [border + 1 for border in borders]
        spans = [(start, end) for start in starts for end in (*borders, len(stem)) if start < end]
        matches = [(start, end) for start, end in spans if stem[start:end] in names]
        if matches:
            start, end = max(matches, key=lambda span: span[1] - span[0])
            files_by_pattern[f"{stem[:start]}*{stem[end:]}"] += survey.sidecars[stem]

    for pattern, files in sorted(files_by_pattern.items(), key=lambda item: -len(item[1])):
        # Other parallel files contain boxes or camera poses.
        is_named = has_word(pattern, (*TEXT_WORDS, "instruction", "tag"))
        if is_named or _has_sentence(survey, files[0]):
            # Each subset may have such a folder, as in train/captions/ and test/captions/.
            ending = "/".join(pattern.split("/")[-2:])
            num_subsets = sum(other.endswith(f"/{ending}") for other in files_by_pattern)
            return {"caption_files": f"*/{ending}" if num_subsets > 1 else pattern}
    return {}


def _has_sentence(survey: Survey, file: File) -> bool:
    """Return whether a text or JSON file starts with a caption or instruction of several words."""
    content = survey.source.storage.read(file.uri, 0, min(file.size_bytes, MAX_ROW_BYTES))
    readers = (survey.source, replace(survey.source, caption_column="instruction"))
    captions = [read_sidecar(reader, file.uri, content).caption or "" for reader in readers]
    return any(is_sentence(caption) for caption in captions)


def _find_annotations(survey: Survey, paths: Sequence[str]) -> Settings:
    """Return ``annotations`` for the best table that names these files and has further columns."""
    tables = sorted(survey.tables, key=lambda table: text_field(survey, table) is None)
    for table in tables:
        is_implicit = (table.is_folder_metadata or table.is_own_listing) and not survey.has_edits
        is_useful = len(table.names) > 1 and not is_implicit and split_rank(table.label) >= 0
        joined = is_useful and file_fields(survey, table) and join_by_file(survey, table, paths)
        if joined:
            return {"annotations": [joined]}
    return {}


def guess_parallel_folders(survey: Survey) -> Layout | None:
    """Return the settings for edits whose files have a common name, or None."""
    names_by_pattern = file_patterns(survey)
    for pattern in sorted(names_by_pattern, key=split_rank, reverse=True):
        parallel = [
            other for other in names_by_pattern if _are_parallel(names_by_pattern, pattern, other)
        ]
        # Only the words in which the patterns differ are about their roles.
        common = posixpath.commonpath(
            [posixpath.dirname(other.partition("*")[0]) for other in parallel]
        )
        by_own_part = {other.removeprefix(f"{common}/"): other for other in parallel}
        order = order_edit(by_own_part)
        if order is None:
            continue

        images = [by_own_part[part] for part in order]
        masks = [by_own_part[part] for part in by_own_part if is_mask(part)]
        return _describe_edits(survey, names_by_pattern, common, images, masks)
    return _guess_numbered_sides(survey)


def _describe_edits(
    survey: Survey,
    names_by_pattern: dict[str, set[str]],
    common: str,
    images: list[str],
    masks: list[str],
) -> Layout:
    """Return the settings for the patterns of edits in the folder ``common``, with their texts."""
    names = names_by_pattern[images[-1]]
    stems = (image.replace("*", name) for image in images for name in names)
    outputs = [uri for uri in survey.media if name_in(images[-1], uri) in names]
    has_sidecars = any(stem in survey.sidecars for stem in stems)
    settings = (
        {}
        if has_sidecars
        else _find_caption_files(survey, names, common) or _find_annotations(survey, outputs)
    )

    # Other subsets may have the same structure, such as add/input/ and remove/input/.
    own_part = images[-1].removeprefix(f"{common}/")
    subsets = [other for other in names_by_pattern if other.endswith(f"/{own_part}")]
    is_subset = sum(split_rank(other) >= 0 for other in subsets) > 1
    if is_subset and common and "annotations" not in settings:
        images = [image.replace(common, "*", 1) for image in images]
        masks = [mask.replace(common, "*", 1) for mask in masks]
        settings = {name: files.replace(common, "*", 1) for name, files in settings.items()}
        held_out = [
            other.removesuffix(f"/{own_part}") for other in subsets if split_rank(other) < 0
        ]
        if held_out:
            settings["exclude"] = held_out

    columns: Settings = {"images": images}
    if masks:
        columns["mask"] = masks[0]
    if not has_sidecars and "caption_files" not in settings:
        columns["instruction"] = ""
    return Layout(survey.modality.name, {"kind": "folder", "columns": columns} | settings)


def _guess_numbered_sides(survey: Survey) -> Layout | None:
    """Recognise the layout of InstructPix2Pix, in which a_0.jpg is the input of a_1.jpg."""
    endings = {split_name(uri)[0][-2:] for uri in survey.media}
    if endings != {"_0", "_1"}:
        return None
    settings: Settings = {"columns": {"images": ["*_0", "*_1"], "instruction": ""}}
    if any(stem.endswith("/prompt") for stem in survey.sidecars):
        columns = {"images": ["*/*_0", "*/*_1"], "instruction": "edit"}
        settings = {"columns": columns, "caption_files": "*/prompt"}
    return Layout(survey.modality.name, {"kind": "folder"} | settings)


def file_patterns(survey: Survey) -> dict[str, set[str]]:
    """Group the images by patterns such as ``control/*``, and return the names in the largest."""
    names_by_pattern = defaultdict(set)
    for uri in survey.media:
        stem, _ = split_name(uri)
        start, end = _name_span(stem)
        names_by_pattern[f"{stem[:start]}*{stem[end:]}"].add(stem[start:end])
    largest = sorted(names_by_pattern.items(), key=lambda item: -len(item[1]))
    return dict(largest[:MAX_PATTERNS])


def _name_span(stem: str) -> tuple[int, int]:
    """Return where an image's path has the name that it shares with the rest of its edit."""
    for expression in _NAMED_FILES:
        match = expression.search(stem)
        if match:
            return match.span("name")
    # Below a folder such as input/, the subfolders are a part of the name.
    folders = list(re.finditer(r"[^/]*/", stem))
    with_role = [folder for folder in folders if edit_role(folder[0])]
    start = (with_role or folders)[-1].end() if folders else 0
    return start, len(stem)


def _are_parallel(names_by_pattern: dict[str, set[str]], pattern: str, other: str) -> bool:
    """Return whether two patterns are neighbours in one split, and have most names in common."""
    folders = [text.partition("*")[0].rpartition("/")[0] for text in (pattern, other)]
    parents = [posixpath.dirname(folder) for folder in folders]
    is_near = parents[0] == parents[1] or folders[0] == parents[1] or folders[1] == parents[0]
    is_same_split = (split_rank(pattern) < 0) == (split_rank(other) < 0)

    names = names_by_pattern[pattern]
    others = names_by_pattern[other]
    unnumbered = {match["name"] for match in map(NUMBERED.fullmatch, others) if match}
    num_common = len(names & (others | unnumbered))
    return is_near and is_same_split and num_common >= min(len(names), len(others)) / 2
