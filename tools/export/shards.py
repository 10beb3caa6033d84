"""The shards of an export: one for each part of the documents, with a list of its samples.

    data/000003.tar                   or data/304x208/000003.tar, or a folder of images
    train/000003_<id>.jpg             in the format `folder`, where all shards share the folders
    train/cat.jpg                     the same, with the original name (see `file_names`)
    _shards/000003-<hash>.parquet     an `ExportedRow` for each row; written last

The hash covers everything that the shard is made from, so only changed shards are written again.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.schema import digest, hash_file
from nextscale.infra.store.storage import TEMPORARY, Storage
from nextscale.infra.tables.exports import LISTS
from nextscale.pipelines.withdraw.export_files import (
    HASHES,
    SUMMARY,
    load_id_paths,
    shard_of_file,
    shard_of_list,
)
from nextscale.tools.export.examples import Example, ExportJob, Inputs, Settings, read_examples
from nextscale.tools.export.formats import WRITERS, ExportedRow, Shard

_NUM_MASKED = b"num_masked"  # In a list's metadata, this counts the conversations left out.
_ENTRIES = pa.schema(
    [
        (name, pa.list_(pa.string()) if name == "files" else pa.string())
        for name in ExportedRow._fields
    ]
)


def write_shards(inputs: Inputs, export: Storage, jobs: Sequence[ExportJob]) -> int:
    """Write each job's shard and then the list of its rows. Return the number of shards.

    Raises StorageError if a source file can no longer be read.
    """
    may_lack_captions = getattr(inputs.phase.operators[0], "allow_no_text", False)
    may_have_null_columns = may_lack_captions or bool(inputs.settings.scores)
    for job in jobs:
        shard = Shard(
            export, inputs.settings, inputs.schema, job.number, may_have_null_columns, job.names
        )
        write_shard = WRITERS[inputs.settings.format]
        masked_ids: list[str] = []
        entries = write_shard(shard, _skip_masked(read_examples(inputs, job), masked_ids))
        listed = pa.Table.from_pylist([entry._asdict() for entry in entries], _ENTRIES)
        if masked_ids:
            listed = listed.replace_schema_metadata({_NUM_MASKED: str(len(masked_ids))})
        if job.names:
            _save_hashes(inputs.storage, export, listed)
        export.write_rows(f"{LISTS}/{job.list_name}", listed)
    return len(jobs)


def _skip_masked(examples: Iterable[Example], masked_ids: list[str]) -> Iterator[Example]:
    """Yield the examples without masked answers, and append the others' ids to ``masked_ids``."""
    for example in examples:
        # TRL and LLaMA-Factory ignore a message's weight, and would learn a wrong answer.
        if example.is_masked:
            masked_ids.append(example.doc_id)
        else:
            yield example


def count_masked(export: Storage, settings: Settings, list_names: Iterable[str]) -> int:
    """Return how many conversations the shards lack because one of their answers has no loss."""
    if settings.example != "messages":
        return 0
    schemas = (export.read_table(f"{LISTS}/{name}", ["split"]).schema for name in list_names)
    return sum(int((schema.metadata or {}).get(_NUM_MASKED, 0)) for schema in schemas)


def _save_hashes(storage: Storage, export: Storage, listed: pa.Table) -> None:
    """Store the hashes of a shard's images in the workspace, given the shard's list.

    A file with its original name has no id. Once the export no longer has this file, a takedown
    could not find the samples that were read from it.
    """
    rows = []
    for entry in listed.select(["sample_id", "files"]).to_pylist():
        image = export.read(entry["files"][0])
        rows.append({"sample_id": entry["sample_id"], "content_hash": hash_file(image)})
    if rows:
        storage.write_rows(f"{HASHES}/{digest(repr(rows))}.parquet", pa.Table.from_pylist(rows))


def incomplete_shards(
    export: Storage, settings: Settings, list_names: Collection[str]
) -> dict[str, str]:
    """Find the finished shards of an export that have lost files since they were written.

    Each finished shard has a list, a Parquet file that names its rows and their files. The result
    maps the name of each affected list in ``list_names`` to one missing file.
    """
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
    """Return the files to delete from an export, so that only the given shards remain.

    ``list_names`` identifies them by their lists, the Parquet files that name each shard's rows.
    Summaries and temporary files are always returned, and the user's files never. Delete in the
    returned order, which starts with the lists, because a shard with a list counts as complete.
    """
    names = export.names(LISTS)
    files = [f"{LISTS}/{name}" for name in names if name not in list_names]
    kept_shards = {shard_of_list(name) for name in names if name in list_names}
    to_id_path = load_id_paths(export)
    for path, _, _ in export.find():
        shard = shard_of_file(to_id_path(path))
        is_other_shard = shard is not None and shard not in kept_shards
        if is_other_shard or SUMMARY.fullmatch(path) or TEMPORARY.search(path):
            files.append(path)
    return files
