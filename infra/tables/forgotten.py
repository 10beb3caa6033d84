"""Samples that were removed on request, and must not return while their source contains them.

``forgotten/<name>.json`` contains salted hashes of their ids and of their content, from which
neither can be read. All files have the same salt, so that a value is hashed once for any number of
requests.

Indexing replaces a listed row by a *tombstone*, which contains nothing of the sample but lets the
funnel count it. A file with a new name is only recognised when it is downloaded or first scored.
"""

import hashlib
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
"""Contains the ids while a removal is in progress, so that an interrupted one can resume."""
UNFINISHED = "a removal of samples is not finished: run `nextscale forget RECIPE` without options"
TOMBSTONE = "forgotten://"
"""The start of the key and the uri of a tombstone."""
ERROR = {"stage": "forget", "type": FORGOTTEN, "message": "the sample was removed on request"}


def require_finished(storage: Storage) -> None:
    """Raise ConfigError if the workspace may still contain samples whose removal has started."""
    if storage.exists(PENDING):
        raise ConfigError(f"{storage.root}: {UNFINISHED}")


def add(storage: Storage, values: Iterable[str]) -> None:
    """Add ids of samples and hashes of their content to the list. Needs `leases.lock_workspace`."""
    salt = next(iter(_hashes(storage)), None) or secrets.token_hex(16)
    hashes = sorted(_hash(salt, value) for value in values)
    storage.write_json(f"{FOLDER}/{digest(salt, *hashes)}.json", {"salt": salt, "hashes": hashes})


def copy_list(source: Storage, target: Storage) -> None:
    """Keep the same samples out of another workspace."""
    for name in source.names(FOLDER):
        target.write(f"{FOLDER}/{name}", source.read(f"{FOLDER}/{name}"))


def exist(storage: Storage) -> bool:
    """Return whether any sample was removed on request."""
    return bool(storage.names(FOLDER))


def find(storage: Storage, values: Iterable[str | None]) -> set[str]:
    """Return the ids or content hashes that are on the list."""
    return set(tombstone_keys(storage, values))


def tombstone_keys(storage: Storage, values: Iterable[str | None]) -> dict[str, str]:
    """Return the listed ids or content hashes, each with a key that does not reveal it."""
    return _tombstone_keys(_hashes(storage), values)


def _tombstone_keys(lists: dict[str, set[str]], values: Iterable[str | None]) -> dict[str, str]:
    keys = {}
    for value in filter(None, values if lists else ()):
        for salt, listed in lists.items():
            salted = _hash(salt, value)
            if salted in listed:
                keys[value] = TOMBSTONE + salted
    return keys


def replace_by_tombstones(storage: Storage, samples: pa.Table) -> pa.Table:
    """Return rows of `samples` in the same order, with a tombstone in place of each listed one."""
    lists = _hashes(storage)
    if not lists:
        return samples
    listed_ids = list(_tombstone_keys(lists, samples["sample_id"].to_pylist()))
    listed_hashes = list(_tombstone_keys(lists, samples["content_hash"].to_pylist()))
    masks = (
        pc.is_in(samples["sample_id"], pa.array(listed_ids, pa.string())),
        pc.is_in(samples["content_hash"], pa.array(listed_hashes, pa.string())),
        pc.starts_with(samples["key"], TOMBSTONE),  # The listing of a folder already hides names.
    )
    positions = np.flatnonzero(reduce(pc.or_, masks))
    tombstones = []
    for row in samples.take(positions).to_pylist():
        key = TOMBSTONE + _hash(min(lists), row["sample_id"])
        tombstone = row | dict.fromkeys(set(SAMPLES.names) - {"source", "media"})
        tombstone.update(sample_id=sample_id(row["source"], key), key=key, uri=key, error=ERROR)
        tombstones.append(tombstone)
    order = np.arange(len(samples))
    order[positions] = len(samples) + np.arange(len(positions))
    return pa.concat_tables([samples, pa.Table.from_pylist(tombstones, samples.schema)]).take(order)


def _hashes(storage: Storage) -> dict[str, set[str]]:
    """Return the hashes of all files by salt. Files from another workspace may have their own."""
    return _read(storage, tuple(storage.names(FOLDER)))


@lru_cache(maxsize=4)  # the files never change
def _read(storage: Storage, names: tuple[str, ...]) -> dict[str, set[str]]:
    hashes: dict[str, set[str]] = {}
    for name in names:
        content = storage.read_json(f"{FOLDER}/{name}")
        hashes.setdefault(content["salt"], set()).update(content["hashes"])
    return hashes


def _hash(salt: str, value: str) -> str:
    return hashlib.blake2b(f"{salt}{value}".encode(), digest_size=16).hexdigest()
