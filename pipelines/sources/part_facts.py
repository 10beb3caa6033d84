"""What the rows of each part of `samples` state about splits, faces, captions and named files.

Each run needs these facts before it can tell which tables are up to date. They are therefore stored
beside the table, and only new parts are read.
"""

import posixpath
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import SOURCE_TEXTS, WORKSPACE, digest
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import FACTS
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.text import list_spellings
from nextscale.operators.image.blurred_boxes import FACES
from nextscale.operators.metadata_fields import parse_metadata
from nextscale.pipelines.engine.tasks import parallel_map
from nextscale.pipelines.sources.media_files import outside_error, path_of
from nextscale.pipelines.sources.missing_marks import find_marked
from nextscale.pipelines.sources.selection import OTHER_FOLDER, split_of_sample, split_of_table
from nextscale.pipelines.sources.source import Source

MAX_FOLDERS = 64  # If there are more, the folders above them are listed with their subfolders.
SPLIT_COLUMNS = ["metadata", "key", "uri", "table_row"]
NAMING_COLUMNS = ["uri", "table_row", "files"]
Folder = tuple[str, bool]  # A path as the rows write it, and whether its subfolders count.


class PartFacts(NamedTuple):
    """The facts about one part."""

    has_faces: bool
    has_other_split: bool  # Whether some row belongs to a validation or test split.
    has_training_rows: bool  # Whether that is not so for some usable row.
    folders: list[Folder]  # They contain the files that the rows name.
    suffixes: list[str]  # The extensions of these files.
    named_like_split: str  # A folder, such as `Val`, whose name alone would leave out a row.
    has_train: bool  # Whether a folder, table, tar or field `split` is called train.
    has_marks: bool  # Whether some caption is a mark such as `NA` (see `missing_marks`).


def load_facts(
    storage: Storage, source: Source, samples: TableRecord, *, may_write: bool
) -> list[PartFacts]:
    """Return the facts about each part of a source's samples, which must not be amended."""
    if not all(part.file for part in samples.parts):  # A dry run has only described the table.
        return []
    path = f"{samples.table}/{FACTS}/parts.json"
    stored = {}
    with suppress(FileNotFoundError):
        stored = storage.read_json(path)
    places = (*source.allowed_folders, source.image_folder, source.remove_prefix, source.add_suffix)
    keys = [digest(part.version, *places, *PartFacts._fields) for part in samples.parts]
    missing = {
        key: file for key, file in zip(keys, samples.paths(), strict=True) if key not in stored
    }
    tasks = ((storage, source, file) for file in missing.values())
    stored |= dict(zip(missing, parallel_map(_read_facts, tasks), strict=True))
    if missing and may_write:
        storage.write_json(path, {key: stored[key] for key in keys})
    return [PartFacts(*stored[key]) for key in keys]


def _read_facts(storage: Storage, source: Source, path: str) -> PartFacts:
    rows = storage.read_table(path, [*SPLIT_COLUMNS, "caption", SOURCE_TEXTS, "error"])
    rows = rows.filter(rows["error"].is_null())
    splits = _split_by_field(rows)
    by_folder = _find_other_folders(rows, splits)
    num_other = len(by_folder) + list(splits.values()).count("other")
    files = {file for _, file in list_named_files(storage, source, path)}
    folders = {
        (folder, False)
        for typed in set(map(posixpath.dirname, files))
        for folder in list_spellings(typed)
        if _is_readable(source, posixpath.join(folder, "file"))
    }
    return PartFacts(
        has_faces=any(FACES in values for _, values in _parse_with(rows, FACES)),
        has_other_split=num_other > 0,
        has_training_rows=num_other < len(rows),
        folders=merge_folders(folders),
        suffixes=sorted({posixpath.splitext(file)[1] for file in files})[:MAX_FOLDERS],
        named_like_split=next(iter(by_folder.values()), ""),
        has_train="train" in splits.values() or _has_train_name(rows),
        has_marks=bool(find_marked(rows)),
    )


def _has_train_name(rows: pa.Table) -> bool:
    """Return whether the table or tar of a row, or a folder in its path, is called train."""
    for column, ending in (("key", "/[^/]*$"), ("uri", "/[^/]*$"), ("table_row", "#[^#]*$")):
        paths = rows[column].filter(pc.match_substring(rows[column], "train", ignore_case=True))
        paths = paths.filter(pc.match_substring_regex(paths, ending))
        names = pc.unique(pc.replace_substring_regex(paths, ending, "")).to_pylist()
        if any("://" not in name and split_of_table(name) == "train" for name in names):
            return True
    return False


def _parse_with(rows: pa.Table, field: str) -> Iterator[tuple[int, dict[str, object]]]:
    """Yield the number and the metadata of each row that may have a field."""
    metadata = rows["metadata"].combine_chunks()
    for number in pc.indices_nonzero(pc.match_substring(metadata, f'"{field}"')).to_pylist():
        values = parse_metadata(metadata[number].as_py())
        if isinstance(values, dict):
            yield number, values


def find_other_split(rows: pa.Table) -> list[int]:
    """Return the numbers of the rows of a validation or test split, given their `SPLIT_COLUMNS`.

    The field `split` decides. Without it, a folder in a tar or in a table's path does.
    """
    splits = _split_by_field(rows)
    others = [number for number, split in splits.items() if split == "other"]
    return [*others, *_find_other_folders(rows, splits)]


