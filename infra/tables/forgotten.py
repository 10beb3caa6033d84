"""Samples that were removed on request, and must not return while their source contains them.

``forgotten/<name>.json`` contains salted hashes of their ids, from which the ids cannot be read.
All files have the same salt, so that a sample is hashed once for any number of requests.
"""

import hashlib
import secrets
from collections.abc import Iterable
from functools import lru_cache

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import Storage

FOLDER = "forgotten"
PENDING = "removal.json"
"""Contains the ids while a removal is in progress, so that an interrupted one can resume."""
UNFINISHED = "a removal of samples is not finished: run `nextscale forget RECIPE` without options"


def require_finished(storage: Storage) -> None:
    """Raise ConfigError if the workspace may still contain samples whose removal has started."""
    if storage.exists(PENDING):
        raise ConfigError(f"{storage.root}: {UNFINISHED}")


def add(storage: Storage, sample_ids: Iterable[str]) -> None:
    """Add samples to the list. Needs `leases.lock_workspace`."""
    salt = next(iter(_hashes(storage)), None) or secrets.token_hex(16)
    hashes = sorted(_hash(salt, id_) for id_ in sample_ids)
    storage.write_json(f"{FOLDER}/{digest(salt, *hashes)}.json", {"salt": salt, "hashes": hashes})


def exist(storage: Storage) -> bool:
    """Return whether any sample was removed on request."""
    return bool(storage.names(FOLDER))


def find(storage: Storage, sample_ids: Iterable[str]) -> set[str]:
    """Return those of these samples that are on the list."""
    lists = _hashes(storage).items()
    return {id_ for id_ in sample_ids if any(_hash(salt, id_) in ids for salt, ids in lists)}


def drop(storage: Storage, samples: pa.Table) -> pa.Table:
    """Return samples without those that are on the list."""
    ids = samples["sample_id"].to_pylist()
    found = find(storage, ids)
    if not found:
        return samples
    return samples.filter(pa.array([id_ not in found for id_ in ids], pa.bool_()))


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


def _hash(salt: str, sample_id: str) -> str:
    return hashlib.blake2b(f"{salt}{sample_id}".encode(), digest_size=16).hexdigest()
