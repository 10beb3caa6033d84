"""The `path` of a source: a folder, a file, a pattern, or a list of them.

In a pattern, ``*`` and ``?`` stand for characters of a name, ``**`` for any folders, and
``{000..009}`` or ``{a,b}`` for each of these texts. A folder includes everything below it.
"""

import os
import posixpath
import re
from collections.abc import Callable, Iterable
from itertools import takewhile
from typing import NamedTuple

from braceexpand import braceexpand
from fsspec.utils import glob_translate

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage

_SPECIAL = re.compile(r"[*?\[]|\{.*(,|\.\.).*\}")


class Place(NamedTuple):
    """One of the paths of a source, relative to the source's root."""

    name: str  # "" for the root
    folder: str  # contains all of its files
    is_pattern: bool = False
    is_file: bool = False


def split_paths(paths: Iterable[str]) -> tuple[str, tuple[Place, ...]]:
    """Return the folder that contains all paths, and their places in it. Raises ConfigError."""
    places = [_place(path) for path in paths]
    stores = {re.sub(r"(?<=://)([^/]*).*|^/.*", r"\1", place.folder) for place in places}
    if len(stores) > 1:
        raise ConfigError(f"`path` has files in {len(stores)} stores: use a source for each")
    levels = zip(*(place.folder.split("/") for place in places), strict=False)
    root = "/".join(names[0] for names in takewhile(lambda names: len({*names}) == 1, levels))
    return root or "/", tuple(
        place._replace(
            name=place.name.removeprefix(root).lstrip("/"),
            folder=place.folder.removeprefix(root).lstrip("/"),
        )
        for place in places
    )


def _place(path: str) -> Place:
    storage = Storage(path)
    path = storage.root
    special = _SPECIAL.search(path)
    if special and not (storage.is_local and storage.exists()):  # as in `photos [2020]`
        return Place(path, posixpath.dirname(path[: special.start()]), is_pattern=True)
    # In an object store, this is a request. It is only worth it for a name with an extension.
    if (storage.is_local or re.search(r"://.+/.+\.\w+$", path)) and storage.is_file():
        return Place(path, posixpath.dirname(path), is_file=True)
    return Place(path, path)


def real_path(path: str) -> str:
    """Return a local path without links and ``..``, or a URL without ``..``."""
    if "://" not in path:
        return os.path.realpath(path)
    scheme, _, rest = path.partition("://")
    return f"{scheme}://{posixpath.normpath(rest)}"


def matcher(patterns: Iterable[str] = (), names: Iterable[str] = ()) -> Callable[[str], bool]:
    """Return a test whether a path, or one of its folders, fits a pattern or has one of the names.

    Raises ConfigError for an invalid pattern.
    """
    exact, expressions = set(names), []
    for pattern in patterns:
        try:
            for text in braceexpand(pattern.rstrip("/")):
                if _SPECIAL.search(text):
                    expressions.append(glob_translate(text))
                else:
                    exact.add(text)
        except ValueError as error:
            raise ConfigError(f"{pattern} is not a valid pattern ({error}): try */*.tar") from None
    expression = re.compile("|".join(expressions) or "(?!)")

    def matches(path: str) -> bool:
        while path and path not in exact and not expression.match(path):
            path = path.rpartition("/")[0]
        return bool(path)

    return (lambda path: True) if "" in exact else matches
