"""Index a folder of images or videos, including all subfolders.

Captions and metadata come from *sidecar* files. The sidecars of ``a.jpg`` are ``a.json``, ``a.txt``
and ``a.caption``, or ``a.jpg.json`` and so on. One of the `METADATA_TABLES` can also describe all
files below its folder, as in Hugging Face's layout `imagefolder`.
"""

import posixpath
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.store.storage import Storage
from nextscale.infra.text import compose
from nextscale.pipelines.sources.annotations import (
    NOTES,
    AnnotationTable,
    check_header,
    normalize_name,
    open_table,
    read_notes,
)
from nextscale.pipelines.sources.formats.file_types import LIST_ADVICE, split_name
from nextscale.pipelines.sources.formats.metadata import (
    SIDECARS,
    Note,
    combine,
    list_texts,
    read_sidecar,
    select_captioned,
)
from nextscale.pipelines.sources.formats.tables import reader_version
from nextscale.pipelines.sources.formats.video_rows import clip_key
from nextscale.pipelines.sources.keys import sample_row
from nextscale.pipelines.sources.limits import MAX_ROW_BYTES
from nextscale.pipelines.sources.media_files import zip_problem
from nextscale.pipelines.sources.records import File, SourceEntry, failure
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.table_options import Annotations

METADATA_TABLES = ("metadata.csv", "metadata.jsonl", "metadata.parquet")
# yt-dlp writes a.info.json, and Google Takeout a.jpg.supplemental-metadata.json.
_SIDECAR_NAMES = (".info", ".caption", ".meta", ".metadata", ".supplemental-metadata")
_MASKS = ("-masklabel", "-condlabel")  # OneTrainer appends these to the names of an image's masks.

# Files without an extension are recognised by this many bytes. They cover one MPEG-TS packet and
# the first byte of the next one.
_START_BYTES = 189
_MAX_CHECKED = 1_000  # At most this many files without an extension are inspected.


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """Return an entry for each image or video, with its caption and metadata files as sidecars."""
    suffixes = source.modality.suffixes
    if source.reads_zips:
        suffixes = suffixes | {"zip"}  # An unreadable archive must become a failed row.

    media: list[File] = []
    without_extension: list[File] = []
    tables_by_folder: dict[str, File] = {}
    for file in files:
        stem, suffix = split_name(file.uri)
        if stem.endswith(_MASKS):  # A mask such as a-masklabel.png is not a sample.
            continue
        if suffix in suffixes:
            media.append(file)
        elif not file.size_bytes:
            continue  # It may be a named pipe, and reading it would block.
        elif not suffix:
            without_extension.append(file)
        else:
            folder, _, name = file.uri.rpartition("/")
            is_joined = any(settings.covers(file.uri) for settings in source.annotations)
            if name.lower() in METADATA_TABLES and not is_joined:
                table = file._replace(version=file.version + reader_version(source, file.uri))
                tables_by_folder.setdefault(folder, table)

    sidecars_by_stem = group_sidecars(source, files)
    entries = []
    for file in media + _detect_media(source, without_extension):
        sidecars = find_sidecars(sidecars_by_stem, file.uri)
        if source.caption_files:
            sidecars = _find_caption_files(source, sidecars_by_stem, file.uri) + sidecars
        if tables_by_folder:
            sidecars += _nearest_table(tables_by_folder, file.uri)
        # The entry's version changes whenever the file or one of its sidecars changes.
        sidecar_versions = "|".join(sidecar.version for sidecar in sidecars)
        version = f"{file.size_bytes}|{file.version}|{sidecar_versions}"
        sidecar_uris = tuple(sidecar.uri for sidecar in sidecars)
        entries.append(SourceEntry(file.uri, sidecar_uris, file.size_bytes, version))
    return entries


def group_sidecars(source: Source, files: list[File]) -> dict[str, list[File]]:
    """Return the files that may hold captions or metadata, by the name that they describe."""
    suffixes = set(SIDECARS) - source.modality.suffixes
    sidecars_by_stem: dict[str, list[File]] = {}
    for file in files:
        stem, suffix = split_name(compose(file.uri))
        if suffix in suffixes and file.size_bytes:
            sidecars_by_stem.setdefault(stem, []).append(file)
            if stem.endswith(_SIDECAR_NAMES):
                sidecars_by_stem.setdefault(stem.rpartition(".")[0], []).append(file)
    return sidecars_by_stem


