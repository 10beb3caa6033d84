"""Give samples the captions and fields of the rows that `sources.join` has matched with them."""

from collections import Counter, defaultdict

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import NOT_IN_SUBSET, SOURCE_TEXTS
from nextscale.pipelines.sources.annotations import BATCH_ROWS
from nextscale.pipelines.sources.formats.metadata import (
    Note,
    Text,
    clean_caption,
    fail_if_garbled,
    list_texts,
    make_text,
    merge_fields,
    select_captioned,
    texts_of,
    without_use,
)
from nextscale.pipelines.sources.licences import LICENCE, states_licence
from nextscale.pipelines.sources.records import Row, failure
from nextscale.pipelines.sources.samples import BARE_SAMPLES
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.table_options import Annotations

ALT_TEXT = "alt_text"  # The metadata field for a sample's own caption, if a named one replaces it.
JOINED_CAPTION = "joined_caption"  # The metadata field for a table's caption that is not used.
MATCHED = ""  # In `Counts`, this takes the place of a field's name.
_CHANGED = pa.schema(map(BARE_SAMPLES.field, ("caption", "metadata", SOURCE_TEXTS, "error")))

# For each step of the ``annotations``, the number of samples that are `MATCHED`, and for each field
# the number of those that keep another value than the table has.
Counts = Counter[tuple[int, str]]


def can_be_joined(source: Source, sample: Row) -> bool:
    """Return whether a sample is readable, or only has a garbled caption that a row may replace."""
    if sample["error"] is None:
        return True
    repeats_key = source.key_column and sample["occurrence"]
    is_garbled = sample["error"]["type"] == "bad_text" and sample[SOURCE_TEXTS]
    return bool(is_garbled and not repeats_key)


def add_matches(source: Source, samples: pa.Table, matches: pa.Table) -> tuple[pa.Table, Counts]:
    """Return one part of `samples` with the values of its ``matches``, and what they have changed.

    All rows stay. Those that a subset leaves out get an error, so that nothing reads their media.
    """
    matches = matches.sort_by([(name, "ascending") for name in ("row", "file", "line")])
    counts: Counts = Counter()
    batches = [_CHANGED.empty_table()]
    for start in range(0, len(samples), BATCH_ROWS):
        notes = _group_notes(matches, start, start + BATCH_ROWS)
        batch = samples.select(["key", "occurrence", *_CHANGED.names]).slice(start, BATCH_ROWS)
        rows = batch.to_pylist()
        for number, sample in enumerate(rows, start):
            excluded_by = ""
            for step, settings in enumerate(source.annotations):
                if not can_be_joined(source, sample):
                    break
                if (step, number) in notes:
                    kept_fields = _add_notes(source, settings, sample, notes[step, number])
                    for name in (MATCHED, *kept_fields):
                        counts[step, name] += 1
                elif settings.subset:
                    excluded_by = settings.path
            if excluded_by:
                sample["error"] = failure("index", NOT_IN_SUBSET, f"{excluded_by} does not list it")
        batches.append(pa.Table.from_pylist(rows, _CHANGED))

    changed = pa.concat_tables(batches)
    for name in changed.column_names:
        samples = samples.set_column(samples.column_names.index(name), name, changed[name])
    return samples, counts


def _group_notes(matches: pa.Table, start: int, stop: int) -> dict[tuple[int, int], list[Note]]:
    """Return the notes of the samples in a range of rows, by step and row."""
    matches = matches.filter((pc.field("row") >= start) & (pc.field("row") < stop))
    names = ("step", "row", "caption", "metadata", "problem")
    notes = defaultdict(list)
    for step, row, *values in zip(*(matches[name].to_pylist() for name in names), strict=True):
        notes[step, row].append(Note(*values))
    return notes


def _add_notes(source: Source, settings: Annotations, sample: Row, notes: list[Note]) -> list[str]:
    """Update a sample with its rows, and return the fields in which it keeps another value."""
    # The first row with a caption describes the sample, and the others only their own caption.
    captioned = select_captioned(notes)
    note = (captioned or notes)[0]
    if note.problem and not source.reference:
        sample["error"] = failure("index", "bad_sidecar", note.problem)
        return []

    fields = msgspec.json.decode(note.metadata or "{}")
    if captioned:
        fields |= _add_captions(source, settings, sample, captioned)
    if not fields:
        return []
    kept_fields = []
    own_fields = {}
    for name, value in msgspec.json.decode(sample["metadata"] or "{}").items():
        if (name, value) == (LICENCE, source.licence) and states_licence(fields):
            continue  # The licence of the source is only a default.
        if value is not None and fields.get(name) not in (None, value):
            kept_fields.append(name)
        if value is not None or name not in fields:
            own_fields[name] = value
    sample["metadata"] = msgspec.json.encode(merge_fields(own_fields, fields), order="sorted")
    return kept_fields


def _add_captions(
    source: Source, settings: Annotations, sample: Row, notes: list[Note]
) -> dict[str, str]:
    """Give a sample the captions of its rows, and return a field for a caption that is not used."""
    joined = clean_caption(notes[0].caption or "")
    joined_texts = [make_text(joined.strip(), "joined")]
    if len(notes) > 1 or notes[0].may_have_list:
        own_fields = msgspec.json.decode(sample["metadata"] or "{}")
        joined_texts = list_texts(source, settings.caption_column, "joined", notes, own_fields)

    own_texts = texts_of(sample)
    own = sample["caption"] if own_texts else None
    if own and not settings.caption_column:
        sample[SOURCE_TEXTS] = _append_unused(own_texts, joined_texts)
        return {JOINED_CAPTION: joined} if joined != own else {}

    texts = _append_unused(joined_texts, own_texts)
    sample.update({"caption": joined, SOURCE_TEXTS: texts, "error": None})
    fail_if_garbled(source, sample)
    return {ALT_TEXT: own} if own and own != joined else {}


def _append_unused(used: list[Text], unused: list[Text]) -> list[Text]:
    if not unused:
        return used
    known = {text["text"] for text in used}
    return used + without_use(text for text in unused if text["text"] not in known)
