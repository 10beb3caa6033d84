"""Inspect the first samples of a source, so that wrong settings are reported before a long run."""

import itertools
import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.image.blurred_boxes import FACES, require_corners
from nextscale.operators.metadata_fields import OMITTED, SIDECAR_ERROR, parse_metadata, text_at
from nextscale.operators.web.download_images import is_url
from nextscale.pipelines.sources.annotations import first_notes
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.formats.caption_lines import UNDECIDED
from nextscale.pipelines.sources.index import index_spec, latest_index
from nextscale.pipelines.sources.read import read_media
from nextscale.pipelines.sources.records import SourceEntry
from nextscale.pipelines.sources.samples import BARE_SAMPLES, files_table, index_files
from nextscale.pipelines.sources.selection import warn_once
from nextscale.pipelines.sources.source import Source

CHECKED_SAMPLES = 1_000
READ_SAMPLES = 8  # Samples are read in batches of this size until one is readable.
NOTED_SAMPLES = 64  # This many samples are searched for unused fields.
# The messages of these error types need no further advice.
_SELF_EXPLANATORY_ERRORS = (
    "bad_sidecar",
    "bad_utf8",
    "no_key",
    "no_text",
    "has_images",
    "unsupported",
    "chat_template",
    "bad_archive",
    "lfs_pointer",
)


def first_media(source: Source, entries: Iterable[SourceEntry]) -> bytes | None:
    """Return the bytes of the first readable sample, or None."""
    for entry in entries:
        for sample in index_files(source, files_table([entry])):
            row = pa.Table.from_pylist([sample], schema=BARE_SAMPLES)
            data = read_media(source, row)["bytes"][0].as_py()
            if data is not None:
                return bytes(data)
    return None


def samples_to_check(source: Source, entries: list[SourceEntry]) -> Iterator[dict[str, Any]]:
    """Index a source's files lazily, and yield its first `CHECKED_SAMPLES` samples."""
    entries, _ = split_archives(source, entries)
    samples = index_files(source, files_table(entries[:CHECKED_SAMPLES]))
    return itertools.islice(samples, CHECKED_SAMPLES)


def read_first_texts(
    source: Source, entries: list[SourceEntry], fields: Sequence[str] = ()
) -> Iterator[str]:
    """Yield the captions of the first samples, and their ``fields``, such as "metadata.title"."""
    paths = [name.split(".")[1:] for name in fields if name.startswith("metadata.")]
    for sample in samples_to_check(source, entries):
        yield sample.get("caption") or ""
        metadata = parse_metadata(sample.get("metadata"))
        yield from (text_at(metadata, path) for path in paths)


def check_samples(
    storage: Storage,
    source: Source,
    entries: list[SourceEntry],
    *,
    needs_captions: bool,
    box_field: str | None = None,
) -> None:
    """Check the first `CHECKED_SAMPLES` samples of a source that is new or has new settings.

    Args:
        storage: The workspace.
        source: The source to check.
        entries: The source's files.
        needs_captions: Whether the recipe relies on captions from the source.
        box_field: The field of the metadata whose boxes are blurred.

    Raises:
        ConfigError: If none of the samples is readable, if none has a required caption, or if a
            changed ``path`` would give existing samples new ids.
    """
    record = latest_index(storage, source, Tables.SAMPLES.of(source.name))
    if record is not None:
        _check_root(storage, source, entries, record)
    # A source that is already indexed with the same settings needs no further checks.
    if record is not None and record.row_spec == index_spec(source):
        return

    samples = list(samples_to_check(source, entries))
    _require_one_reading(source, samples)
    _require_readable_sample(source, samples)

    note = source.modality.describe_unused(source, samples[:NOTED_SAMPLES])
    if note:
        warn_once(f"  source `{source.name}`: {note}")
    if box_field:
        require_corners([sample.get("metadata") for sample in samples], box_field)

    valid_samples = [sample for sample in samples if not sample.get("error")]
    if needs_captions and valid_samples:
        _require_caption(
            source, [*valid_samples, *first_notes(source, entries)], len(valid_samples)
        )


def _require_one_reading(source: Source, samples: list[dict[str, Any]]) -> None:
    """Raise ConfigError if the lines of a caption file may be one caption or several."""
    for error in filter(None, (sample.get("error") for sample in samples)):
        if error["type"] == UNDECIDED:
            raise ConfigError(f"source `{source.name}`: {error['message']}")