def _find_caption_files(
    source: Source, sidecars_by_stem: dict[str, list[File]], uri: str
) -> list[File]:
    """Return the source's ``caption_files`` for a file.

    The captions' folder replaces at most one folder of the file, so subsets cannot be confused.
    """
    for path in (split_name(uri)[0], uri, posixpath.dirname(uri)):
        names = path.split("/")
        for position in range(len(names)):
            parent = "/".join(names[:position])
            pattern = source.caption_files
            if pattern.count("*") > 1:  # The first star is the subset, as in */captions/*.
                pattern = pattern.replace("*", parent, 1)
            if parent and not pattern.startswith(f"{parent}/"):
                continue
            for rest in (names[position:], names[position + 1 :]):
                sidecars = sidecars_by_stem.get(compose(pattern.replace("*", "/".join(rest))))
                if sidecars:
                    return sidecars
    return []


def _nearest_table(tables_by_folder: dict[str, File], uri: str) -> list[File]:
    """Return a list with the metadata table nearest above the file ``uri``, or an empty list."""
    folder = uri
    while folder:
        folder = folder.rpartition("/")[0]
        if folder in tables_by_folder:
            return [tables_by_folder[folder]]
    return []


def find_sidecars(sidecars_by_stem: dict[str, list[File]], uri: str) -> list[File]:
    """Return files such as ``a.txt`` and ``a.jpg.json`` for ``a.jpg``, in order of preference."""
    uri = compose(uri)
    stem, _ = split_name(uri)
    sidecars = list(sidecars_by_stem.get(stem, ()))
    if stem != uri:
        sidecars += sidecars_by_stem.get(uri, [])
    if len(sidecars) > 1:
        sidecars.sort(key=lambda sidecar: SIDECARS.index(split_name(sidecar.uri)[1]))
    return sidecars


def _detect_media(source: Source, files: Sequence[File]) -> list[File]:
    """Find the images or videos among files without an extension, by their magic bytes.

    Only the first `_MAX_CHECKED` files are read. If any of them matches, all later ones are kept.
    """
    signature = source.modality.signature
    if signature is None:
        return []
    checked = files[:_MAX_CHECKED]
    paths = [source.storage.path(file.uri) for file in checked]
    heads = source.storage.read_ranges(paths, [0] * len(paths), [_START_BYTES] * len(paths))
    media = [
        file
        for file, head in zip(checked, heads, strict=True)
        if isinstance(head, bytes) and signature.match(head)
    ]
    if not media:
        return []
    return media + list(files[_MAX_CHECKED:])


