"""The shards of an export: one for each part of the documents, with a list of its samples.

    data/000003.tar                   or data/304x208/000003.tar, or a folder of images
    train/000003_<id>.jpg             in the format `folder`, where all shards share the folders
    _shards/000003-<hash>.parquet     an `ExportedRow` for each row; written last

The hash covers everything that the shard is made from, so only changed shards are written again.
"""

import math
import re
from collections.abc import Collection, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.errors import ConfigError, StorageError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import TEMPORARY, Storage, client_errors
from nextscale.pipelines.export.examples import ExportJob, Inputs, Settings, read_examples
from nextscale.pipelines.export.formats import WRITERS, ExportedRow, Shard
from nextscale.pipelines.sources.formats.folder import IMAGES

EXPORTS, LISTS = "exports", "_shards"
MARKER = "_export.json"  # written first and last; other folders are not ours
_ELSEWHERE = f"{EXPORTS}/_elsewhere"  # a file for each export in a folder of the user's choice
# Other files are the user's, such as the latents that a trainer stores next to the images.
_IMAGE, _SIZED = "|".join(sorted(IMAGES)), r"(?:data|validation)/(?:\d+x\d+/)?"
_SHARD = re.compile(
    rf"{_SIZED}(\d{{6,}})(?:\.tar|\.parquet|/metadata\.(?:jsonl|parquet)"
    rf"|/[0-9a-f]{{32}}\.(?:{_IMAGE}))"
    r"|(?:train|validation)(?:_control_\d+)?/(\d{6,})_[0-9a-f]{32}(?:_\d+)?"
    rf"\.(?:{_IMAGE}|mp4|txt|json)"
)
_SUMMARY = re.compile(
    rf"{_SIZED}sizes\.json|(validation/)?\d\.\d{{3}}_\d+\.jsonl|(train|validation)\.jsonl"
    r"|dataset_info\.json|README\.md"
)
_ENTRIES = pa.schema(
    [
        (name, pa.list_(pa.string()) if name == "files" else pa.string())
        for name in ExportedRow._fields
    ]
)


def write_shards(inputs: Inputs, export: Storage, jobs: Sequence[ExportJob]) -> int:
    """Write shards with their lists, and return their number.

    Raises StorageError if an original cannot be read any more.
    """
    may_lack_captions = getattr(inputs.phase.operators[0], "allow_no_text", False)
    has_gaps = may_lack_captions or bool(inputs.settings.scores)
    for job in jobs:
        shard = Shard(export, inputs.settings, inputs.schema, job.number, has_gaps)
        entries = WRITERS[inputs.settings.format](shard, read_examples(inputs, job))
        listed = pa.Table.from_pylist([entry._asdict() for entry in entries], _ENTRIES)
        export.write_rows(f"{LISTS}/{job.list_name}", listed)
    return len(jobs)


def is_export_file(path: str) -> bool:
    """Return whether a path in the folder of an export has one of our names."""
    is_record = path == MARKER or path.startswith(f"{LISTS}/")
    return is_record or bool(
        _SHARD.fullmatch(path) or _SUMMARY.fullmatch(path) or TEMPORARY.search(path)
    )


def shard_of_file(path: str) -> str | None:
    """Return the padded number of the shard that a file belongs to, or None for other files."""
    match = _SHARD.fullmatch(path)
    return (match[1] or match[2]) if match else None


def shard_of_list(path: str) -> str:
    """Return the padded number of a shard, given the name or path of its list."""
    return path.rpartition("/")[2].partition("-")[0]


def incomplete_shards(
    export: Storage, settings: Settings, list_names: Collection[str]
) -> dict[str, str]:
    """Return a missing file of each written shard that has lost files, by the name of its list."""
    existing = {path for path, _, _ in export.find()}
    incomplete = {}
    for name in list_names:
        if f"{LISTS}/{name}" not in existing:
            continue
        files = export.read_table(f"{LISTS}/{name}", ["files"])["files"]
        expected = set(pc.list_flatten(files).to_pylist())
        if settings.format == "webdataset" and not settings.by_size:
            expected.add(f"data/{shard_of_list(name)}.tar")  # It also exists without any rows.
        missing = expected - existing
        if missing:
            incomplete[name] = min(missing)
    return incomplete


def files_except(export: Storage, list_names: Collection[str]) -> list[str]:
    """Return our files of the export, except those of the shards with these lists.

    Remove them in this order, because a shard is complete if its list exists.
    """
    names = export.names(LISTS)
    files = [f"{LISTS}/{name}" for name in names if name not in list_names]
    numbers = {shard_of_list(name) for name in names if name in list_names}
    for path, _, _ in export.find():
        shard = shard_of_file(path)
        if _SUMMARY.fullmatch(path) or TEMPORARY.search(path) or (shard and shard not in numbers):
            files.append(path)
    return files


def edited_files(export: Storage) -> list[str]:
    """Return our files that are newer than the list of their shard, or than the whole export.

    `forget` writes lists again, so it notes the files that were edited until then in the marker.
    """
    if not export.exists(MARKER):
        return []
    marker = export.read_json(MARKER)
    noted = set(marker.get("edited", ()))
    times = {path: unix_s for path, _, unix_s in export.ages()}
    ends = {shard_of_list(name): times[f"{LISTS}/{name}"] for name in export.names(LISTS)}
    last = times[MARKER] if marker.get("is_complete") else math.inf

    def end_of(path: str) -> float:
        if _SUMMARY.fullmatch(path):
            return last
        return ends.get(shard_of_file(path) or "", math.inf)

    return [path for path in times if path in noted or times[path] > end_of(path)]


def remember_export(storage: Storage, export: Storage) -> None:
    """Note the place of an export in the workspace, so that `forget` finds it."""
    storage.write_json(f"{_ELSEWHERE}/{digest(export.root)}.json", {"path": export.root})


def exports_elsewhere(storage: Storage) -> dict[Storage, bool]:
    """Return the folders of the user's choice with exports, and whether these still exist.

    Raises StorageError if a store does not tell, because its export may still contain samples.
    """
    exports = {}
    for note in (f"{_ELSEWHERE}/{name}" for name in storage.names(_ELSEWHERE)):
        export = Storage(storage.read_json(note)["path"])
        errors: tuple[type[Exception], ...] = (ConfigError, *client_errors(export.root))
        try:
            exports[export] = export.exists(MARKER)
        except errors as error:
            raise StorageError(
                f"cannot look at the export in {export.root} ({error}). If it does not exist any "
                f"more, delete {storage.path(note)}"
            ) from None
    return exports
