"""What a source says about its samples besides their rows: splits, and versions of named files.

Neither follows from the file that has a row, so both amend the indexed samples (see `overrides`).
The same amendment removes the marks for missing captions from an older index.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from nextscale.infra.schema import ERROR_TYPE, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.text import list_spellings
from nextscale.pipelines.engine.row_inputs import text_digests
from nextscale.pipelines.engine.unit_reader import set_column
from nextscale.pipelines.sources.part_facts import (
    PartFacts,
    counts_dates,
    find_other_split,
    find_resized_files,
    hash_name,
    list_named_files,
    list_versions,
    load_facts,
)
from nextscale.pipelines.sources.records import File
from nextscale.pipelines.sources.samples import OTHER_SPLIT_ERROR
from nextscale.pipelines.sources.selection import ask_for_split, split_of_list
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.split_lists import find_listed


class PartState(NamedTuple):
    """How the state of a source changes the rows of one part."""

    skips_other_split: bool = False  # Whether the field `split` leaves rows out.
    listed: Sequence[int] = ()  # The rows that a list leaves out.
    versions: NDArray[np.uint64] | None = None  # Each row's hash of the versions of its files.
    has_marks: bool = False  # Whether some captions are marks such as `NA`.

    @property
    def identity(self) -> list[str]:
        """Texts for fingerprints. There are none if no row changes."""
        texts = ["other split"] if self.skips_other_split else []
        texts += [repr(sorted(self.listed))] if self.listed else []
        texts += ["marks"] if self.has_marks else []
        return texts if self.versions is None else [*texts, digest(self.versions.tobytes().hex())]


@dataclass(frozen=True)
class SourceState:
    """The state of the source that has the table ``samples``."""

    storage: Storage
    source: Source
    samples: TableRecord
    facts: Sequence[PartFacts] = ()
    lists: Sequence[File] = ()  # The files that list the samples of some split.
    # This is the result of `list_versions`, or of `find_resized_files` (see `counts_dates`).
    versions: Mapping[str, str] = field(default_factory=dict)

    @cached_property
    def identity(self) -> list[str]:
        """Texts for fingerprints. There are none if no row can change."""
        texts = ["other split"] if self._skips_other_split else []
        texts += map(repr, self.lists)
        texts += ["marks"] if any(item.has_marks for item in self.facts) else []
        if self._names_files:
            texts.append(digest(*map("|".join, sorted(self.versions.items()))))
        return texts

    @property
    def _names_files(self) -> bool:
        if not counts_dates(self.source):
            return bool(self.versions)
        return any(item.folders for item in self.facts)

    @cached_property
    def _skips_other_split(self) -> bool:
        # A source that only has such a split is read, because the user has chosen it.
        return (
            self.source.skips_other_splits
            and any(item.has_other_split for item in self.facts)
            and any(item.has_training_rows for item in self.facts)
        )

    @cached_property
    def _listed(self) -> list[list[int]]:
        listed = find_listed(self.storage, self.source, self.samples, self.lists)
        num_listed = sum(len(set(rows)) for rows in listed)
        is_all = num_listed >= self.samples.num_rows - self.samples.num_failed
        return [[] for _ in listed] if is_all else listed

    def of_part(self, number: int) -> PartState:
        """Return the changes to a part. This reads the names in its rows."""
        if not self.facts:
            return PartState()
        facts = self.facts[number]
        return PartState(
            self._skips_other_split and facts.has_other_split,
            self._listed[number] if self.lists else (),
            self._hash_versions(number) if facts.folders and self._names_files else None,
            facts.has_marks,
        )

    def _hash_versions(self, number: int) -> NDArray[np.uint64] | None:
        """Return `PartState.versions`, or None if the part names no file with a version."""
        has_all_files = counts_dates(self.source)
        texts = [""] * self.samples.parts[number].num_rows
        for row, file in list_named_files(self.storage, self.source, self.samples.path(number)):
            spellings = list_spellings(file)
            keys = spellings if has_all_files else map(hash_name, spellings)
            version = next((self.versions[key] for key in keys if key in self.versions), None)
            if version is not None or has_all_files:
                texts[row] += f"{version} "
        if not any(texts):
            return None
        return np.where(list(map(bool, texts)), text_digests(texts).to_numpy(), np.uint64(0))


def read_state(
    storage: Storage, source: Source, samples: TableRecord, lists: Sequence[File], *, is_dry: bool
) -> SourceState:
    """Return the state of a source, given the files that may list its splits. This lists files."""
    facts = load_facts(storage, source, samples, may_write=not is_dry)
    _require_clear_split(source, facts)
    has_other_list = any(split_of_list(file.uri) == "other" for file in lists)
    if not (facts and has_other_list and source.skips_other_splits):
        lists = ()
    versions = list_versions(source, facts)
    if not counts_dates(source) and any(item.folders for item in facts):
        versions = find_resized_files(storage, samples.table, versions, may_write=not is_dry)
    return SourceState(storage, source, samples, facts, lists, versions)


def _require_clear_split(source: Source, facts: Sequence[PartFacts]) -> None:
    """Raise ConfigError if only a folder in the rows' paths suggests a split."""
    path = next((item.named_like_split for item in facts if item.named_like_split), "")
    is_used = source.skips_other_splits and any(item.has_training_rows for item in facts)
    if path and is_used and source.split == "auto" and not any(item.has_train for item in facts):
        raise ask_for_split(source, f"a folder `{path}`")


def leave_out_other_splits(rows: pa.Table, state: PartState) -> pa.Table:
    """Give the rows of a validation or test split an error, so that no later table reads them."""
    is_left_out = np.zeros(len(rows), bool)
    is_left_out[list(state.listed)] = True
    if state.skips_other_split:
        is_left_out[find_other_split(rows)] = True
    error = pa.scalar(OTHER_SPLIT_ERROR, ERROR_TYPE)
    is_left_out &= rows["error"].is_null().to_numpy()
    return set_column(rows, "error", pc.if_else(is_left_out, error, rows["error"]))
