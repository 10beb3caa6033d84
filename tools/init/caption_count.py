"""Count the given captions of a source, so that ``nextscale init`` can choose a recipe for them."""

import json
import random
from collections.abc import Sequence
from itertools import islice
from typing import Any, NamedTuple

from nextscale.infra.draws import Purpose, derive_seed
from nextscale.infra.schema import SOURCE_TEXTS
from nextscale.operators.vlm.caption_checks import failed_checks
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.first_samples import has_faces
from nextscale.pipelines.sources.formats.metadata import SEVERAL
from nextscale.pipelines.sources.join import annotate
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.samples import files_table, index_files
from nextscale.pipelines.sources.source import Source

MAX_SAMPLES = 5_000  # At most this many samples are examined.
MAX_TABLES = 10  # They are drawn from at most this many tables or tars.
MAX_FIELDS = 8  # A note suggests at most this many other metadata fields.


class CaptionCount(NamedTuple):
    """Caption statistics for the readable samples of a source, or for a random selection."""

    num_samples: int = 0
    num_usable: int = 0
    num_junk: int = 0  # The captions that fail a check, such as file names.
    is_complete: bool = False  # Whether all samples were counted.
    other_fields: tuple[str, ...] = ()  # The metadata fields that may contain better captions.
    has_several: bool = False  # Whether some sample has more than one caption.
    has_faces: bool = False  # Whether the metadata has bounding boxes of faces.
    fields: frozenset[str] = frozenset()  # The names of all fields of the metadata.
    size_bytes: int = 0  # The size of all listed files, without the media that tables refer to.
    errors: tuple[str, ...] = ()  # The messages of the samples that cannot be indexed.

    @property
    def num_missing(self) -> int:
        return self.num_samples - self.num_usable

    def describe(self, plural: str) -> str:
        """Return the counts in words. ``plural`` is what the samples are called."""
        samples = f"{self.num_samples:,} {'' if self.is_complete else 'sampled '}{plural}"
        junk = f" ({self.num_junk:,} more with file names, markup or the like)"
        return f"{self.num_usable:,} of {samples} have a caption{junk if self.num_junk else ''}"


def count_captions(source: Source) -> CaptionCount:
    """Count the usable captions among at most `MAX_SAMPLES` samples from random files of a source.

    Raises ConfigError if the source cannot be listed.
    """
    entries, _ = split_archives(source, list_source(source))
    # A large file may have several entries.
    file_sizes = {entry.uri: entry.size_bytes for entry in entries}
    samples, is_complete = _draw_samples(source, entries)
    samples = annotate(source, entries, samples)
    errors = [sample["error"]["message"] for sample in samples if sample.get("error")]
    samples = [sample for sample in samples if not sample.get("error")]
    texts = [(sample.get("caption") or "").strip() for sample in samples]
    captions = [text for text in texts if text]
    num_usable = sum(not failed_checks(text, is_given=True) for text in captions)

    # Suggest the fields that are named like captions, or any text field if no caption is usable.
    fields = set()
    all_fields = set()
    for sample in samples:
        for name, value in json.loads(sample.get("metadata") or "{}").items():
            all_fields.add(name)
            if isinstance(value, str | list) and ("caption" in name or not num_usable):
                fields.add(name)
    fields -= {SEVERAL, source.caption_column}  # These lists have the captions that are read.
    suggestions = sorted(fields, key=lambda name: ("caption" not in name, name))

    return CaptionCount(
        num_samples=len(samples),
        num_usable=num_usable,
        num_junk=len(captions) - num_usable,
        is_complete=is_complete,
        other_fields=tuple(suggestions[:MAX_FIELDS]),
        has_several=any(len(sample.get(SOURCE_TEXTS) or ()) > 1 for sample in samples),
        has_faces=has_faces(samples),
        fields=frozenset(all_fields),
        size_bytes=sum(file_sizes.values()),
        errors=tuple(errors),
    )


def add_counts(counts: Sequence[CaptionCount]) -> CaptionCount:
    """Return the statistics of several sources together. ``fields`` are those that all have."""
    other_fields = dict.fromkeys(name for count in counts for name in count.other_fields)
    return CaptionCount(
        num_samples=sum(count.num_samples for count in counts),
        num_usable=sum(count.num_usable for count in counts),
        num_junk=sum(count.num_junk for count in counts),
        is_complete=all(count.is_complete for count in counts),
        other_fields=tuple(other_fields)[:MAX_FIELDS],
        has_several=any(count.has_several for count in counts),
        has_faces=any(count.has_faces for count in counts),
        fields=frozenset.intersection(*(count.fields for count in counts)),
        size_bytes=sum(count.size_bytes for count in counts),
        errors=tuple(error for count in counts for error in count.errors),
    )


def _draw_samples(source: Source, entries: list[SourceEntry]) -> tuple[list[dict[str, Any]], bool]:
    """Return samples from random files of a source, and whether they are all that it has."""
    is_folder = source.kind == "folder"
    # A later piece of a JSON array or CSV file can only be reached by scanning all earlier ones.
    first_pieces = [entry for entry in entries if entry.start == 0]
    num_files = min(len(first_pieces), MAX_SAMPLES if is_folder else MAX_TABLES)
    rng = random.Random(derive_seed(Purpose.CAPTION_COUNT))
    files = sorted(rng.sample(first_pieces, num_files))

    # Each table or tar gets an equal quota of samples. A folder's files are indexed together.
    groups = [files] if is_folder else [[file] for file in files]
    samples: list[dict[str, Any]] = []
    is_complete = num_files == len(entries)
    for group in groups:
        rows = index_files(source, files_table(group))
        samples += islice(rows, MAX_SAMPLES // len(groups))
        if next(rows, None) is not None:
            is_complete = False
    return samples, is_complete
