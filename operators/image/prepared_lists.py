"""Convert the text files of a blocklist to sorted arrays, once per machine and version of a file.

The arrays are memory-mapped from the user's cache folder. All workers of a machine share their
pages, and a look-up reads only a few of them. They are not in the workspace, because the owners of
such lists do not allow copies to be passed on.
"""

import fcntl
import posixpath
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
import xxhash
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.recipe_paths import similar_path
from nextscale.infra.schema import digest
from nextscale.infra.store.folders import cache_root
from nextscale.infra.store.storage import Storage, version_of

Arrays = dict[str, NDArray[Any]]

FORMAT = 1  # of the arrays; increase it if entries are normalised in another way
CHUNKS = 16  # of 16 bits in a PDQ hash
MAX_DISTANCE = 2 * CHUNKS - 1  # hashes this close differ by at most one bit in some chunk
_FLIPS = np.array([0, *(1 << bit for bit in range(16))])
_URL = re.compile(r"(?:https?:)?/*(?:[^/?#]*@)?(\[[^\]]*\]|[^/?#:]*)[^/?#]*([^?#]*)([^#]*)", re.I)
# What a line contains, and a pattern whose group is the entry. The output of md5sum, and lines of
# a hosts file, are allowed.
_LINES = {
    "domains": ("a domain", r"(?:(?:0\.0\.0\.0|127\.0\.0\.1)\s+)?(?:\*?\.)?([\w.-]+)\s*(?:#.*)?"),
    "urls": ("a URL", r"((?:(?i:https?:)?//|[\w-]+\.[\w.:-]+/).+)"),
    "md5": ("32 hex digits", r"([0-9a-fA-F]{32})(?:[\s,].*)?"),
    "sha256": ("64 hex digits", r"([0-9a-fA-F]{64})(?:[\s,].*)?"),
    "pdq": ("64 hex digits", r"([0-9a-fA-F]{64})(?:[\s,].*)?"),
}
KINDS = tuple(_LINES)


def split_url(url: str) -> tuple[str, str]:
    """Return the host and the rest of a URL, equal for all of its usual spellings.

    Scheme, user, port and fragment are left out.
    """
    text = re.sub(r"[\t\r\n]", "", url.strip()).replace("&amp;", "&").replace("\\", "/")
    match = _URL.match(text)
    assert match is not None  # all groups may be empty
    path = posixpath.normpath("/" + unquote(match[2]).lstrip("/"))
    return _ascii_host(unquote(match[1])), path + unquote(match[3])


def _ascii_host(host: str) -> str:
    if not host.isascii():
        with suppress(UnicodeError):
            host = host.encode("idna").decode()
    return host.lower().rstrip(".")


def key_of(kind: str, entry: str) -> int:
    """Return 64 bits that stand for an entry of an exact kind.

    With 10 million entries, one of 2 * 10**12 other values has the key of an entry.
    """
    if kind in ("md5", "sha256"):
        return int(entry[:16], 16)
    text = _ascii_host(entry) if kind == "domains" else "".join(split_url(entry))
    return xxhash.xxh3_64_intdigest(text.encode(errors="replace"))


def contains(arrays: Arrays, key: int) -> bool:
    """Return whether a list of an exact kind has the entry with this `key_of`."""
    keys = arrays["keys"]
    index = keys.searchsorted(np.uint64(key))  # an int would convert the whole array
    return bool(index < len(keys) and keys[index] == key)


def contains_near(arrays: Arrays, hashes: NDArray[np.uint8], max_distance: int) -> bool:
    """Return whether a PDQ list has an entry within ``max_distance`` bits of any of the hashes.

    ``hashes`` has the shape (count, 32). Multi-index hashing (M. Norouzi et al., arXiv:1307.2982)
    compares each with 0.4% of a list of random entries, and misses none up to `MAX_DISTANCE`.
    """
    entries, rows, starts = arrays["hashes"], arrays["rows"], arrays["starts"]
    for query in hashes:
        buckets = ((query.view("<u2") + (np.arange(CHUNKS) << 16))[:, None] ^ _FLIPS).ravel()
        first, sizes = starts[buckets], starts[buckets + 1] - starts[buckets]
        places = np.repeat(first - (sizes.cumsum() - sizes), sizes) + np.arange(sizes.sum())
        different = entries.take(rows[places], axis=0).view(np.uint64) ^ query.view(np.uint64)
        if (np.bitwise_count(different).sum(axis=1) <= max_distance).any():
            return True
    return False


def file_version(kind: str, path: str) -> str:
    """Return a text that changes with a list, without reading it. Raises ConfigError."""
    storage = Storage(path)
    if not storage.is_file():
        advice = f"check the path{similar_path(path)}"
        raise ConfigError(f"blocklist.{kind}: {path} is not a file: {advice}")
    info = storage.fs.info(storage.root)
    return digest(str(FORMAT), str(info["size"]), str(info.get("mtime") or version_of(info)))


def open_list(kind: str, path: str) -> Arrays:
    """Return the arrays of a list. Raises ConfigError for a missing file or an invalid line."""
    folder = cache_root() / "blocklists" / digest(kind, Storage(path).root)
    return _open_version(kind, path, folder / file_version(kind, path))


@lru_cache(maxsize=256)
def _open_version(kind: str, path: str, folder: Path) -> Arrays:
    folder.parent.mkdir(0o700, parents=True, exist_ok=True)
    with folder.parent.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the other workers wait, and use the result
        if not folder.exists():
            for earlier in folder.parent.iterdir():
                shutil.rmtree(earlier)
            (unfinished := folder.with_name("unfinished")).mkdir()
            for name, array in _build_arrays(kind, _read_entries(kind, path)).items():
                np.save(unfinished / name, array)
            unfinished.rename(folder)
        return {file.stem: np.asarray(np.load(file, mmap_mode="r")) for file in folder.iterdir()}


def _read_entries(kind: str, path: str) -> Iterator[str]:
    expected, pattern = _LINES[kind]
    storage, parse = Storage(path), re.compile(pattern).fullmatch
    options = {"compression": "infer", "encoding": "utf-8-sig", "errors": "replace"}
    try:
        with storage.fs.open(storage.root, "rt", **options) as file:
            for number, line in enumerate(map(str.strip, file), 1):
                if match := parse(line):
                    yield match[1]
                elif line and not line.startswith("#"):
                    raise ConfigError(
                        f"blocklist.{kind}: line {number} of {path} is {line[:80]!r}, expected "
                        f"{expected}: correct the line, or start it with #"
                    )
    except (OSError, EOFError) as error:
        raise ConfigError(
            f"blocklist.{kind}: cannot read {path} ({error}): copy it again"
        ) from None


def _build_arrays(kind: str, entries: Iterable[str]) -> Arrays:
    if kind != "pdq":
        return {"keys": np.sort(np.fromiter((key_of(kind, entry) for entry in entries), np.uint64))}
    hashes = np.fromiter(map(bytes.fromhex, entries), "S32").view(np.uint8).reshape(-1, 32)
    chunks = hashes.view("<u2").T
    # Bucket 65,536 c + v contains the rows whose chunk c has the value v.
    rows = np.concatenate([chunk.argsort(kind="stable").astype(np.uint32) for chunk in chunks])
    sizes = np.concatenate([[0], *(np.bincount(chunk, minlength=1 << 16) for chunk in chunks)])
    return {"hashes": hashes, "rows": rows, "starts": sizes.cumsum()}
