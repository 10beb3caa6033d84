"""Recognise the files that nextscale has written, because only these may be deleted or changed.

A workspace may be the folder of a project, in which ``videos/cats`` or ``media`` also contain files
of the user. The names of our files contain a hash, or start with an underscore.

Add every new kind of file to the patterns here, or it is never deleted. A new top-level folder also
needs an entry in `tools.forget.purge_versions`.
"""

import re

from nextscale.infra.store.part_files import PARQUET_SUFFIXES
from nextscale.infra.store.storage import TEMPORARY, Storage

SUMMARIES = "summaries"
"""The folder with the counts and the subset of each large dataset."""
_NAMES = (
    r"_(table|index|complete|mix|tag)\.json",
    r"_(draws|facts|files|former|state|units|without_media)/.+",
    r"_(settings|pins)/[0-9a-f]{12}\.json",
    r"_versions/[0-9]{13}\.json",
    r"v-[0-9a-f]{12}/.+",  # A version of packs.
    # A part starts with its origin, unlike names that end with a UUID or a time.
    r"(all|[^/]+-[0-9]{5,6}(-[0-9]+of[0-9]+)?)-[0-9a-f]{12}\.(pq|rows)",
    r"[0-9]{7}-[0-9a-f]{32}\.(parquet|index)",  # The store of paid results.
    r"[0-9a-f]{12}\.faiss",
    r"[0-9a-f]{12}/_(run\.json|rank-[0-9-]+\.(jsonl|parquet))",  # The trace of a training run.
    r"_counts\.json|_subset-[0-9a-f]{12}\.tar",
)
_OWN = re.compile(rf"/({'|'.join(_NAMES)})$")
_DOWNLOADS = re.compile(r"/[0-9a-f]{32}\.bin$")


def is_own_file(path: str) -> bool:
    """Return whether nextscale wrote a file in a table or a folder like ``media``, by its name."""
    pattern = _DOWNLOADS if path.startswith("media/") else _OWN
    return bool(pattern.search(path) or TEMPORARY.search(path))


def own_files(storage: Storage, folder: str) -> list[str]:
    """List the files that nextscale wrote below a folder, and skip the user's files."""
    return [path for path, _, _ in storage.find(folder) if is_own_file(path)]


def own_parquet_files(storage: Storage, folder: str) -> list[str]:
    """List nextscale's Parquet files below a folder, including old versions and unfinished work."""
    return [path for path in own_files(storage, folder) if path.endswith(PARQUET_SUFFIXES)]


def parquet_files(storage: Storage, folder: str, column: str) -> list[str]:
    """List nextscale's Parquet files below a folder that have the given column."""
    files = own_parquet_files(storage, folder)
    return [path for path in files if column in storage.read_rows(path, []).column_names]
