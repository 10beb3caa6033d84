"""Find the samples that a list such as ``test.txt`` assigns to a validation or test split."""

import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.text import compose, decode_or_escape
from nextscale.pipelines.sources.records import File
from nextscale.pipelines.sources.selection import split_of_list, split_of_sample
from nextscale.pipelines.sources.source import Source

# A line has a path, and perhaps the number of a class.
_LINE = re.compile(r"\s*(?:\./|/)?(\S.*?)(?:[\s,]+\d+)?\s*")
_FRAGMENT = re.compile(r"#[^/]*$")  # A key may end with the times of a clip.


def find_listed(
    storage: Storage, source: Source, samples: TableRecord, lists: Sequence[File]
) -> list[list[int]]:
    """Return the numbers of the listed rows in each part of the samples.

    A name only counts if it means one file, which neither a list nor a folder assigns to training.
    """
    names = _read_names(source, (file for file in lists if split_of_list(file.uri) == "other"))
    names -= _read_names(source, (file for file in lists if split_of_list(file.uri) == "train"))
    stems = {_stem(name) for name in names}
    places: dict[str, dict[str, list[tuple[int, int]]]] = defaultdict(lambda: defaultdict(list))
    for part, file in enumerate(samples.paths() if names else ()):
        for row, key in enumerate(storage.read_table(file, ["key"])["key"].to_pylist()):
            path = compose(_FRAGMENT.sub("", key))
            for name in _list_endings(path) & names if _stem(path) in stems else ():
                places[name][path].append((part, row))

    listed: list[list[int]] = [[] for _ in samples.parts]
    for rows_by_path in places.values():
        path, *others = rows_by_path
        if not others and split_of_sample(path) != "train":
            for part, row in rows_by_path[path]:
                listed[part].append(row)
    return listed


def _read_names(source: Source, lists: Iterable[File]) -> set[str]:
    texts = (decode_or_escape(source.storage.read(file.uri), source.encoding) for file in lists)
    lines = (_LINE.fullmatch(line) for text in texts for line in text.splitlines())
    return {compose(line[1].replace("\\", "/")) for line in lines if line}


def _stem(path: str) -> str:
    return posixpath.basename(path).partition(".")[0]


def _list_endings(path: str) -> set[str]:
    """Return the names by which a list may mean a file: without some folders, or its extension."""
    names = path.split("/")
    endings = {"/".join(names[start:]) for start in range(len(names))}
    return endings | {posixpath.splitext(ending)[0] for ending in endings}
