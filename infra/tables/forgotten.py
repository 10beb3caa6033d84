"""The takedown list, which keeps removed samples out of later runs, even if a source has them.

``forgotten/<name>.json`` contains salted hashes of their ids and of their content, from which
neither can be read. All files have the same salt, so that a value is hashed once for any number of
requests. ``images`` has a `RemovedImage` for each removed image. These cannot be salted, because
copies are only similar. ``reread`` has the salted ids of samples that may show such an image, and
that the next run must therefore read again, and their salted contents.

Indexing replaces a listed row by a *tombstone*, which contains nothing of the sample but lets the
funnel count it. The list has the sizes of removed files, by which it finds them under new names.
"""

import hashlib
import math
import re
import secrets
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import FORGOTTEN, SAMPLES, UNCERTAIN_COPY, Content, digest, sample_id
from nextscale.infra.store.storage import Storage

FOLDER = "forgotten"
PENDING = "removal.json"
"""This file holds the ids during a takedown, so that an interrupted takedown can resume."""
UNFINISHED = "a removal of samples is not finished: run `nextscale forget RECIPE` without options"
TOMBSTONE = "forgotten://"
"""The prefix of a tombstone's key and URI."""
ERROR = {"stage": "forget", "type": FORGOTTEN, "message": "the sample was removed on request"}
SPAN_SUFFIX = "[#&]t=[0-9.,]+$"  # This pattern matches the times at the end of a clip's key.
_MOMENT_S = 0.25  # A removed clip is listed at these intervals of its video.
_BATCH_ROWS = 8_192
_ANY_SIZE = "size/any"
_MAX_MOMENTS = 57_600  # A table may state any span, so only its first four hours are compared.


def hold_error(takedown: str) -> dict[str, str]:
    """Return the error of a sample that may show an image which a takedown has removed."""
    message = f"an image resembles one that {takedown} has removed. `keep` admits the sample"
    return {"stage": ERROR["stage"], "type": UNCERTAIN_COPY, "message": message}


def require_finished(storage: Storage) -> None:
    """Raise ConfigError if an unfinished takedown may have left its samples in the workspace."""
    if storage.exists(PENDING):
        raise ConfigError(f"{storage.root}: {UNFINISHED}")


class RemovedImage(NamedTuple):
    """What the list keeps of an image (see `operators.same_image`)."""

    phash: int
    colours: bytes = b""  # Its 4 x 4 colours, if they are known.
    marks: Sequence[bytes] = ()  # A small patch of each known lookalike.

    def __str__(self) -> str:
        return " ".join(
            [f"{self.phash:016x}", *(item.hex() for item in (self.colours, *self.marks))]
        )

    @classmethod
    def parse(cls, text: str) -> "RemovedImage":
        phash, _, rest = text.partition(" ")
        colours, *marks = map(bytes.fromhex, rest.split(" "))
        return cls(int(phash, 16), colours, marks)


class RemovedImages(NamedTuple):
    """The images of all takedowns."""

    hashes: NDArray[np.uint64]
    images: list[tuple[str, RemovedImage]]  # Each has the path of its takedown's file.


def add(
    storage: Storage, values: Iterable[str], images: Iterable[str] = (), reread: Iterable[str] = ()
) -> str:
    """Add a takedown to the list, and return the path of its file.

    The caller must hold `leases.lock_workspace`.

    Args:
        storage: The workspace.
        values: Sample ids and contents, of which salted hashes are stored.
        images: The text of each `RemovedImage`.
        reread: The ids and contents of the samples that must be compared with the list again.
    """
    existing_salt = next(iter(_hashes(storage)), None)
    salt = existing_salt or secrets.token_hex(16)
    lists = {
        "hashes": sorted(_hash(salt, value) for value in values),
        "images": sorted(images),
        "reread": sorted(_hash(salt, value) for value in reread),
    }
    path = f"{FOLDER}/{digest(salt, *(item for items in lists.values() for item in items))}.json"
    storage.write_json(path, {"salt": salt, **lists})
    return path


def entry_to_allow(content_hash: str) -> str:
    """Return the value for the list that admits a file although its perceptual hash is listed."""
    return f"{content_hash}/other-image"


def is_other_image(storage: Storage, takedown: str, content_hash: str) -> bool:
    """Return whether the takedown with a path has found that a file has none of its images."""
    salt, hashes = _read_takedown(storage, takedown)
    return _hash(salt, entry_to_allow(content_hash)) in hashes


@lru_cache(maxsize=64)
def _read_takedown(storage: Storage, path: str) -> tuple[str, frozenset[str]]:
    content = storage.read_json(path)
    return content["salt"], frozenset(content["hashes"])


def list_images(storage: Storage) -> RemovedImages:
    """Return what the list keeps of the removed images."""
    return _read_images(storage, tuple(storage.names(FOLDER)))