def _split_by_field(rows: pa.Table) -> dict[int, str | None]:
    """Return "train", "other" or None for the number of each row that has the field `split`."""
    fields = {number: values.get("split") for number, values in _parse_with(rows, "split")}
    names = {number: name for number, name in fields.items() if isinstance(name, str)}
    splits = {name: split_of_table(name) for name in set(names.values())}
    return {number: splits[name] for number, name in names.items()}


def _find_other_folders(rows: pa.Table, decided: Collection[int]) -> dict[int, str]:
    """Return the `_other_folder` of each row that has one, except for the ``decided`` rows."""
    may_have_folder = pc.match_substring_regex(rows["key"], OTHER_FOLDER, ignore_case=True)
    numbers = pc.indices_nonzero(may_have_folder.combine_chunks()).to_pylist()
    places = rows.select(["key", "uri", "table_row"]).take(pa.array(numbers, pa.int64()))
    folders = zip(numbers, (_other_folder(**place) for place in places.to_pylist()), strict=True)
    return {number: folder for number, folder in folders if folder and number not in decided}


def _other_folder(key: str, uri: str, table_row: str | None) -> str:
    """Return a row's folder of another split, or "" without one or in a table called `train`."""
    if table_row is None:
        container = uri
        path = key.removeprefix(uri) if key.startswith(f"{uri}/") else ""
    else:
        container = table_row.rpartition("#")[0]
        is_relative = uri != container and "://" not in uri and not uri.startswith("/")
        path = uri if is_relative else ""
    if split_of_sample(path) != "other" or split_of_table(container) == "train":
        return ""
    return next(name for name in path.split("/") if split_of_sample(f"{name}/") == "other")


def counts_dates(source: Source) -> bool:
    """Return whether a named file with a new date has a new version.

    An image or an edit keeps its results if its hash is the same. A video or a page would run all
    networks again, so only the sizes of its files count.
    """
    return source.modality.image_names_in in ("uri", "files")


def list_named_files(storage: Storage, source: Source, part: str) -> Iterator[tuple[int, str]]:
    """Yield a row's number and a path for each file that it names, given a part of `samples`."""
    modality = source.modality
    if source.lists_media:
        return
    if modality.image_names_in == "bytes":
        yield from modality.list_files_in_content(source, storage.read_table(part))
    elif modality.is_streamed or modality.image_names_in:
        yield from _list_files_of_rows(storage.read_table(part, NAMING_COLUMNS))


def _list_files_of_rows(rows: pa.Table) -> Iterator[tuple[int, str]]:
    columns = (rows[name].to_pylist() for name in NAMING_COLUMNS)
    for number, (uri, table_row, files) in enumerate(zip(*columns, strict=True)):
        table = (table_row or "").rpartition("#")[0]
        for name in dict.fromkeys([uri, *(file["uri"] for file in files or () if file)]):
            if name and name != table and not name.startswith(WORKSPACE):
                archive, is_member, _ = name.partition(".zip/")
                yield number, f"{archive}.zip" if is_member else name


def _is_readable(source: Source, uri: str) -> bool:
    return path_of(source.storage, uri) is not None and outside_error(source, uri) is None


def merge_folders(folders: Iterable[Folder]) -> list[Folder]:
    """Return at most `MAX_FOLDERS` folders that contain the files of all given ones."""
    merged = {(path, is_deep) for path, is_deep in folders}
    while len(merged) > MAX_FOLDERS:
        depth = max(map(_depth, merged))
        merged = {
            (posixpath.dirname(folder[0]), True) if _depth(folder) == depth else folder
            for folder in merged
        }
    return sorted(merged)


def _depth(folder: Folder) -> int:
    return len(folder[0].rstrip("/").split("/")) if folder[0] else 0


def list_versions(source: Source, facts: Collection[PartFacts]) -> dict[str, str]:
    """List the folders with the files that rows name, and return each file's size and date."""
    suffixes = {suffix for item in facts for suffix in item.suffixes}
    workspace = f"{Storage(source.workspace or '/').root}/"
    versions = {}
    for folder, is_deep in merge_folders(folder for item in facts for folder in item.folders):
        root = path_of(source.storage, folder) if folder else source.storage.root
        assert root is not None
        for name, size_bytes, version in Storage(root).find(is_deep=is_deep):
            is_in_workspace = f"{root}/{name}".startswith(workspace)
            if posixpath.splitext(name)[1] in suffixes and not is_in_workspace:
                versions[posixpath.join(folder, name)] = f"{size_bytes}|{version}"
    return versions


def find_resized_files(
    storage: Storage, table: str, versions: Mapping[str, str], *, may_write: bool
) -> dict[str, str]:
    """Return the files whose size is not the one that a run has first seen, by `hash_name`.

    The value is the present size, or "" for a missing file. A file that appears after the first
    run counts as resized, because rows may have named it before.
    """
    path = f"{table}/{FACTS}/first_sizes.json"
    sizes = {hash_name(name): version.partition("|")[0] for name, version in versions.items()}
    try:
        first_sizes: dict[str, str] = storage.read_json(path)
    except FileNotFoundError:
        if may_write:
            storage.write_json(path, sizes)
        return {}
    keys = first_sizes.keys() | sizes.keys()
    return {key: sizes.get(key, "") for key in keys if sizes.get(key) != first_sizes.get(key)}


def hash_name(path: str) -> str:
    """Return a key for a file from which a takedown need not remove its name."""
    return digest(path)[:16]
