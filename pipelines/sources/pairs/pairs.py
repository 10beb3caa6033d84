"""Index image-editing datasets, whose tables contain images or refer to files or archive members.

`PairColumns` describes the layout of the records. Each edit (turn) in a record becomes a sample.
`pair_keys` identifies it by its images, except in a tar, where the members' common name is the key.
"""

import posixpath
from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa

from nextscale.infra.schema import sample_id
from nextscale.infra.store.storage import Storage
from nextscale.operators.text.text_probe import TextError
from nextscale.pipelines.sources.formats import jsonl, parquet
from nextscale.pipelines.sources.formats.file_types import split_name
from nextscale.pipelines.sources.formats.metadata import sanitize_text, to_json
from nextscale.pipelines.sources.formats.parquet_rows import UNREADABLE
from nextscale.pipelines.sources.formats.tar_members import DAMAGED
from nextscale.pipelines.sources.keys import set_key, table_sample
from nextscale.pipelines.sources.pair_columns import EditTurn
from nextscale.pipelines.sources.pairs.pair_records import PairImage, Record, read_records
from nextscale.pipelines.sources.source import File, Source, SourceEntry, failure, sample_row

ROOTS = "data.txt"
"""UniWorld-V1 and GPT-Image-Edit list their tables in this file, as ``images,table.json,true``."""


def list_entries(source: Source, files: list[File]) -> list[SourceEntry]:
    """List the files with editing pairs. JSON Lines files are divided into byte ranges.

    Some datasets list their tables and image folders in a `ROOTS` file. Then only these tables are
    used. A malformed list raises ValueError.
    """
    columns = source.pair_columns
    has_roots_file = any(file.uri == ROOTS for file in files)
    roots = _read_roots(source.storage) if has_roots_file else {}
    sidecars = (ROOTS,) if roots else ()

    entries = []
    for uri, size, version in files:
        if not columns.is_table(uri) or (roots and uri not in roots):
            continue
        range_bytes = jsonl.PIECE_BYTES if uri.endswith(".jsonl") else max(size, 1)
        # A file is indexed again if this string changes, so it includes the image folder.
        version = f"{size}|{version}|{roots.get(uri, '')}"
        for start in range(0, max(size, 1), range_bytes):
            entries.append(SourceEntry(uri, sidecars, size, version, start))
    return entries


def _read_roots(storage: Storage) -> dict[str, str]:
    """Read the dataset's list of tables (`ROOTS`), and map each table to its image folder."""
    folder_by_table = {}
    for line in storage.read(ROOTS).decode().splitlines():
        if not line.strip():
            continue
        fields = [field.strip() for field in line.split(",")]
        if len(fields) < 2:
            raise ValueError(f"{ROOTS} has a line without a table: write FOLDER,TABLE.json")
        folder, table = fields[:2]
        folder_by_table[table] = folder
    return folder_by_table


def index(source: Source, storage: Storage, entries: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each edit in these files. A damaged file gives a failed row."""
    for entry in entries.to_pylist():
        uri = entry["uri"]
        # The only possible sidecar is the `ROOTS` file, which gives each table's image folder.
        root = _read_roots(storage)[uri] if entry["sidecars"] else ""
        try:
            for position, record in read_records(source, storage, entry):
                yield from _record_rows(source, uri, position, record, root)
        except (*UNREADABLE, *DAMAGED) as error:
            problem = parquet.explain(error, "index", uri, "broken_table")
            yield sample_row(source, f"{uri}#broken-{entry['start']}", uri, error=problem)


def _record_rows(
    source: Source, uri: str, position: int | str, record: Record | TextError, root: str
) -> Iterator[dict[str, Any]]:
    """Yield a row of `samples` for each edit in a record. An incomplete edit gives a failed row.

    Args:
        source: The source of the pairs.
        uri: The file that contains the record.
        position: The record's row number, byte offset or tar key.
        record: The record's values, or the error from parsing it.
        root: The folder to prepend to image paths.
    """
    key = f"{uri}#{position}"
    columns = source.pair_columns
    if isinstance(record, TextError):
        error = failure("index", record.type, f"{key}: {record}")
        yield table_sample(source, uri, position, error=error)
        return

    # `pair_columns` may refer to the file's name as if it were a column `_file`.
    file_stem, _ = split_name(posixpath.basename(uri))
    pairs = list(columns.pairs({"_file": file_stem, **record}))
    metadata = {
        name: value
        for name, value in record.items()
        if not columns.is_content(name) and not isinstance(value, PairImage)
    }

    # Successive edits (turns) of one image form a session, which `group` identifies. Without a
    # group column, a record with several edits is a session, identified by its content.
    group = None
    if columns.group:
        group = record.get(columns.group)
    elif len(pairs) > 1:
        edits = [(pair.images, pair.instruction) for pair in pairs]
        group = [posixpath.dirname(uri), *edits]

    for number, pair in enumerate(pairs, start=1):
        turn = record.get(columns.turn) if columns.turn else number
        row = table_sample(
            source,
            uri,
            position,
            number_in_record=number,
            offset=position if isinstance(position, int) else None,  # Rows are read in this order.
            group=None if group is None else sample_id(source.name, ascii(group)),
            turn=turn if group is not None and isinstance(turn, int) else None,
        )
        if number > 1:
            set_key(row, f"{key}.{number}")

        try:
            given = {"edit_type": pair.edit_type, "given_score": pair.score}
            added = {name: value for name, value in given.items() if value is not None}
            row["metadata"] = to_json(metadata | added)
            row["caption"] = _require_instruction(pair) if columns.instruction else None
            row["files"] = _image_locations(pair.images, root)
            # A single Parquet cell may hold several images, so it is only checked on loading.
            is_single_file = len(row["files"]) < 2 and row["files"][0]["column"] is None
            if is_single_file:
                raise TextError("no_pair", "there is one image, expected an input and an output")
            if columns.mask:  # The mask is the last file. An empty path means that it is missing.
                row["files"] += _image_locations([pair.mask or PairImage("")], root)
        except ValueError as error:
            type_ = error.type if isinstance(error, TextError) else "bad_text"
            names = ", ".join(record)[:200]
            message = f"{row['key']}: {error}. The record has the columns {names}"
            row["error"] = failure("index", type_, message)
        yield row


def _require_instruction(pair: EditTurn) -> str:
    """Return an edit's instruction. Raises TextError if it is empty or not a string."""
    if not isinstance(pair.instruction, str) or not pair.instruction:
        raise TextError("no_instruction", f"the instruction is {pair.instruction!r:.100}")
    return sanitize_text(pair.instruction) or ""


def _image_locations(images: Iterable[Any], root: str) -> list[dict[str, Any]]:
    """Convert image paths, `PairImage` objects and lists of them to a flat list of locations.

    ``root`` is prepended to relative paths. Raises TextError if an image is missing.
    """
    files = []
    for value in images:
        items = value if isinstance(value, list) else [value]
        for image in items:
            if isinstance(image, str) and image:
                image = PairImage(posixpath.join(root, sanitize_text(image) or ""))
            if not isinstance(image, PairImage):
                raise TextError("no_pair", f"an image is {image!r:.100}")
            files.append(image._asdict())
    return files
