"""Find the tables and tars of a source by extension, and describe its other files."""

import re
from collections.abc import Iterable

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.sources.source import Entry, File, Source

# Names with a dot (but not ``./a.jpg``), and what macOS, Synology, Windows, Spark and Delta add.
_HIDDEN = re.compile(
    r"(^|/)(\.(?!\.?/)|(__MACOSX|@eaDir|#recycle|\$RECYCLE\.BIN|_temporary|_delta_log)/)"
)
# gzip, Zstandard, bzip2, xz, ZIP
_COMPRESSED = re.compile(rb"\x1f\x8b\x08|\x28\xb5\x2f\xfd|BZh[1-9]1AY|\xfd7zXZ|PK\x03\x04")
# What to do if a source only contains files with these extensions.
_FIXES = {
    "tar": "set `kind: webdataset`",
    "parquet": "set `kind: parquet`",
    "csv": "set `kind: csv`",
    "tsv": "set `kind: csv`",
    "arrow": "convert them with `datasets.load_from_disk(FOLDER).to_parquet(FILE)`",
    "tfrecord": "write tars instead (`output_format=webdataset` of img2dataset)",
} | dict.fromkeys("gz tgz zst bz2 xz txz lz4 zip 7z rar".split(), "unpack the compressed files")


def split_name(uri: str) -> tuple[str, str]:
    """Return a path without its extension, and the extension in lower case.

    What follows the dot in ``22.05``, ``a.jpg_large`` or ``a.jpg?w=9`` is not an extension.
    """
    stem, dot, suffix = uri.rpartition(".")
    is_extension = dot and suffix.isalnum() and not suffix.isdigit()
    return (stem, suffix.lower()) if is_extension else (uri, "")


def is_hidden(uri: str) -> bool:
    """Return whether a file is hidden, such as ``._a.jpg``, the macOS metadata of ``a.jpg``."""
    return _HIDDEN.search(uri) is not None


def find_files(storage: Storage) -> list[File]:
    """Return all files that are not hidden, sorted by uri."""
    return [File(*file) for file in storage.find() if not is_hidden(file[0])]


def find_tables(source: Source, files: list[File], *suffixes: str) -> list[Entry]:
    """Return the files with these extensions. Raises ValueError if they are compressed."""
    found = (file for file in files if split_name(file.uri)[1] in suffixes)
    tables = [Entry(uri, (), size, f"{size}|{version}") for uri, size, version in found]
    pattern = rf"\.({'|'.join(suffixes)})\.(gz|zst|bz2|xz|lz4|zip)$"
    packed = [uri for uri, *_ in files if re.search(pattern, uri, re.IGNORECASE)]
    if not packed and tables and tables[0].size_bytes:
        start = source.storage.read(tables[0].uri, 0, 7)
        packed = [tables[0].uri] * bool(_COMPRESSED.match(start))
    if packed:
        raise ValueError(
            f"{packed[0]} is compressed and cannot be read by range: unpack to .{suffixes[0]}"
        )
    return tables


def describe_files(files: Iterable[File]) -> str:
    """Return the number of files per extension, with an example: ``: 3 .md (such as a.md)``."""
    by_suffix: dict[str, list[str]] = {}
    for file in files:
        by_suffix.setdefault(split_name(file.uri)[1], []).append(file.uri)
    counts = sorted(by_suffix.items(), key=lambda item: -len(item[1]))
    texts = [
        f"{len(uris):,} {f'.{s}' if s else 'without extension'} (such as {uris[0]})"
        for s, uris in counts[:5]
    ]
    more = [f"{len(counts) - 5} other extensions"] if len(counts) > 5 else []
    return ": " * bool(texts) + ", ".join(texts + more)


def find_fix(files: Iterable[File]) -> str:
    """Return what to do with a source that only contains these files."""
    suffixes = {split_name(file.uri)[1] for file in files}
    return next(
        (_FIXES[s] for s in _FIXES if s in suffixes), "check `path` and `kind`, or convert them"
    )
