"""Examine the paths of ``nextscale init``, and write a source with a distinct name for each."""

import os
import posixpath
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.sources.formats.file_types import table_kind
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.stages.index_sources.downloads import find_url
from nextscale.tools.init.caption_count import CaptionCount, count_captions
from nextscale.tools.init.crawl import Crawl, examine_crawl
from nextscale.tools.init.layouts.proof import prove
from nextscale.tools.init.layouts.survey import Layout
from nextscale.tools.init.yaml_text import (
    read_entry,
    remove_entries,
    set_value,
    to_yaml,
)

MAX_SIMILAR_FILES = 10  # More files with one pattern are taken for parts of one source.
MAX_NAME = 90  # This leaves room for a number within the 100 characters of a source's name.


@dataclass(frozen=True)
class NewSource:
    """A path of the command line, and what its first samples show."""

    name: str
    path: str
    layout: Layout
    proof: tuple[str, ...] = ()  # The notes with an example, and with warnings.
    needs_downloads: bool = False
    count: CaptionCount = CaptionCount()
    crawl: Crawl = Crawl()


def check_paths(paths: Sequence[str]) -> None:
    """Raise ConfigError unless each path should become a source of its own."""
    if not paths:
        raise ConfigError("path is empty: name a folder, a file or a glob pattern")
    counts = Counter(path.rstrip("/") if "://" in path else os.path.abspath(path) for path in paths)
    [(path, count)] = counts.most_common(1)
    if count > 1:
        raise ConfigError(f"{path} is listed {count} times: name each path once")

    patterns = Counter(_likely_pattern(path) for path in paths if os.path.isfile(path))
    for pattern, count in patterns.items():
        if count > MAX_SIMILAR_FILES:
            raise ConfigError(
                f"{count:,} files like {pattern} would each become a source: name their folder, "
                "or put the pattern in quotes"
            )


def _likely_pattern(file: str) -> str:
    """Return the pattern that a shell may have expanded to a file, such as ``part-*.jsonl``."""
    folder, name = os.path.split(file)
    # Tables with different words in their names are often different datasets.
    pattern = re.sub(r"\d+", "*", name) if table_kind(name) else f"*{Path(name).suffix}"
    return os.path.join(folder, pattern)


def to_name(text: str) -> str:
    """Return a text with only the characters that names of datasets and sources can have."""
    return re.sub(r"[^a-zA-Z0-9]+", "-", text).strip("-")


def name_sources(dataset: str, paths: Sequence[str]) -> list[str]:
    """Return a distinct name for each path, such as ``photos-coco`` for ``data/coco/*.tar``.

    Names start with the dataset, because equal names in one workspace would replace each other's
    tables. They continue with as many of the last folders as distinguish the paths.
    """
    if len(paths) == 1:
        return [dataset]
    words = [_path_words(path) for path in paths]
    names: list[str] = []
    for own_words in words:
        # No folder distinguishes paths with the same words, so they get numbers.
        others = [other for other in words if other != own_words]
        depth = 1
        while any(other[-depth:] == own_words[-depth:] for other in others):
            depth += 1
        stem = "-".join([dataset, *own_words[-depth:]])[:MAX_NAME]
        name = stem
        number = 1
        while name in names:
            number += 1
            name = f"{stem}-{number}"
        names.append(name)
    return names


def _path_words(path: str) -> list[str]:
    """Return the names of a path's folders and file, up to the first pattern.

    They are in lower case, because some file systems do not distinguish the cases.
    """
    location = path.partition("://")[2] or os.path.abspath(path)
    fixed = re.sub(r"[^/]*[*?\[{].*", "", location)
    if not os.path.isdir(path):
        fixed, _ = posixpath.splitext(re.sub(r"\.(gz|zst|bz2|xz)$", "", fixed))
    return list(filter(None, map(to_name, fixed.lower().split("/"))))


def examine_source(new: NewSource, *, with_captions: bool, with_crawl: bool) -> NewSource:
    """Read the first samples of a source. Mistakes are left to the check of the whole recipe."""
    if new.layout.open_line and not new.layout.assumed:
        return new
    with suppress(ConfigError):
        source = new.layout.source(new.path)
        new = replace(new, proof=tuple(prove(source)))
        new = replace(new, needs_downloads=_has_urls(source))
        if with_captions:
            new = replace(new, count=count_captions(source))
        if with_crawl:
            new = replace(new, crawl=examine_crawl(source))
    return new


def _has_urls(source: Source) -> bool:
    """Return whether the images of a table have to be downloaded. Raises ConfigError."""
    names_images = source.modality.image_names_in and not source.lists_media
    return bool(names_images and find_url(source, list_source(source)))


def write_sources(text: str, sources: Sequence[NewSource], output: Path) -> str:
    """Replace the source `mine` in a starter's text. ``output`` is the path of the recipe."""
    text = remove_entries(text, "sources.mine.columns")  # The layouts name the real columns.
    template = read_entry(text, "sources.mine")
    without_comments = re.sub(r" +#.*", "", template)
    entries = [
        _write_source(without_comments if number else template, source, output)
        for number, source in enumerate(sources)
    ]
    return text.replace(template, "".join(entries), 1)


def _write_source(template: str, source: NewSource, output: Path) -> str:
    """Fill in the YAML lines of the source `mine`. The layout's settings follow its ``path``."""
    settings = dict(source.layout.settings)
    text = set_value(template, "mine.kind", to_yaml(settings.pop("kind")))
    text = set_value(text, "mine.path", to_yaml(path_from(output, source.path)))
    text = set_value(text, "mine.name", to_yaml(source.name))

    lines = [f"{name}: {to_yaml(value)}" for name, value in settings.items()]
    if source.layout.open_line:
        lines.append(f"# {source.layout.open_line}")
    added = "".join(f"\n    {line}" for line in lines)
    return re.sub(r"(?m)^    path: .*", lambda line: line[0] + added, text, count=1)


def path_from(recipe: Path, path: str) -> str:
    """Make a relative path from the command line relative to the folder of the recipe's file."""
    folder = recipe.parent.resolve()
    is_unchanged = "://" in path or os.path.isabs(path) or folder == Path.cwd()
    return path if is_unchanged else os.path.relpath(path, folder)
