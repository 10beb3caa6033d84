"""Find the files of a source that its `path`, `exclude` and `split` select."""

import logging
import posixpath
import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import suggest_similar_path
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.compressed import ArchiveError
from nextscale.pipelines.sources.formats.file_types import (
    is_hidden,
    is_table,
    table_kind,
    table_suffix,
)
from nextscale.pipelines.sources.formats.table_formats import current_files
from nextscale.pipelines.sources.paths import Place, matcher, names_in_range
from nextscale.pipelines.sources.records import File
from nextscale.pipelines.sources.source import Source

logger = logging.getLogger(__name__)
# A run lists its sources several times, but each warning should appear only once.
warn_once = cache(logger.warning)

# These are the split names of Hugging Face's `datasets`. `_SPLIT_WORD` finds them as words in a
# name, and `_SPLIT_FOLDER` only as whole folder names.
_SPLIT = "(?P<train>train(?:ing)?)|val(?:id|idation)?|dev|test(?:ing|mini)?|eval(?:uation)?"
_SPLIT_WORD = re.compile(rf"(?<![^-._ =\d])(?:{_SPLIT})(?![^-._ /\d])", re.IGNORECASE)
_SPLIT_FOLDER = re.compile(rf"^(?:{_SPLIT})[-_]?\d*(?:\.zip)?/", re.IGNORECASE)
OTHER_FOLDER = r"(^|/)(val|dev|test|eval)[^/]*/"  # A quick test, which passes too many paths.
_LIST_SUFFIXES = (".txt", ".lst")
_MAY_NAME_SPLIT = re.compile(rf"(?:{_SPLIT})[^/]*$", re.IGNORECASE).search  # This test is faster.


class UnclearSplitError(ConfigError):
    """Only a name suggests a split, and it may as well be a person or a subject."""


def ask_for_split(source: Source, path: str) -> UnclearSplitError:
    return UnclearSplitError(
        f"source `{source.name}`: {path} is named like a validation or test split, but nothing is "
        "called train: add `split: all` to read such files, or `split: train` to leave them out"
    )


class SourceFiles(NamedTuple):
    """The files of a source. Members of ZIP archives replace the archives."""

    files: list[File]  # The files that the source's paths select.
    beside: list[File]  # Other sidecars and archives in the same folders, which samples may need.
    split_lists: list[File]  # The text files whose names suggest that they list a split.
    other_splits: list[File]  # The selected files that are not in `files` because of `split`.


def select_files(source: Source) -> SourceFiles:
    """Return the files that a source selects, and the captions and archives ``beside`` them.

    The selected files are sorted by uri, and ZIP archives among them are replaced by their members.
    Raises ConfigError if a path does not exist, a pattern matches nothing, or a range has gaps.
    """
    is_selected = _matcher(*source.places)
    selected: list[File] = []
    beside: list[File] = []
    zips: list[File] = []
    files = _without_excluded(source, _find_files(source))
    for file in files:
        is_zip = file.uri.lower().endswith(".zip") and source.reads_zips
        if not is_selected(file.uri):
            # An unselected file may still contain the captions or images of selected samples.
            if not _contains_samples(source, file.uri):
                beside.append(file)
        elif is_zip:
            zips.append(file)
        else:
            selected.append(file)

    for file in zips:
        try:
            members = (File(*member) for member in source.storage.members(file.uri))
            visible_members = [member for member in members if not is_hidden(member.uri)]
            selected += _without_excluded(source, visible_members)
            beside.append(file)
        except ArchiveError:
            selected.append(file)  # Indexing turns it into a failed row.

    for place in source.places:
        matches_place = _matcher(place)
        if place.is_pattern and not any(matches_place(file.uri) for file in selected):
            path = source.storage.path(place.name)
            raise ConfigError(f"source `{source.name}`: no file matches {path}: check `path`")
        if place.is_pattern:
            _require_whole_range(source, place, files)
    lists = [file for file in selected + beside if file.uri.endswith(_LIST_SUFFIXES)]
    lists = [file for file in lists if _MAY_NAME_SPLIT(file.uri) and split_of_list(file.uri)]
    selected.sort()
    others = _find_other_splits(source, selected)
    return SourceFiles(
        [file for file in selected if file.uri not in others],
        beside,
        lists,
        [file for file in selected if file.uri in others],
    )


def _require_whole_range(source: Source, place: Place, files: list[File]) -> None:
    """Raise ConfigError if a range names files or folders that are neither listed nor excluded."""
    missing_names = set(names_in_range(place.name))
    num_named = len(missing_names)
    for file in files:
        path = file.uri
        while path and missing_names:
            missing_names.discard(path)
            path = path.rpartition("/")[0]

    missing = _without_excluded(source, [File(name, 0, "") for name in sorted(missing_names)])
    if missing:
        raise ConfigError(
            f"source `{source.name}`: `path` names {num_named:,} files, but lacks {len(missing):,} "
            f"of them, such as {source.storage.path(missing[0].uri)}: copy them, shorten the "
            "range, or add them to `exclude`"
        )


def is_in_source(source: Source) -> Callable[[str], bool]:
    """Build a function that tests whether the source's ``path`` covers a given absolute path."""
    is_selected = _matcher(*source.places)
    root = f"{source.storage.root.rstrip('/')}/"
    workspace = f"{Storage(source.workspace or '/').root}/"
    contains_workspace = workspace.startswith(root) and workspace != root

    def is_read(path: str) -> bool:
        """Return whether the source selects this path. A workspace inside it is never listed."""
        if contains_workspace and path.startswith(workspace):
            return False
        return path.startswith(root) and is_selected(path.removeprefix(root))

    return is_read