def read_sidecars(storage: Storage, entries: pa.Table) -> dict[str, bytes | BaseException]:
    """Read the caption and JSON files of all entries in one batch, and return them by path."""
    all_uris: list[str] = []
    for sidecars in entries["sidecars"].to_pylist():
        all_uris += sidecars or ()
    uris = [uri for uri in dict.fromkeys(all_uris) if split_name(uri)[1] in SIDECARS]

    paths = [storage.path(uri) for uri in uris]
    ends = [MAX_ROW_BYTES + 1] * len(uris)  # The extra byte reveals a file above the limit.
    contents = storage.read_ranges(paths, [0] * len(uris), ends)
    return dict(zip(uris, contents, strict=True))


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield one row of `samples` per image or video, with the caption and metadata beside it."""
    max_bytes = source.modality.max_file_bytes
    contents = read_sidecars(storage, entries)
    files = entries.to_pylist()
    uris_by_table = defaultdict(list)
    for entry in files:
        for table in set(entry["sidecars"] or ()) - contents.keys():
            uris_by_table[table].append(entry["uri"])
    notes = {table: _look_up(source, table, uris) for table, uris in uris_by_table.items()}

    for entry in files:
        uri = entry["uri"]
        parsed_sidecars = []
        for sidecar in entry["sidecars"] or ():
            if sidecar in contents:
                parsed_sidecars.append(read_sidecar(source, sidecar, contents[sidecar]))
            else:  # It is a table that describes the whole folder.
                parsed_sidecars.append(notes[sidecar][uri])

        values = {"offset": 0, "length": entry["size_bytes"]} | combine(parsed_sidecars)
        if split_name(uri)[1] == "zip":  # An archive is only an entry if listing its files failed.
            values["error"] = zip_problem(source, uri)
        elif not source.modality.is_streamed and entry["size_bytes"] > max_bytes:
            message = f"{uri} has {entry['size_bytes']:,} bytes, the limit is {max_bytes:,}"
            message += f": {LIST_ADVICE}" if split_name(uri)[1] == "txt" else ""
            values["error"] = failure("index", "too_large", message)
        yield sample_row(source, clip_key(uri, source.video_stream), uri, **values)


def check_metadata_table(source: Source, entry: SourceEntry) -> None:
    """Raise ValueError if the metadata table of a file needs a ``header_line``."""
    for table in entry.sidecars or ():
        if table.lower().endswith(METADATA_TABLES):
            settings = _table_settings(source, table)
            check_header(settings, open_table(source, settings))


def _table_settings(source: Source, table: str) -> Annotations:
    """Return the settings with which one of the `METADATA_TABLES` is read."""
    own_column = getattr(source, source.modality.file_option)
    return Annotations(
        path=table,
        column=f"file_name|{source.media}_file_name|{own_column}",
        caption_column=source.caption_column,
        header_line=source.header_line,
        quotes=source.quotes,
    )


def _look_up(source: Source, table: str, uris: list[str]) -> dict[str, Note]:
    """Return the note for each file from one of the `METADATA_TABLES`, which has its exact path."""
    settings = _table_settings(source, table)
    opened = open_table(source, settings)
    notes = _read_whole_table(source, settings, opened)
    keys = {uri: _key_in_table(source, table, uri) for uri in uris}
    rows = defaultdict(list)
    for row in notes.filter(pc.is_in(notes["key"], pa.array(keys.values()))).to_pylist():
        rows[row["key"]].append(Note(row["caption"], row["metadata"], row["problem"]))

    # If the table is damaged, a file's row may be among the unreadable ones.
    problems = notes["problem"].filter(notes["key"].is_null())[:1].to_pylist()

    def explain_missing_row(uri: str) -> Note:
        if problems:
            return Note(problem=problems[0])
        other = "" if keys[uri].isascii() else _find_misspelled_row(source, settings, opened)
        problem = (
            f"{uri} has no row in the table, and the row {other!r} has no file, so the names may "
            "be in another code page than the table: unpack the archive"
        )
        return Note(problem=problem if other else None)

    return {
        uri: _join_rows(source, rows[key] or [explain_missing_row(uri)])
        for uri, key in keys.items()
    }


def _key_in_table(source: Source, table: str, uri: str) -> str:
    return normalize_name(source, posixpath.relpath(uri, posixpath.dirname(table) or "."))


@lru_cache(maxsize=1)
def _find_misspelled_row(source: Source, settings: Annotations, table: AnnotationTable) -> str:
    """Return a name outside of ASCII that lacks its file in a ZIP archive without UTF-8, or ""."""
    paths = source.storage.list_names_in_code_page(settings.path)
    if not paths:
        return ""
    files = {_key_in_table(source, settings.path, path) for path in paths}
    keys: list[str] = _read_whole_table(source, settings, table)["key"].drop_null().to_pylist()
    return next((key for key in keys if not key.isascii() and key not in files), "")


def _join_rows(source: Source, notes: list[Note]) -> Note:
    """Return the first of a file's rows that has a caption, with the captions of all others."""
    captioned = select_captioned(notes) or notes[:1]
    if len(captioned) == 1:
        return captioned[0]
    texts = list_texts(source, source.caption_column, "given", captioned)
    return captioned[0]._replace(texts=texts)


@lru_cache(maxsize=1)
def _read_whole_table(source: Source, settings: Annotations, table: AnnotationTable) -> pa.Table:
    return pa.concat_tables([NOTES.empty_table(), *read_notes(source, settings, table)])
