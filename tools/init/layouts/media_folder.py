"""Find the settings that lead from the names in a table to existing files."""

import posixpath
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from nextscale.pipelines.sources.file_paths import clean_name
from nextscale.pipelines.sources.formats.file_types import split_name
from nextscale.pipelines.sources.media_files import VIDEO_ID_SUFFIXES, path_of
from nextscale.tools.init.layouts.names import (
    DERIVED_WORDS,
    MEDIA_WORDS,
    has_only_words,
    has_word,
    path_endings,
    split_rank,
    words,
)
from nextscale.tools.init.layouts.survey import Settings, Survey

MAX_NAMESAKES = 1_000  # At most this many files with the same name are compared.
MAX_OUTSIDE_NAMES = 20  # This many names are searched for beside the dataset's folder.


class PathRule(NamedTuple):
    """The settings of a `Source` that turn a name into a path."""

    remove_prefix: str = ""
    image_folder: str = ""
    add_suffix: str = ""


class Located(NamedTuple):
    """The result of searching for the files of a table."""

    settings: Settings
    num_found: int = 0  # The number of distinct names that the settings lead to a file.
    is_scattered: bool = False  # Whether other names have their files in other folders.


def locate_files(survey: Survey, table: str, names: Sequence[str]) -> Located:
    """Return the settings with which most of a table's names lead to files."""
    names = list(dict.fromkeys(clean_name(name) for name in names if "://" not in name))
    rules_by_name = [set(_rules_inside(survey, table, name)) for name in names]
    if not any(rules_by_name):
        rules_by_name = [set(_rules_outside(survey, name)) for name in names[:MAX_OUTSIDE_NAMES]]
    votes = Counter(rule for rules in rules_by_name for rule in sorted(rules))
    if not votes:
        return Located({})

    def preference(rule: PathRule) -> tuple[int, ...]:
        is_derived = has_word(rule.image_folder, DERIVED_WORDS)
        num_common_words = len(set(words(rule.image_folder)) & set(words(table)))
        is_plain = rule == PathRule()
        return (
            is_plain,
            votes[rule],
            -len(rule.remove_prefix),
            -is_derived,
            num_common_words,
            split_rank(rule.image_folder),
            has_word(rule.image_folder, MEDIA_WORDS),
        )

    best = max(votes, key=preference)
    settings = {name: value for name, value in best._asdict().items() if value}
    is_scattered = bool(settings) and votes[best] < sum(map(bool, rules_by_name))
    return Located(settings, votes[best], is_scattered)


def _rules_inside(survey: Survey, table: str, name: str) -> Iterator[PathRule]:
    """Yield a rule for each listed file that a name may mean."""
    table_folder = posixpath.dirname(table)
    root = survey.source.storage.root
    as_written = {
        posixpath.normpath(name).removeprefix(f"{root}/"),
        posixpath.normpath(posixpath.join(table_folder, name)),
    }
    namesakes = survey.find_media(name)
    if not as_written.isdisjoint(namesakes):
        yield PathRule()
        return

    for uri in namesakes[:MAX_NAMESAKES]:
        suffix = posixpath.basename(uri).removeprefix(posixpath.basename(name))
        path = name + suffix
        common = next(end for end in path_endings(uri) if f"/{path}".endswith(f"/{end}"))
        folder = uri.removesuffix(common).rstrip("/")
        # The readers try the table's folder and the usual extensions of videos by themselves.
        yield PathRule(
            remove_prefix=path.removesuffix(common),
            image_folder="" if folder == table_folder else folder,
            add_suffix="" if suffix in VIDEO_ID_SUFFIXES else suffix,
        )


def _rules_outside(survey: Survey, name: str) -> Iterator[PathRule]:
    """Yield a rule for each media folder beside the dataset's folder that contains a name.

    No other folder is searched, because a table must not decide which folders a recipe allows.
    """
    storage = survey.source.storage
    if not storage.is_local or split_name(name)[1] not in survey.suffixes:
        return
    for folder in storage.names(".."):
        for ending in path_endings(name) if has_only_words(folder, (*MEDIA_WORDS, "train")) else ():
            uri = f"../{folder}/{ending}"
            if ".." not in ending.split("/") and path_of(storage, uri) and storage.is_file(uri):
                yield PathRule(name.removesuffix(ending), f"../{folder}")
