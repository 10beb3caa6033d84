"""The takedown list, which keeps removed samples out of later runs, even if a source has them.

``forgotten/<name>.json`` contains salted hashes of their ids and of their content, from which
neither can be read. All files have the same salt, so that a value is hashed once for any number of
requests.

Indexing replaces a listed row by a *tombstone*, which contains nothing of the sample but lets the
funnel count it. A file with a new name is only recognised when it is downloaded or first scored.
"""

import hashlib
import math
import re
import secrets
from collections.abc import Iterable
from functools import lru_cache, reduce

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import FORGOTTEN, SAMPLES, digest, sample_id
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


def require_finished(storage: Storage) -> None:
    """Raise ConfigError if an unfinished takedown may have left its samples in the workspace."""
    if storage.exists(PENDING):
        raise ConfigError(f"{storage.root}: {UNFINISHED}")


def add(storage: Storage, values: Iterable[str]) -> None:
    """Add sample ids and content hashes to the takedown list, as salted hashes.

    The caller must hold `leases.lock_workspace`.
    """
    existing_salt = next(iter(_hashes(storage)), None)
    salt = existing_salt or secrets.token_hex(16)
    hashes = sorted(_hash(salt, value) for value in values)
    storage.write_json(f"{FOLDER}/{digest(salt, *hashes)}.json", {"salt": salt, "hashes": hashes})


def moments_of_clip(source: str, key: str, start_s: float, end_s: float) -> list[str]:
    """Return ids for the moments of a video that the clip with this key shows.

    A clip's own id changes if its video is cut differently, but the ids of its moments do not.
    """
    video_key = re.sub(SPAN_SUFFIX, "", key)
    moments = range(math.ceil(start_s / _MOMENT_S), math.ceil(end_s / _MOMENT_S))
    return [digest(source, video_key, str(moment)) for moment in moments]


def partial_videos_marker(source: str) -> str:
    """Return the entry that is listed if only some clips of a source's video were removed."""
    return digest(source, "partly removed videos")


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


def replace_by_tombstones(storage: Storage, samples: pa.Table) -> pa.Table:
    """Replace each sample on the takedown list by an anonymous row, and keep the row order."""
    hashes_by_salt = _hashes(storage)
    if not hashes_by_salt:
        return samples

    listed_ids = list(_tombstone_keys(hashes_by_salt, samples["sample_id"].to_pylist()))
    listed_hashes = list(_tombstone_keys(hashes_by_salt, samples["content_hash"].to_pylist()))
    masks = (
        pc.is_in(samples["sample_id"], pa.array(listed_ids, pa.string())),
        pc.is_in(samples["content_hash"], pa.array(listed_hashes, pa.string())),
        # The listing of a folder, or the cutting of a video, has already replaced these keys.
        pc.starts_with(samples["key"], TOMBSTONE),
    )
    positions = np.flatnonzero(reduce(pc.or_, masks))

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