@lru_cache(maxsize=4)
def _read_images(storage: Storage, names: tuple[str, ...]) -> RemovedImages:
    images = [
        (path, RemovedImage.parse(text))
        for path in (f"{FOLDER}/{name}" for name in names)
        for text in storage.read_json(path).get("images", ())
    ]
    return RemovedImages(np.array([image.phash for _, image in images], np.uint64), images)


def count_rereads(storage: Storage, ids: Iterable[str]) -> list[int]:
    """Return for each sample or content how many takedowns have asked to read it again."""
    counts_by_salt = _read_rereads(storage, tuple(storage.names(FOLDER))).items()
    return [sum(counts[_hash(salt, id_)] for salt, counts in counts_by_salt) for id_ in ids]


def name_admission(storage: Storage, content_hash: str) -> str:
    """Return what a new `keep` admits: a content, despite the takedowns that have held it so far.

    A person has not seen a later file or takedown, so either of them changes the result.
    """
    [num_takedowns] = count_rereads(storage, [content_hash])
    return digest(content_hash, str(num_takedowns))


def count_all_rereads(storage: Storage) -> int:
    """Return the sum of `count_rereads` over all samples."""
    counts_by_salt = _read_rereads(storage, tuple(storage.names(FOLDER)))
    return sum(counts.total() for counts in counts_by_salt.values())


@lru_cache(maxsize=4)
def _read_rereads(storage: Storage, names: tuple[str, ...]) -> dict[str, Counter[str]]:
    counts: dict[str, Counter[str]] = {}
    for content in (storage.read_json(f"{FOLDER}/{name}") for name in names):
        if content.get("reread"):
            counts.setdefault(content["salt"], Counter()).update(content["reread"])
    return counts


def entries_for_size(size_bytes: int | None) -> list[str]:
    """Return the values for the list by which `may_be_listed` selects a file of this size."""
    return [_ANY_SIZE, f"size/{size_bytes}"]


def may_be_listed(storage: Storage, sizes: Iterable[int | None]) -> list[bool]:
    """Return for each size in bytes, or None, whether such a file may be a removed one."""
    entries = [f"size/{size}" if size else _ANY_SIZE for size in sizes]
    listed = find(storage, set(entries))
    return [entry in listed for entry in entries]


def entries_to_block(content: Content) -> list[str]:
    """Return the values for the takedown list that keep a content out of later runs."""
    if is_whole(content):
        return [content.content_hash]
    moments = _moments(content)
    entries = [_partly_removed(content), _span(content)]
    if content.end_s is None:
        return [*entries, f"{content.content_hash}/from-{moments.start}"]
    return [*entries, *(f"{content.content_hash}/{moment}" for moment in moments)]


def _overlapping_entries(clip: Content) -> Iterator[str]:
    """Yield the values of which the takedown list has one if a removed clip overlaps this one."""
    moments = _moments(clip)
    yield _span(clip)
    yield from (f"{clip.content_hash}/{moment}" for moment in moments)
    # A removed clip without an end is listed by its start.
    starts = range(max(0, moments.start - _MAX_MOMENTS), moments.stop)
    yield from (f"{clip.content_hash}/from-{start}" for start in starts)


def is_whole(content: Content) -> bool:
    """Return whether a content is more than a span of a video."""
    return not content.start_s and content.end_s is None


def _partly_removed(content: Content) -> str:
    return f"{content.content_hash}/part"


def _span(clip: Content) -> str:
    return f"{clip.content_hash}/{clip.start_s or 0.0}-{clip.end_s}"


def _moments(clip: Content) -> range:
    """Return the numbers of a clip's moments, which any other cut of this footage has too."""
    first = math.ceil((clip.start_s or 0.0) / _MOMENT_S)
    stop = min((clip.end_s or math.inf) / _MOMENT_S, first + _MAX_MOMENTS)
    return range(first, math.ceil(stop))


def named_content(sample: Mapping[str, Any]) -> Content:
    """Return what the key of a row of `samples` stands for, whatever bytes its file has now.

    All clips of a video have the id of the uncut video in place of a hash.
    """
    if sample["start_s"] is None and sample["end_s"] is None:
        return Content(sample["sample_id"])
    video_id = sample_id(sample["source"], re.sub(SPAN_SUFFIX, "", sample["key"]))
    return Content(video_id, sample["start_s"], sample["end_s"])


def are_listed(storage: Storage, samples: Iterable[Sequence[Content]]) -> list[bool]:
    """Return for each sample, given its contents, whether a takedown has removed any of them."""
    hashes_by_salt = _hashes(storage)

    def has_any(values: Iterable[str]) -> bool:
        return bool(_tombstone_keys(hashes_by_salt, values))

    def is_listed(content: Content) -> bool:
        if has_any([content.content_hash]):
            return True
        if not has_any([_partly_removed(content)]):
            return False
        return is_whole(content) or has_any(_overlapping_entries(content))

    return [bool(hashes_by_salt) and any(map(is_listed, contents)) for contents in samples]


