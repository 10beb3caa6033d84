"""Recognise how the data under a path are stored, for ``nextscale init``."""

import itertools
import json
import posixpath
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import pyarrow as pa

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.formats import folder_metadata
from nextscale.pipelines.sources.formats.file_types import (
    TABLES,
    describe_files,
    find_fix,
    table_suffix,
)
from nextscale.pipelines.sources.index import BARE_SAMPLES, FORMATS, files_table, index_files
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.selection import select_files
from nextscale.pipelines.sources.source import (
    Modality,
    Source,
    SourceEntry,
    all_modalities,
    find_modality,
)

CHECKED_ROWS = 32


class Layout(NamedTuple):
    """The settings of a source."""

    media: str
    kind: str
    columns: dict[str, str]  # by option, if they are not the default ones


def detect_layout(path: str, media: str) -> Layout:
    """Return the layout that reads most of the bytes under ``path``. Raises ConfigError.

    A table that describes the files is preferred to the files alone. Its media may differ from
    ``media``: conversations about images, for example.
    """
    modality = find_modality(media)
    for layout in _describing_tables(modality):
        if _describes_files(_source(path, layout)):
            return layout
    sizes: dict[str, float] = {}
    for kind in modality.kinds:
        try:
            entries = _entries(_source(path, Layout(media, kind, {})))
            sizes[kind] = sum(e.size_bytes + 1 for e in entries if not e.start)
        except ConfigError:
            raise
        except ValueError:  # the columns have other names, which the recipe has to state
            sizes[kind] = _table_bytes(_source(path, Layout(media, kind, {})))
    best = max(sizes, key=sizes.__getitem__)
    if not sizes[best]:
        files = select_files(_source(path, Layout(media, best, {}))).files
        raise ConfigError(
            f"{path} does not contain any {media} files of the kinds {', '.join(sizes)} "
            f"({len(files)} other files{describe_files(files)}): {find_fix(modality, files)}"
        )
    return Layout(media, best, {})


def _describing_tables(modality: Modality) -> Iterator[Layout]:
    """Yield the layouts of tables that would be ignored or misread as ``modality``."""
    interleaved = sorted(
        other.name for other in all_modalities() if other.image_names_in == "bytes"
    )
    for media in dict.fromkeys([modality.name, *interleaved]):
        yield from (Layout(media, kind, columns) for kind, columns in find_modality(media).layouts)


def _source(path: str, layout: Layout) -> Source:
    settings = {"name": "mine", "kind": layout.kind, "path": path, "media": layout.media}
    return build(Source, settings | layout.columns)


def _entries(source: Source) -> list[SourceEntry]:
    """Return the files with samples. Raises ConfigError, and ValueError for wrong columns."""
    files = select_files(source).files
    return split_archives(source, FORMATS[source.kind].list_entries(source, files))[0]


def _table_bytes(source: Source) -> int:
    files = select_files(source).files
    return sum(file.size_bytes for file in files if table_suffix(file.uri) in TABLES[source.kind])


def _describes_files(source: Source) -> bool:
    """Return whether one of the first rows of a table has images, a caption or a span."""
    with suppress(ValueError):
        entries = _entries(source)
        if "folder" in source.modality.kinds:  # a folder's reader uses these tables itself
            entries = [e for e in entries if posixpath.basename(e.uri) not in folder_metadata.NAMES]
        samples = itertools.islice(index_files(source, files_table(entries[:1])), CHECKED_ROWS)
        rows = read_media(source, pa.Table.from_pylist(list(samples), BARE_SAMPLES)).to_pylist()
        return any(_has_files(source, row) for row in rows if row["error"] is None)
    return False


def _has_files(source: Source, row: dict[str, Any]) -> bool:
    if not source.names_images:
        return bool(row["caption"] or row["end_s"])
    return any(json.loads(row["bytes"])["images"])
