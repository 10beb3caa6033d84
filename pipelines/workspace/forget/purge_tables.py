"""Remove samples from the files of all tables. An interrupted removal can run again."""

from collections.abc import Iterator
from dataclasses import asdict, replace
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from nextscale.infra.schema import WORKSPACE, digest
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.part_files import part_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.own_files import is_own_file, own_files, parquet_files
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.pipelines.decisions.duplicates.known_pairs import FOLDER as PAIRS
from nextscale.pipelines.engine.row_inputs import (
    CONTENT_DIGEST,
    path_of,
    read_row_inputs,
    write_row_inputs,
)
from nextscale.pipelines.sources.source import listing_path
from nextscale.pipelines.workspace.forget.removal import Removal

_IDS = ("sample_id", "sample_ids", "doc_id", "uri")
"""Columns that identify the samples of a row; ``uri`` in the lists of a source's files."""


def affected_files(storage: Storage, folder: str, removal: Removal) -> Iterator[tuple[str, int]]:
    """Yield the Parquet files in a folder that contain the samples, and the number of rows."""
    for path in own_files(storage, folder):
        if path.endswith(".parquet"):
            is_removed = _removed_rows(storage, path, removal)
            if count := pc.sum(is_removed).as_py():
                yield path, count


def purge_table(storage: Storage, table: str, removal: Removal) -> list[str]:
    """Write the parts that contain the samples again without them, in all settings of a table.

    Returns the files that still contain them, which no version of the table uses any more.
    """
    purge_rows(storage, f"{table}/{PAIRS}", removal)
    affected = dict(affected_files(storage, table, removal))
    versions = records.load_versions(storage, table)
    new_parts: dict[str, dict[str, Any]] = {}
    for path, record in versions.items():
        if "/_versions/" in path:
            continue
        parts = []
        for number, part in enumerate(record.parts):
            file = record.path(number)
            if file in affected and file not in new_parts:
                new_parts[file] = _write_without(storage, record, part, removal)
            parts.append(replace(part, **new_parts.get(file, {})))
        metadata = _write_listings(storage, record, removal)
        if "largest" in metadata:  # groups of duplicates
            largest = [group for group in metadata["largest"] if group[0] not in removal.samples]
            metadata = metadata | {"largest": largest}
        if cuts := metadata.get("cuts"):
            quantiles = {k: _shorten_ids(rows, removal) for k, rows in cuts["quantiles"].items()}
            cuts = cuts | {"quantiles": quantiles, "quota": _shorten_ids(cuts["quota"], removal)}
            metadata = metadata | {"cuts": cuts}
        new = replace(record, parts=tuple(parts), metadata=metadata)
        if new != record:
            storage.write_json(path, asdict(new))
    for path, record in versions.items():
        files = {record.path(number) for number in range(len(record.parts))}
        files |= set(record.metadata.get("files", []))
        if "/_versions/" in path and not files.isdisjoint(affected):
            storage.remove(path)
    return [file for path in affected for file in (path_of(path), path)]


def _shorten_ids(cuts: list[list[Any]], removal: Removal) -> list[list[Any]]:
    """Return cut-offs, whose last value is an id, without the ids of the samples."""
    # An id only orders rows with equal scores, for which its start is enough.
    return [[*row, id_[:4] if id_ in removal.samples else id_] for *row, id_ in cuts]


def purge_rows(storage: Storage, folder: str, removal: Removal) -> None:
    """Remove the rows of the samples from all files in a folder, which keep their names."""
    for path, _ in list(affected_files(storage, folder, removal)):
        rows = storage.read_table(path)
        kept = rows.filter(pc.invert(_removed_rows(storage, path, removal)))
        storage.write_rows(path, kept.combine_chunks())


def affected_downloads(storage: Storage, removal: Removal) -> Iterator[tuple[str, bytes | None]]:
    """Yield the files with downloaded images that no other sample uses, and their new content.

    The content is None if the file has no other images. An image that was downloaded twice has an
    earlier copy, of which no table may know any more.
    """
    sizes = {WORKSPACE + path: size for path, size, _ in storage.find("media") if is_own_file(path)}
    files = parquet_files(storage, Tables.SAMPLES, "downloads") if sizes else []
    if files:
        samples = scan_files(storage, files, by_name=True)
        with catalog.connect(storage, views=False) as con:
            sql = f"""
                SELECT uri, list(DISTINCT ["offset", length]) FROM (
                    SELECT unnest(downloads, recursive := true) FROM {samples}
                    WHERE sample_id NOT IN (SELECT unnest(?::VARCHAR[]))
                ) WHERE uri IS NOT NULL GROUP BY uri
            """
            used = con.execute(sql, [sorted(removal.samples)])
            for uri, images in iter(used.fetchone, None):
                if sizes.pop(uri, 0) > sum(length for _, length in images):
                    old = storage.read(path := uri.removeprefix(WORKSPACE))
                    if (new := _keep_ranges(old, images)) != old:
                        yield path, new
    yield from ((uri.removeprefix(WORKSPACE), None) for uri in sizes)