def copy_list(source: Storage, target: Storage) -> None:
    """Copy the takedown list to another workspace, so that it excludes the same samples."""
    for name in source.names(FOLDER):
        target.write(f"{FOLDER}/{name}", source.read(f"{FOLDER}/{name}"))


def exist(storage: Storage) -> bool:
    """Return whether the workspace has a takedown list."""
    return bool(storage.names(FOLDER))


def find(storage: Storage, values: Iterable[str | None]) -> set[str]:
    """Return the given sample ids or content hashes that are on the takedown list."""
    return set(tombstone_keys(storage, values))


def tombstone_keys(storage: Storage, values: Iterable[str | None]) -> dict[str, str]:
    """Map each given id or content hash that is on the takedown list to an anonymous key."""
    return _tombstone_keys(_hashes(storage), values)


def _tombstone_keys(
    hashes_by_salt: dict[str, set[str]], values: Iterable[str | None]
) -> dict[str, str]:
    """Map each value whose salted hash is on the takedown list to the key of its tombstone."""
    if not hashes_by_salt:
        return {}

    keys = {}
    for value in filter(None, values):
        for salt, listed_hashes in hashes_by_salt.items():
            salted_hash = _hash(salt, value)
            if salted_hash in listed_hashes:
                keys[value] = TOMBSTONE + salted_hash
    return keys


def hide_name(storage: Storage, id_: str) -> str:
    """Return the key of the tombstone for a sample. The workspace must have a takedown list."""
    # There is normally one salt. With several, `min` makes the choice reproducible.
    return TOMBSTONE + _hash(min(_hashes(storage)), id_)


def replace_by_tombstones(
    storage: Storage, samples: pa.Table, returned: Iterable[int] = ()
) -> pa.Table:
    """Replace each sample on the takedown list by an anonymous row, and keep the row order.

    ``returned`` are the numbers of further rows, whose media are on the list.
    """
    hashes_by_salt = _hashes(storage)
    if not hashes_by_salt:
        return samples

    names = ["sample_id", "source", "key", "content_hash", "start_s", "end_s"]
    contents = (_indexed_contents(row) for row in _iterate_rows(samples.select(names)))
    # The listing of a folder has already replaced the keys of removed files.
    is_tombstone = [key.startswith(TOMBSTONE) for key in samples["key"].to_pylist()]
    for position in returned:
        is_tombstone[position] = True
    positions = np.flatnonzero(np.logical_or(are_listed(storage, contents), is_tombstone))

    erased_columns = dict.fromkeys(set(SAMPLES.names) - {"source", "media"})
    tombstones = []
    for row in samples.take(positions).to_pylist():
        # There is normally one salt. With several, `min` makes the choice reproducible.
        key = TOMBSTONE + _hash(min(hashes_by_salt), row["sample_id"])
        tombstone = row | erased_columns
        tombstone.update(sample_id=sample_id(row["source"], key), key=key, uri=key, error=ERROR)
        tombstones.append(tombstone)

    # Append the tombstones, and then select each at the position of the row that it replaces.
    combined = pa.concat_tables([samples, pa.Table.from_pylist(tombstones, samples.schema)])
    order = np.arange(len(samples))
    order[positions] = len(samples) + np.arange(len(positions))
    return combined.take(order)


def _iterate_rows(table: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield a table's rows without holding all of them as Python objects."""
    for batch in table.to_batches(_BATCH_ROWS):
        yield from batch.to_pylist()


def _indexed_contents(sample: Mapping[str, Any]) -> list[Content]:
    """Return what identifies a row of `samples` before its media are read."""
    contents = [named_content(sample)]
    if sample["content_hash"]:
        contents.append(Content(sample["content_hash"], sample["start_s"], sample["end_s"]))
    return contents


def _hashes(storage: Storage) -> dict[str, set[str]]:
    """Return the takedown list by salt. A file from another workspace may have another salt."""
    return _read(storage, tuple(storage.names(FOLDER)))


@lru_cache(maxsize=4)  # The names suffice as a cache key, because the files never change.
def _read(storage: Storage, names: tuple[str, ...]) -> dict[str, set[str]]:
    """Read the named files of the takedown list, and merge their hashes by salt."""
    hashes: dict[str, set[str]] = {}
    for name in names:
        content = storage.read_json(f"{FOLDER}/{name}")
        hashes.setdefault(content["salt"], set()).update(content["hashes"])
    return hashes


def _hash(salt: str, value: str) -> str:
    return hashlib.blake2b(f"{salt}{value}".encode(), digest_size=16).hexdigest()