def _matcher(*places: Place) -> Callable[[str], bool]:
    """Build a function that tests whether any of the files, folders or patterns selects a path."""
    patterns = [place.name for place in places if place.is_pattern]
    names = [place.name for place in places if not place.is_pattern]
    return matcher(patterns, names)


def _contains_samples(source: Source, uri: str) -> bool:
    """Return whether a file contains samples, as opposed to their captions or images."""
    if source.kind == "folder":
        # A file without an extension ("") also counts as a sample.
        return table_suffix(uri) in ("", *source.modality.suffixes)
    return is_table(source, uri)


def _find_files(source: Source) -> list[File]:
    """List all files in the source's folders, except for hidden, outdated and workspace files."""
    storage = source.storage
    storage.check()
    # This path is relative if the workspace lies below the source, and absolute otherwise.
    workspace = Storage(source.workspace or "/").root.removeprefix(f"{storage.root}/")
    selects_root = any(not place.name for place in source.places)
    if workspace == storage.root and selects_root:
        raise ConfigError(
            f"source `{source.name}`: {storage.root} is also the workspace: set `workspace` to "
            "another folder"
        )

    listed: set[tuple[str, int, str]] = set()
    for folder, is_deep in set(_folders_to_search(source)):
        listed.update(storage.find(folder, is_deep=is_deep))
    files = [File(*file) for file in sorted(listed) if not file[0].startswith(f"{workspace}/")]
    return [file for file in current_files(storage, files) if not is_hidden(file.uri)]


def _folders_to_search(source: Source) -> Iterator[tuple[str, bool]]:
    """Yield the folders to search, and whether to search their subfolders."""
    for place in source.places:
        if not source.storage.exists(place.folder):
            path = source.storage.path(place.folder)
            hint = "" if "://" in path else ", which is relative to the recipe"
            raise ConfigError(
                f"source `{source.name}`: {path} does not exist: check `path`{hint}"
                f"{suggest_similar_path(path)}"
            )
        # Even a single table needs its subfolders if they may contain archives with its images.
        is_deep = source.names_images or not place.is_file
        yield place.folder, is_deep


def _without_excluded(source: Source, files: list[File]) -> list[File]:
    """Apply `exclude`. A pattern without a slash applies at any depth, as in ``.gitignore``."""
    if not source.exclude:
        return files
    patterns = []
    for pattern in source.exclude:
        relative = pattern.removeprefix(f"{source.storage.root}/").rstrip("/")
        patterns.append(relative if "/" in relative else f"**/{relative}")
    is_excluded = matcher(patterns)
    return [file for file in files if not is_excluded(file.uri)]


def _find_other_splits(source: Source, files: list[File]) -> set[str]:
    """Return the paths of the validation and test splits, unless the source has no others.

    Raises UnclearSplitError if the recipe must decide.
    """
    if not source.skips_other_splits:
        return set()

    # For media files, only folder names count, because train.jpg may simply show a train.
    pattern = _SPLIT_FOLDER if source.kind == "folder" else _SPLIT_WORD
    # A file that the source's `path` or `tables` names explicitly is not assigned to a split.
    explicit_uris = {place.name for place in source.places} | set(source.table_patterns)
    data_uris = [
        file.uri
        for file in files
        if file.uri not in explicit_uris and _contains_samples(source, file.uri)
    ]
    splits = {uri: _split_of(uri, pattern) for uri in data_uris}
    non_training_uris = {uri for uri in data_uris if splits[uri] == "other"}
    if not non_training_uris or len(non_training_uris) == len(data_uris):
        return set()

    is_folder = source.kind == "folder"
    names = {posixpath.dirname(uri) for uri in data_uris} if is_folder else set(data_uris)
    names |= {file.uri for file in files if table_kind(file.uri)}
    if source.split == "auto" and not any(split_of_table(name) == "train" for name in names):
        raise ask_for_split(source, min(non_training_uris))
    if is_folder:  # The sidecars in these folders are left out too.
        return {file.uri for file in files if _split_of(file.uri, pattern) == "other"}
    return non_training_uris


def split_of_table(uri: str) -> str | None:
    """Return "train" or "other" if a word in a table's path names a split, or else None."""
    return _split_of(uri, _SPLIT_WORD)


def split_of_sample(path: str) -> str | None:
    """Return "train" or "other" if a folder in the path of a media file names a split."""
    return _split_of(path, _SPLIT_FOLDER)


def split_of_list(uri: str) -> str | None:
    """Return "train" or "other" if a file's name suggests that it lists the samples of a split."""
    name = uri.rpartition("/")[2]
    return split_of_table(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name))  # Flickr8k has testImages.


def _split_of(uri: str, pattern: re.Pattern[str]) -> str | None:
    """Infer a file's split from its path: "train", "other" (validation or test), or None.

    The innermost file or folder name decides. Ambiguous names such as ``train_val`` are skipped.
    """
    for name in reversed(re.findall(r"[^/]+/?", uri)):
        splits = {"train" if match["train"] else "other" for match in pattern.finditer(name)}
        if len(splits) == 1:
            return splits.pop()
    return None
