"""The shards of an export: one for each part of the documents, with a list of its samples.

    data/000003.tar                   or data/304x208/000003.tar, or a folder of images
    train/000003_<id>.jpg             in the format `folder`, where all shards share the folders
    _shards/000003-<hash>.parquet     an `Entry` for each row; written last

The hash covers everything that the shard is made from, so only changed shards are written again.
"""

import math
import re
from collections.abc import Collection, Iterator, Sequence

import pyarrow as pa

from nextscale.infra.errors import ConfigError, StorageError
from nextscale.infra.schema import digest
from nextscale.infra.store.storage import TEMPORARY, Storage, client_errors
from nextscale.pipelines.engine.id_search import Ids, find_rows
from nextscale.pipelines.sources.formats.folder import IMAGES
from nextscale.pipelines.workspace.export.examples import ExportJob, Inputs, read_examples
from nextscale.pipelines.workspace.export.formats import WRITERS, Entry, Shard

EXPORTS, LISTS = "exports", "_shards"
MARKER = "_export.json"  # written first and last; other folders are not ours
_ELSEWHERE = f"{EXPORTS}/_elsewhere"  # a file for each export in a folder of the user's choice
# Other files are the user's, such as the latents that a trainer stores next to the images.
_IMAGE, _SIZED = "|".join(sorted(IMAGES)), r"(?:data|validation)/(?:\d+x\d+/)?"
_SHARD = re.compile(
    rf"{_SIZED}(\d{{6,}})(?:\.tar|\.parquet|/metadata\.(?:jsonl|parquet)|/lines\.txt"
    rf"|/[0-9a-f]{{32}}\.(?:{_IMAGE}))"
    r"|(?:train|validation)(?:_control_\d+)?/(\d{6,})_[0-9a-f]{32}(?:_\d+)?"
    rf"\.(?:{_IMAGE}|mp4|txt|json)"
)
_SUMMARY = re.compile(
    rf"{_SIZED}sizes\.json|(validation/)?\d\.\d{{3}}_\d+\.jsonl|(train|validation)\.jsonl"
    r"|dataset_info\.json|README\.md"
)
_ENTRIES = pa.schema([(name, pa.string()) for name in Entry._fields])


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


def files_except(export: Storage, list_names: Collection[str]) -> list[str]:
    """Return our files of the export, except those of the shards with these lists.

    Remove them in this order, because a shard is complete if its list exists.
    """
    names = export.names(LISTS)
    files = [f"{LISTS}/{name}" for name in names if name not in list_names]
    numbers = {name.partition("-")[0] for name in names if name in list_names}
    for path, _, _ in export.find():
        shard = _SHARD.fullmatch(path)
        if (
            _SUMMARY.fullmatch(path)
            or TEMPORARY.search(path)
            or (shard and (shard[1] or shard[2]) not in numbers)
        ):
            files.append(path)
    return files


def edited_files(export: Storage, paths: Sequence[str]) -> list[str]:
    """Return those of our files that are newer than the list of their shard, or than the export."""
    times = {path: unix_s for path, _, unix_s in export.ages()}
    ends = {name.partition("-")[0]: times[f"{LISTS}/{name}"] for name in export.names(LISTS)}
    last = times[MARKER] if export.read_json(MARKER).get("is_complete") else math.inf

    def end_of(path: str) -> float:
        shard = _SHARD.fullmatch(path)
        return ends.get(shard[1] or shard[2], math.inf) if shard else last

    return [path for path in paths if times[path] > end_of(path)]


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


def affected_exports(
    storage: Storage, sample_ids: Collection[str]
) -> Iterator[tuple[Storage, set[str]]]:
    """Yield each export that still exists, and the lists of its shards that have these samples."""
    wanted = {"sample_id": Ids(frozenset(sample_ids))}
    inside = (Storage(storage.path(f"{EXPORTS}/{name}")) for name in storage.names(EXPORTS))
    outside = (export for export, exists in exports_elsewhere(storage).items() if exists)
    for export in dict.fromkeys((*inside, *outside)):
        if export.exists(MARKER):
            lists = [f"{LISTS}/{name}" for name in export.names(LISTS)]
            yield export, {path.rpartition("/")[2] for path in find_rows(export, lists, wanted)}


def outdated_files(export: Storage, affected: set[str]) -> list[str]:
    """Return the files to remove for the ``affected`` lists, and of an unfinished export."""
    if not affected and export.exists("README.md"):
        return []
    return files_except(export, {*export.names(LISTS)} - affected)
