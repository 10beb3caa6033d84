"""Paths in a YAML file are relative to this file.

`config.read` marks each text with the folder of its file, so that the mark survives if parts of
several files are combined. `config.build` then resolves the fields of the types `FilePath` and
`PathOrName`. Fingerprints and tables use `as_written`, and so do not depend on the current folder.
"""

import difflib
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import yaml

from nextscale.infra.plugins import search_folder

_BUILT_IN = Path(__file__).resolve().parents[1] / "pipelines"
_IMPORT_PATH = re.compile(r"[\w.]+:\w+")


class Marked(str):
    """A text of a YAML file in another folder than the current one."""

    folder: str


class Resolved(str):
    """The absolute form of a relative path."""

    written: str


@dataclass(frozen=True)
class PathField:
    """Marks a field that contains a path."""

    must_exist: bool  # otherwise, the text is a name, such as a hub id

    def resolve(self, text: Marked) -> str:
        """Return the absolute form of a relative path, and other texts as they are."""
        path = os.path.normpath(os.path.join(text.folder, text))
        is_relative = text and "://" not in text and not text.startswith(("/", "~"))
        if not is_relative or (self.must_exist and not os.path.exists(path)):
            return str(text)
        resolved = Resolved(path)
        resolved.written = str(text)
        return resolved


FilePath = Annotated[str, PathField(must_exist=False)]
"""A file, a folder, a pattern or a URL."""
PathOrName = Annotated[str, PathField(must_exist=True)]
"""A file or a folder if it exists, and else a name or a text."""

yaml.SafeDumper.add_representer(Marked, yaml.SafeDumper.represent_str)


def mark_texts(tree: Any, file: Path) -> Any:
    """Return the plain values of a file with `Marked` texts, and find the modules next to it.

    The paths of built-in recipes and of pipes are relative to the current folder.
    """
    folder = file.parent.resolve()
    if folder == Path.cwd() or folder.is_relative_to(_BUILT_IN) or not file.is_file():
        return tree

    def mark(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: mark(item) for key, item in value.items()}
        if isinstance(value, list):
            return [mark(item) for item in value]
        if not isinstance(value, str):
            return value
        if _IMPORT_PATH.fullmatch(value):
            search_folder(str(folder))
        marked = Marked(value)
        marked.folder = str(folder)
        return marked

    return mark(tree)


def as_written(value: Any) -> Any:
    """Return a path as its file contains it, also in lists and dictionaries."""
    if isinstance(value, dict):
        return {key: as_written(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [as_written(item) for item in value]
    return value.written if isinstance(value, Resolved) else value


def similar_path(path: str | Path) -> str:
    """Return a sentence that suggests a file next to a missing local one, if any is similar."""
    folder, name = os.path.split(path)
    names = os.listdir(folder or ".") if os.access(f"{folder or '.'}/", os.R_OK) else []
    near = difflib.get_close_matches(name, names, n=1)
    return f". Did you mean `{os.path.join(folder, near[0])}`?" if near else ""