def _require_readable_sample(source: Source, samples: list[dict[str, Any]]) -> None:
    """Raise ConfigError if all of a source's first samples fail, which suggests wrong settings."""
    errors = _find_errors(source, samples)
    first_error = next(errors, None)
    # The errors are computed lazily, so reading stops at the first batch with a valid sample.
    if not first_error or not all(errors):
        return
    # Accept missing files in a large table, because the user may have downloaded only later files.
    may_have_more_samples = len(samples) == CHECKED_SAMPLES
    if may_have_more_samples and "missing" in str(first_error):
        return

    message = first_error["message"][:300]
    if first_error["type"] not in _SELF_EXPLANATORY_ERRORS:
        message += ": check `path` and the names of the columns"
    raise ConfigError(
        f"source `{source.name}`: none of the first {len(samples):,} samples can be read: {message}"
    )


def _require_caption(source: Source, rows: list[dict[str, Any]], num_samples: int) -> None:
    """Raise ConfigError if no sample or joined row has a caption, and suggest columns for it."""
    if any((row.get("caption") or "").strip() for row in rows):
        return

    text_fields: set[str] = set()
    for row in rows:
        metadata = json.loads(row.get("metadata") or "{}")
        text_fields |= {name for name, value in metadata.items() if isinstance(value, str | list)}

    text_fields -= {OMITTED, SIDECAR_ERROR}
    if text_fields:
        advice = f"set `caption_column` to one of {', '.join(sorted(text_fields))}"
    else:
        advice = "add a column `caption`, or a.txt next to a.jpg"
    raise ConfigError(
        f"source `{source.name}`: the first {num_samples:,} samples have no caption: "
        f"{advice}, or {source.modality.without_captions}"
    )


def has_faces(samples: Iterable[dict[str, Any]]) -> bool:
    """Return whether any sample's metadata has the field with face bounding boxes."""
    return FACES in list_fields(sample.get("metadata") for sample in samples)


def list_fields(metadata: Iterable[str | None]) -> set[str]:
    """Return the names of the fields that any of these JSON objects has."""
    objects = (value for value in map(parse_metadata, metadata) if isinstance(value, dict))
    return {name for value in objects for name in value}


def _check_root(
    storage: Storage, source: Source, entries: list[SourceEntry], previous: TableRecord
) -> None:
    """Raise ConfigError if a new root folder would change the ids of already indexed files.

    Ids are derived from paths relative to the root. They change if the user widens or narrows
    ``path`` while the files stay where they are.
    """
    old_root = previous.metadata.get("path", "")
    root = source.storage.root
    is_nested = old_root.startswith(f"{root}/") or root.startswith(f"{old_root}/")
    if not is_nested:
        return

    paths = {source.storage.path(entry.uri) for entry in entries}
    for listing in previous.metadata.get("files", ()):
        old_uris = storage.read_table(listing, ["uri"])["uri"].to_pylist()
        if any(f"{old_root}/{uri}" in paths for uri in old_uris):
            raise ConfigError(
                f"source `{source.name}`: its folder was {old_root} and is {root} now, so all "
                "samples would get new ids, also forgotten ones: restore `path`, and use `exclude` "
                "or another source"
            )


def _find_errors(source: Source, samples: list[dict[str, Any]]) -> Iterator[dict[str, str] | None]:
    """Lazily yield each sample's error, or None if it has none.

    Samples in tables are read to find out. For folders, tars, edits and URLs, only the errors from
    indexing are reported.
    """
    is_listed = source.lists_media or not source.modality.reads_first_rows
    has_content = bool(source.modality.columns(source))
    should_read = (
        has_content and not is_listed and not any(is_url(sample["uri"]) for sample in samples)
    )
    for start in range(0, len(samples), READ_SAMPLES):
        rows = pa.Table.from_pylist(samples[start : start + READ_SAMPLES], BARE_SAMPLES)
        if should_read:
            rows = read_media(source, rows)
        yield from rows["error"].to_pylist()


def first_samples(source: Source, entries: Iterable[SourceEntry], count: int) -> pa.Table:
    """Return up to ``count`` rows of `samples` from the first file of a source."""
    first_file = files_table(itertools.islice(entries, 1))
    samples = list(itertools.islice(index_files(source, first_file), count))
    return pa.Table.from_pylist(samples, BARE_SAMPLES)
