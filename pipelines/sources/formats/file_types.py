"""Find the tables and tars of a source by extension, and describe its other files."""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

from nextscale.infra.arithmetic import ceil_div
from nextscale.pipelines.sources.compressed import JOIN_VOLUMES, compression_of, is_packed
from nextscale.pipelines.sources.records import File, SourceEntry
from nextscale.pipelines.sources.registry import CONTAINER_KINDS
from nextscale.pipelines.sources.source import Modality, Source

# Matches names that start with a dot (but not ``./a.jpg``), and the helper folders of macOS,
# Synology, Windows, Spark and Delta Lake (see `table_formats`).
_HIDDEN = re.compile(
    r"(^|/)(\.(?!\.?/)|(__MACOSX|@eaDir|#recycle|\$RECYCLE\.BIN|_temporary|_delta_log)/)"
)
# Matches the magic bytes of compressed files. Each group is named after the format's extension.
_COMPRESSED = re.compile(
    rb"(?P<gz>\x1f\x8b\x08)|(?P<zst>\x28\xb5\x2f\xfd)|(?P<bz2>BZh[1-9]1AY)|(?P<xz>\xfd7zXZ)"
    rb"|(?P<zip>PK\x03\x04)"
)
_MAGIC_BYTES = 7
IMAGES = frozenset(
    "jpg jpeg jpe jfif mpo png apng webp gif bmp dib tif tiff avif heic heif hif jp2 j2k".split()
)
# A .gif file is an image.
VIDEOS = frozenset(
    "mp4 m4v mov qt mkv webm avi divx mpg mpeg mpe m2v vob ogv ogm ts m2t m2ts mts flv f4v wmv asf "
    "rm rmvb 3gp 3g2 mxf dv y4m".split()
)
# The file extensions for each kind of source, without any compression extension.
TABLES = {
    "webdataset": ("tar",),
    "parquet": ("parquet", "pq", "arrow", "lance"),
    "jsonl": ("jsonl", "ndjson", "json"),
    "csv": ("csv", "tsv"),
    "list": ("txt", "lst", "list", "token"),
}
# Some files can only be parsed from their start, so each piece rereads all earlier pieces. This
# limit on their number bounds the repeated work.
MAX_PIECES = 16
LARGE_BYTES = 16 << 20  # A larger compressed file forms a part of its own.
LIST_ADVICE = "if each line is a text, set `kind: list` and `column_names: [text]`"
_MAX_DESCRIBED_SUFFIXES = 5
# Advice for the user if a source only contains files with these extensions.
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
    if suffix == "tgz":
        return "tar"
    if compression_of(uri):
        _, suffix = split_name(stem)
    return suffix


def table_kind(uri: str) -> str | None:
    """Return the kind of source that reads a table or tar, by its extension, or else None."""
    suffix = table_suffix(uri)
    return next((kind for kind, suffixes in TABLES.items() if suffix in suffixes), None)


def is_table(source: Source, uri: str) -> bool:
    """Return whether a file is one of the tables or tars with a source's samples."""
    patterns = source.table_patterns
    if patterns and not any(uri == pattern or fnmatchcase(uri, pattern) for pattern in patterns):
        return False
    # One JSON object may hold both the samples and their annotations, as in COCO.
    if not source.records and any(joined.covers(uri) for joined in source.annotations):
        return False
    if source.kind in CONTAINER_KINDS:
        return table_kind(uri) == source.kind
    # Unless the recipe names them, tars contain the images of the tables, and texts are notes.
    return table_kind(uri) in (TABLES if patterns else ("parquet", "jsonl", "csv"))


def find_tables(source: Source, files: list[File], *suffixes: str) -> list[SourceEntry]:
    """Return an entry for each file that has one of the extensions, even if it is compressed.

    Raises:
        ValueError: If the first file is compressed, but its name lacks the compression extension.
    """
    tables = []
    for uri, size, version in files:
        if table_suffix(uri) in suffixes:
            is_large = is_packed(uri) and size > LARGE_BYTES
            tables.append(
                SourceEntry(
                    uri,
                    sidecars=(),
                    size_bytes=size,
                    version=f"{size}|{version}",
                    is_large=is_large,
                )
            )

    if tables and tables[0].size_bytes:
        _check_compression_suffix(source, tables[0].uri)
    return tables


def _check_compression_suffix(source: Source, uri: str) -> None:
    """Raise ValueError if a file's first bytes show a compression that its name does not."""
    if is_packed(uri) or table_suffix(uri) == "zip":
        return
    match = _COMPRESSED.match(source.storage.read(uri, 0, _MAGIC_BYTES))
    if match:
        raise ValueError(f"{uri} is compressed: rename it to {uri}.{match.lastgroup}")


def piece_bytes(size_bytes: int, min_bytes: int) -> int:
    """Return the size of the byte ranges (pieces) into which a file is divided for indexing.

    It is at least ``min_bytes``. The file gets at most `MAX_PIECES` pieces, because the task for
    each piece must parse the file from its start.
    """
    return max(min_bytes, ceil_div(size_bytes, MAX_PIECES))


def describe_files(files: Iterable[File]) -> str:
    """Summarise files by extension for the end of a message, as in ``: 3 .md (such as a.md)``.

    The result is empty if there are no files.
    """
    uris_by_suffix: dict[str, list[str]] = {}
    for file in files:
        _, suffix = split_name(file.uri)
        uris_by_suffix.setdefault(suffix, []).append(file.uri)
    if not uris_by_suffix:
        return ""

    most_common = sorted(uris_by_suffix.items(), key=lambda item: len(item[1]), reverse=True)
    descriptions = []
    for suffix, uris in most_common[:_MAX_DESCRIBED_SUFFIXES]:
        file_type = f".{suffix}" if suffix else "without extension"
        descriptions.append(f"{len(uris):,} {file_type} (such as {uris[0]})")
    num_omitted = len(most_common) - _MAX_DESCRIBED_SUFFIXES
    if num_omitted > 0:
        descriptions.append(f"{num_omitted} other extensions")
    return ": " + ", ".join(descriptions)


def find_fix(modality: Modality, files: Iterable[File]) -> str:
    """Advise how to read files that a source ignores. The largest file of a known type decides."""
    for file in sorted(files, key=lambda file: -file.size_bytes):
        if re.search(r"\.(zip|7z)\.\d+$", file.uri):
            return "join the volumes, as in `cat NAME.zip.* > NAME.zip`, or unpack them"
        if re.search(r"\.z\d\d+$", file.uri):
            return f"find all volumes of the archive, and {JOIN_VOLUMES}"
        suffix = table_suffix(file.uri)
        kind = table_kind(file.uri)
        if kind in modality.kinds and kind != "list":  # Most text files are not lists.
            return f"set `kind: {kind}`"
        if suffix == "zip" and "folder" in modality.kinds and not modality.is_streamed:
            return "set `kind: folder`"
        if suffix == "tar":
            return "unpack the tars"
        _, last_suffix = split_name(file.uri)
        if last_suffix in _FIXES:
            return _FIXES[last_suffix]
    return "check `path` and `kind`, or convert them"
