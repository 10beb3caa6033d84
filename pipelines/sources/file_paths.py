"""Resolve the paths that tables give for their files, in the same way for all modalities.

Nothing here grants access. `media_files.outside_error` checks each resolved path before it is read.
"""

import posixpath
import re
from collections import Counter
from typing import Any

from nextscale.pipelines.sources.media_files import find_spelling, find_video, path_of
from nextscale.pipelines.sources.source import Source

MAX_SEARCHES = 1_000  # In an object store, each search for a missing file costs requests.
_CAPTION_NUMBER = re.compile(r"(\.\w{3,4})#\d+$")  # Flickr8k names its rows a.jpg#0, a.jpg#1, ….


def file_name(cell: Any) -> Any:
    """Return the name in {path}, a numeric id or a list of one file. Other cells are unchanged."""
    if isinstance(cell, list) and len(cell) == 1:
        cell = cell[0]
    if isinstance(cell, dict):
        cell = cell.get("path")
    return str(cell) if type(cell) is int else cell


def clean_name(name: str) -> str:
    """Return a table's path with forward slashes, and without ``./`` or a caption's number."""
    if "://" in name:
        return name
    name = name.replace("\\", "/").removeprefix("./")
    return _CAPTION_NUMBER.sub(r"\1", name) if "#" in name else name


def without_prefix(source: Source, name: str) -> str:
    """Return `clean_name` of a table's path, without the source's ``remove_prefix``."""
    name = clean_name(name)
    prefix = clean_name(source.remove_prefix)
    if prefix and name.startswith(prefix):
        return name.removeprefix(prefix).lstrip("/")
    return name


def candidate_paths(source: Source, table_folder: str, name: str) -> list[str]:
    """Return the paths that a name in a table may mean, in order. The last one is the default.

    All relative names of a table have the same number of candidates.
    """
    name = without_prefix(source, name) + source.add_suffix
    if "://" in name or name.startswith("/"):
        return [name]

    if source.image_folder:
        folders = [source.image_folder.removeprefix(f"{source.storage.root}/")]
    else:
        roots = source.file_layout.roots
        folders = [*filter(None, (table_folder, *roots)), ""]
    return [_join(folder, name) for folder in folders]


def path_key(source: Source, path: str) -> str:
    """Return the key of a file, given its resolved path.

    Of an absolute ``image_folder``, only the last name is kept, so that moving it changes no ids.
    """
    folder = source.image_folder.rstrip("/")
    is_absolute = folder.startswith("/") or "://" in folder
    if is_absolute and path.startswith(f"{folder}/"):
        return posixpath.basename(folder) + path.removeprefix(folder)
    return path


def _join(folder: str, name: str) -> str:
    """Append a relative path to a folder or URL."""
    path = posixpath.join(folder, name)
    return posixpath.normpath(path) if folder and "://" not in folder else path


class FileFinder:
    """Chooses among `candidate_paths`. A table's first existing file decides for the others."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.choice_by_table: dict[str, int] = {}
        self.num_searches: Counter[str] = Counter()

    def find(self, table: str, name: str) -> str:
        """Return the path of the file that a table names, relative to the source if possible."""
        paths = candidate_paths(self.source, posixpath.dirname(table), name)
        if len(paths) == 1:
            return paths[0]

        may_search = self.num_searches[table] < MAX_SEARCHES or not self.source.is_remote
        if table not in self.choice_by_table and may_search:
            self.num_searches[table] += 1
            existing = [number for number, path in enumerate(paths) if self._exists(path)]
            if existing:
                self.choice_by_table[table] = existing[0]
        return paths[self.choice_by_table.get(table, -1)]

    def _exists(self, uri: str) -> bool:
        storage = self.source.storage
        uri = find_spelling(self.source, uri)
        path = path_of(storage, uri)
        return path is not None and bool(storage.exists(uri) or find_video(storage, path))
