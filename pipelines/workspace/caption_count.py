"""Count the given captions of a source, so that ``nextscale init`` can choose a recipe for them."""

import json
import random
from itertools import islice
from typing import Any, NamedTuple

from nextscale.operators.vlm.caption_checks import failed_checks
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.first_samples import has_faces
from nextscale.pipelines.sources.formats.metadata import SEVERAL
from nextscale.pipelines.sources.index import files_table, index_files, list_source
from nextscale.pipelines.sources.source import Source

MAX_SAMPLES = 5_000  # that are counted
MAX_TABLES = 10  # or tars, among which these samples are divided
MAX_FIELDS = 8  # that a note lists


class CaptionCount(NamedTuple):
    """The captions of the readable samples of a source, or of some of them."""

    num_samples: int = 0
    num_usable: int = 0
    num_junk: int = 0  # captions that fail a check, such as file names
    is_complete: bool = False  # whether all samples were counted
    other_fields: tuple[str, ...] = ()  # of the metadata, which may contain better captions
    has_faces: bool = False  # whether the metadata has boxes of faces

    @property
    def num_missing(self) -> int:
        return self.num_samples - self.num_usable

    def describe(self, plural: str) -> str:
        """Return the counts in words. ``plural`` is what the samples are called."""
        samples = f"{self.num_samples:,} {'' if self.is_complete else 'sampled '}{plural}"
        junk = f" ({self.num_junk:,} more with file names, markup or the like)"
        return f"{self.num_usable:,} of {samples} have a caption{junk if self.num_junk else ''}"


def count_captions(source: Source) -> CaptionCount:
    """Count at most `MAX_SAMPLES` samples, in random files of the source. Raises ConfigError."""
    samples, is_complete = _draw_samples(source)
    samples = [sample for sample in samples if not sample.get("error")]
    captions = [text for sample in samples if (text := (sample.get("caption") or "").strip())]
    num_usable = sum(not failed_checks(text, is_given=True) for text in captions)
    fields = {
        name
        for sample in samples
        for name, value in json.loads(sample.get("metadata") or "{}").items()
        if isinstance(value, str | list) and ("caption" in name or not num_usable)
    } - {SEVERAL}
    others = sorted(fields, key=lambda name: ("caption" not in name, name))[:MAX_FIELDS]
    return CaptionCount(
        len(samples),
        num_usable,
        len(captions) - num_usable,
        is_complete,
        (*others,),
        has_faces(samples),
    )


def _draw_samples(source: Source) -> tuple[list[dict[str, Any]], bool]:
    """Return rows of `samples`, and whether these are all of the source."""
    entries, _ = split_archives(source, list_source(source))
    is_folder = source.kind == "folder"
    num_files = min(len(entries), MAX_SAMPLES if is_folder else MAX_TABLES)
    files = [entries[i] for i in sorted(random.Random(0).sample(range(len(entries)), num_files))]
    groups = [files] if is_folder else [[file] for file in files]
    samples, is_complete = list[dict[str, Any]](), num_files == len(entries)
    for group in groups:
        rows = index_files(source, files_table(group))
        samples += islice(rows, MAX_SAMPLES // len(groups))
        is_complete &= next(rows, None) is None
    return samples, is_complete