def purge_downloads(storage: Storage, removal: Removal) -> None:
    """Erase the images of `affected_downloads`."""
    for path, content in affected_downloads(storage, removal):
        if content is None:
            storage.remove(path)
        else:
            storage.write(path, content)


def _keep_ranges(old: bytes, ranges: list[list[int]]) -> bytes:
    """Return zeros, except for these ranges (offset, length)."""
    new = bytearray(len(old))
    for start, length in ranges:
        new[start : start + length] = old[start : start + length]
    return bytes(new)


def _removed_rows(storage: Storage, path: str, removal: Removal) -> pa.ChunkedArray:
    """Return which rows of a file belong to the samples."""
    with storage.open(path) as opened:
        file = pq.ParquetFile(opened)
        name = next((name for name in _IDS if name in file.schema_arrow.names), None)
        if name is None:
            return pa.chunked_array([pa.repeat(False, file.metadata.num_rows)])
        column = file.read(columns=[name]).column(0)
        has_groups = "group" in file.schema_arrow.names
        groups = file.read(columns=["group"]).column(0) if has_groups else None
    if name == "sample_ids":
        is_in = [not removal.samples.isdisjoint(ids or ()) for ids in column.to_pylist()]
        return pa.chunked_array([pa.array(is_in, pa.bool_())])
    if name == "uri":
        source = parse_table(path).name
        start = f"{source}/"
        ids = frozenset(f.removeprefix(start) for f in removal.files if f.startswith(start))
    else:
        ids = removal.documents if name == "doc_id" else removal.samples
    value_set = pa.array(sorted(ids), pa.string())
    is_removed = pc.is_in(column, value_set)
    # A group has the id of its representative. The next run finds the other duplicates again.
    return is_removed if groups is None else pc.or_(is_removed, pc.is_in(groups, value_set))


def _write_without(
    storage: Storage, record: TableRecord, part: Part, removal: Removal
) -> dict[str, Any]:
    """Write a part without the samples, and return the changed fields of its record."""
    old = f"{record.table}/{part.file}"
    is_kept = pc.invert(_removed_rows(storage, old, removal))
    rows = storage.read_table(old).filter(is_kept)
    file = part_file(part.origin, digest(part.file, *rows[record.key].to_pylist()))
    path = f"{record.table}/{file}"
    version = storage.write_part(path, rows, rows.schema, record.key)
    num_failed = len(rows) - rows["error"].null_count if "error" in rows.column_names else 0
    if storage.exists(path_of(old)):
        inputs = read_row_inputs(storage, old)
        metadata = {k.decode(): v.decode() for k, v in inputs.schema.metadata.items()}
        inputs = inputs.filter(is_kept)
        version = digest(version, *map(str, inputs[CONTENT_DIGEST].to_pylist()))
        counts = {"version": version, "num_failed": str(num_failed)}
        write_row_inputs(storage, path, inputs, metadata | counts)
    elif "status" in rows.column_names:
        num_failed = rows["status"].to_pylist().count("failed")
    return {"file": file, "num_rows": len(rows), "num_failed": num_failed, "version": version}


def _write_listings(storage: Storage, record: TableRecord, removal: Removal) -> dict[str, Any]:
    """Write the lists of a source's files without those of the samples. Returns the metadata."""
    if record.metadata.get("kind") != "folder":  # files of other kinds contain other samples
        return record.metadata
    owner = next(iter(record.metadata["files"]), record.table).partition("/_files/")[0]
    if owner != record.table:  # clips have the files of their videos, which are purged before
        videos = records.load_record(storage, owner, record.inputs[owner])
        assert videos is not None
        return record.metadata | {name: videos.metadata[name] for name in ("files", "num_files")}
    files, num_removed = [], 0
    for part, old in enumerate(record.metadata["files"]):
        is_removed = _removed_rows(storage, old, removal)
        if pc.any(is_removed).as_py():
            rows = storage.read_table(old).filter(pc.invert(is_removed))
            num_removed += pc.sum(is_removed).as_py()
            entries = zip(rows["uri"].to_pylist(), rows["version"].to_pylist(), strict=True)
            old = listing_path(record.table, part, entries)
            storage.write_part(old, rows, rows.schema, "entry")
        files.append(old)
    num_files = record.metadata["num_files"] - num_removed
    return record.metadata | {"files": files, "num_files": num_files}
