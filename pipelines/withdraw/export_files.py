"""Recognise the files of an export by their names, for its updates and for removals from it."""

import math
import re
from collections.abc import Callable

import pyarrow.compute as pc

from nextscale.infra.store.storage import TEMPORARY, Storage
from nextscale.infra.tables.exports import EXPORTS, LISTS, MARKER
from nextscale.pipelines.sources.formats.file_types import IMAGES

NAMES = "_names.parquet"  # See `export.file_names`.
ROWS_PER_GROUP = 100  # Hugging Face recommends this size of Parquet row groups for images.
HASHES = f"{EXPORTS}/_hashes"  # See `export.shards._save_hashes`.

# Files that match none of the patterns below belong to the user, such as a trainer's latents.
_IMAGE = "|".join(sorted(IMAGES))
_SIZED = r"(?:data|validation)/(?:\d+x\d+/)?"
_SHARD = re.compile(
    rf"{_SIZED}(\d{{6,}})(?:\.tar|\.parquet|/metadata\.(?:jsonl|parquet)"
    rf"|/[0-9a-f]{{32}}\.(?:{_IMAGE}))"
    r"|(?:train|validation)(?:_control_\d+)?/(\d{6,})_[0-9a-f]{32}(?:_\d+)?"
    rf"\.(?:{_IMAGE}|mp4|txt|json)"
)
SUMMARY = re.compile(
    rf"{_SIZED}sizes\.json|(validation/)?\d\.\d{{3}}_\d+\.jsonl|(train|validation)\.jsonl"
    r"|dataset_info\.json|README\.md"
)
SAMPLE_FILE = re.compile(r"(train|validation)/([^/]+)\.(jpg|png|webp|txt|json)")


def list_hash_files(storage: Storage) -> list[str]:
    """Return the files with the ``sample_id`` and ``content_hash`` of images in folder exports."""
    return [f"{HASHES}/{name}" for name in storage.names(HASHES) if name.endswith(".parquet")]


def is_export_file(path: str) -> bool:
    """Return whether nextscale wrote a file in an export's folder, judging by its name."""
    is_record = path == MARKER or path.startswith(f"{LISTS}/")
    return is_record or bool(
        _SHARD.fullmatch(path) or SUMMARY.fullmatch(path) or TEMPORARY.search(path)
    )


def shard_of_file(path: str) -> str | None:
    """Return the padded number of the shard that a file belongs to, or None for other files."""
    match = _SHARD.fullmatch(path)
    # The number is in group 2 for the format `folder`, and in group 1 for all other formats.
    return (match[1] or match[2]) if match else None


def shard_of_list(path: str) -> str:
    """Return the zero-padded shard number in a list's path, as in ``000003-<hash>.parquet``."""
    file_name = path.rpartition("/")[2]
    return file_name.partition("-")[0]


def edited_files(export: Storage) -> list[str]:
    """Return the exported files that someone has modified since nextscale wrote them.

    A shard's last written file is the list of its rows, so any newer file of the shard was edited.
    Likewise, summaries such as README.md are compared with `MARKER`, the export's last file. A
    takedown rewrites the lists, so it first records the edited files in `MARKER`.
    """
    if not export.exists(MARKER):
        return []
    marker = export.read_json(MARKER)
    known_edits = set(marker.get("edited", ()))
    modified_s = {path: unix_s for path, _, unix_s in export.ages()}
    shard_finished_s = {
        shard_of_list(name): modified_s[f"{LISTS}/{name}"] for name in export.names(LISTS)
    }
    export_finished_s = modified_s[MARKER] if marker.get("is_complete") else math.inf
    to_id_path = load_id_paths(export)

    def finished_s(path: str) -> float:
        # Unfinished shards and unknown files get infinity, so they never count as newer.
        if SUMMARY.fullmatch(path):
            return export_finished_s
        return shard_finished_s.get(shard_of_file(to_id_path(path)) or "", math.inf)

    return [
        path for path in modified_s if path in known_edits or modified_s[path] > finished_s(path)
    ]


def id_name(shard: int, sample_id: str) -> str:
    """Return the name of a sample's files if they do not have their original name."""
    return f"{shard:06d}_{sample_id}"


def load_id_paths(export: Storage) -> Callable[[str], str]:
    """Return a function that replaces an original name in a path by its `id_name`.

    It returns all other paths of the export unchanged.
    """
    rows = export.read_table(NAMES).to_pylist() if export.exists(NAMES) else []
    rows_by_name = {row["name"]: row for row in rows}
    files_by_shard = _listed_files(export) if rows else {}

    def to_id_path(path: str) -> str:
        match = SAMPLE_FILE.fullmatch(path)
        if match is None or match[2] not in rows_by_name:
            return path
        split, name, suffix = match.groups()
        row = rows_by_name[name]
        # A user may add cat.png next to our cat.jpg. Only an unfinished shard claims both.
        if row["shard"] in files_by_shard and path not in files_by_shard[row["shard"]]:
            return path
        return f"{split}/{id_name(row['shard'], row['sample_id'])}.{suffix}"

    return to_id_path


def _listed_files(export: Storage) -> dict[int, set[str]]:
    """Return the paths that each finished shard has written, by the shard's number."""
    files_by_shard = {}
    for name in export.names(LISTS):
        files = export.read_table(f"{LISTS}/{name}", ["files"])["files"]
        files_by_shard[int(name.partition("-")[0])] = set(pc.list_flatten(files).to_pylist())
    return files_by_shard
