"""Find the tables and tars of a source by extension, and describe its other files."""

import re
from collections.abc import Iterable

from nextscale.pipelines.sources.compressed import compression_of, is_packed
from nextscale.pipelines.sources.source import File, Modality, Source, SourceEntry

# Names with a dot (but not ``./a.jpg``), and what macOS, Synology, Windows, Spark and Delta add.
_HIDDEN = re.compile(
    r"(^|/)(\.(?!\.?/)|(__MACOSX|@eaDir|#recycle|\$RECYCLE\.BIN|_temporary|_delta_log)/)"
)
_COMPRESSED = re.compile(
    rb"(?P<gz>\x1f\x8b\x08)|(?P<zst>\x28\xb5\x2f\xfd)|(?P<bz2>BZh[1-9]1AY)|(?P<xz>\xfd7zXZ)"
    rb"|(?P<zip>PK\x03\x04)"
)
TABLES = {  # the extensions of the files of each kind, without those of their compression
    "webdataset": ("tar",),
    "parquet": ("parquet", "pq", "arrow"),
    "jsonl": ("jsonl", "ndjson", "json"),
    "csv": ("csv", "tsv"),
}
MAX_PIECES = 16  # of a file in which finding the rows of a piece requires all rows before them
LARGE_BYTES = 16 << 20  # of a compressed file that forms a part of its own
# What to do if a source only contains files with these extensions.
_FIXES = {
    "tfrecord": "write tars instead (`output_format=webdataset` of img2dataset)",
} | dict.fromkeys("txz lz4 zip 7z rar".split(), "unpack the compressed files")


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


def table_suffix(uri: str) -> str:
    """Return the extension of a file's content: ``jsonl`` for ``a.jsonl.gz``."""
    stem, suffix = split_name(uri)
    return "tar" if suffix == "tgz" else split_name(stem)[1] if compression_of(uri) else suffix


def find_tables(source: Source, files: list[File], *suffixes: str) -> list[SourceEntry]:
    """Return the files with these extensions, also compressed ones.

    Raises ValueError if the name of the first one does not state its compression.
    """
    tables = [
        SourceEntry(
            uri, (), size, f"{size}|{version}", is_large=is_packed(uri) and size > LARGE_BYTES
        )
        for uri, size, version in files
        if table_suffix(uri) in suffixes
    ]
    for uri, _, size, *_ in tables[:1]:
        is_plain = size and not is_packed(uri) and table_suffix(uri) != "zip"
        if is_plain and (match := _COMPRESSED.match(source.storage.read(uri, 0, 7))):
            raise ValueError(f"{uri} is compressed: rename it to {uri}.{match.lastgroup}")
    return tables


def piece_bytes(size_bytes: int, min_bytes: int) -> int:
    """Return the size of the pieces of a file that can only be read from its start."""
    return max(min_bytes, -(-size_bytes // MAX_PIECES))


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


def find_fix(modality: Modality, files: Iterable[File]) -> str:
    """Return how a source of a modality can read the largest of these files."""
    for file in sorted(files, key=lambda file: -file.size_bytes):
        suffix = table_suffix(file.uri)
        for kind, suffixes in TABLES.items():
            if suffix in suffixes and kind in modality.kinds:
                return f"set `kind: {kind}`"
        if suffix == "zip" and "folder" in modality.kinds and not modality.is_streamed:
            return "set `kind: folder`"
        if suffix == "tar":
            return "unpack the tars"
        if fix := _FIXES.get(split_name(file.uri)[1]):
            return fix
    return "check `path` and `kind`, or convert them"
