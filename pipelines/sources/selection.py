"""Find the files of a source that its `path`, `exclude` and `split` select."""

import logging
import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import similar_path
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.compressed import ArchiveError
from nextscale.pipelines.sources.formats.file_types import TABLES, is_hidden, table_suffix
from nextscale.pipelines.sources.paths import Place, matcher
from nextscale.pipelines.sources.source import File, Source

logger = logging.getLogger(__name__)
warn_once = cache(logger.warning)  # each line once, because a run lists its sources several times

# The names of splits in Hugging Face's `datasets`: words in a path, or only whole folder names.
_SPLIT = "(?P<train>train(?:ing)?)|val(?:id|idation)?|dev|test(?:ing|mini)?|eval(?:uation)?"
_WORD = re.compile(rf"(?<![^-._ =\d])(?:{_SPLIT})(?![^-._ /\d])", re.IGNORECASE)
_FOLDER = re.compile(rf"^(?:{_SPLIT})[-_]?\d*(?:\.zip)?/", re.IGNORECASE)


class SourceFiles(NamedTuple):
    """The files of a source. Members of ZIP archives replace the archives."""

    files: list[File]  # that the source's paths select
    beside: list[File]  # other sidecars and archives in their folders, which samples may need


def select_files(source: Source) -> SourceFiles:
    """Return the files of a source, sorted by uri. Raises ConfigError if a path has none."""
    is_selected = _matcher(*source.places)
    selected: list[File] = []
    beside: list[File] = []
    zips: list[File] = []
    for file in _without_excluded(source, _find_files(source)):
        is_zip = file.uri.lower().endswith(".zip") and source.reads_zips
        if not is_selected(file.uri):
            beside += [] if _is_data(source, file.uri) else [file]
        else:
            (zips if is_zip else selected).append(file)
    for file in zips:
        try:
            members = (File(*member) for member in source.storage.members(file.uri))
            selected += _without_excluded(source, [m for m in members if not is_hidden(m.uri)])
            beside.append(file)
        except ArchiveError:
            selected.append(file)  # it becomes a failed row
    for place in source.places:
        if place.is_pattern and not any(map(_matcher(place), (file.uri for file in selected))):
            path = source.storage.path(place.name)
            raise ConfigError(f"source `{source.name}`: no file matches {path}: check `path`")
    return SourceFiles(_training_files(source, sorted(selected)), beside)


def is_in_source(source: Source) -> Callable[[str], bool]:
    """Return a test whether the paths of a source select a file (a full path)."""
    is_selected, root = _matcher(*source.places), f"{source.storage.root.rstrip('/')}/"
    workspace = f"{Storage(source.workspace or '/').root}/"

    def is_read(path: str) -> bool:
        if workspace.startswith(root) and path.startswith(workspace) and workspace != root:
            return False  # `_find_files` skips the workspace
        return path.startswith(root) and is_selected(path.removeprefix(root))

    return is_read


def _matcher(*places: Place) -> Callable[[str], bool]:
    patterns = (place.name for place in places if place.is_pattern)
    return matcher(patterns, (place.name for place in places if not place.is_pattern))


def _is_data(source: Source, uri: str) -> bool:
    """Return whether a file contains samples, as opposed to their captions or images."""
    if source.kind == "pairs":
        return source.pair_columns.is_table(uri)
    if source.kind == "folder":
        return table_suffix(uri) in ("", *source.modality.suffixes)
    return table_suffix(uri) in TABLES[source.kind]


def _find_files(source: Source) -> list[File]:
    """Return the files in the folders of all paths, without hidden ones and the workspace."""
    storage = source.storage
    storage.check()
    workspace = Storage(source.workspace or "/").root.removeprefix(f"{storage.root}/")
    if workspace == storage.root and not all(place.name for place in source.places):
        raise ConfigError(
            f"source `{source.name}`: {storage.root} is also the workspace: set `workspace` to "
            "another folder"
        )
    found: set[tuple[str, int, str]] = set()
    for folder, is_deep in {*_folders(source)}:
        found.update(storage.find(folder, is_deep))
    files = (File(*file) for file in sorted(found))
    return [f for f in files if not is_hidden(f.uri) and not f.uri.startswith(f"{workspace}/")]


def _folders(source: Source) -> Iterator[tuple[str, bool]]:
    """Yield the folders to search, and whether to search their subfolders."""
    for place in source.places:
        if not source.storage.exists(place.folder):
            path = source.storage.path(place.folder)
            raise ConfigError(
                f"source `{source.name}`: {path} does not exist: check `path`, which is relative "
                f"to the recipe{similar_path(path)}"
            )
        yield place.folder, source.names_images or not place.is_file


def _without_excluded(source: Source, files: list[File]) -> list[File]:
    """Apply `exclude`. A pattern without a slash applies at any depth, as in ``.gitignore``."""
    if not source.exclude:
        return files
    patterns = (p.removeprefix(f"{source.storage.root}/").rstrip("/") for p in source.exclude)
    is_excluded = matcher(p if "/" in p else f"**/{p}" for p in patterns)
    return [file for file in files if not is_excluded(file.uri)]


def _training_files(source: Source, files: list[File]) -> list[File]:
    """Return the files without those of other splits, if there is a training split."""
    if source.split == "all":
        return files
    pattern = _FOLDER if source.kind == "folder" else _WORD  # train.jpg may show a train
    named = {place.name for place in source.places}
    data = [f.uri for f in files if f.uri not in named and _is_data(source, f.uri)]
    splits = {uri: _split_of(uri, pattern) for uri in data}
    others = {uri for uri in data if splits[uri] == "other"}
    if not others or len(others) == len(data):
        return files
    place = (
        f"  source `{source.name}`: {len(others):,} files of other splits, such as {min(others)},"
    )
    if "train" not in splits.values():
        warn_once(
            f"{place} are read, because no file is called `train`: use `exclude` to skip them"
        )
        return files
    warn_once(f"{place} are not read: set `split: all` to read them")
    if source.kind == "folder":  # sidecars belong to the split, too
        return [file for file in files if _split_of(file.uri, pattern) != "other"]
    return [file for file in files if file.uri not in others]


def _split_of(uri: str, pattern: re.Pattern[str]) -> str | None:
    """Return train or other, by the last name in a path that has the words of only one of them."""
    for name in reversed(re.findall(r"[^/]+/?", uri)):
        found = {"train" if match["train"] else "other" for match in pattern.finditer(name)}
        if len(found) == 1:
            return found.pop()
    return None
